"""The parts of the Slurm scripts that need no Slurm. `make walk-through` runs whole jobs on a real one."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.hosts import example
from worldreel import pipelines
from worldreel.pipelines.engine.cluster.slurm import agent, controller, job, launch
from worldreel.pipelines.engine.cluster.slurm.step import Node

SCRIPTS = sorted(Path(pipelines.__file__).parent.glob("slurm*.sh"))
each_script = pytest.mark.parametrize("script", SCRIPTS, ids=lambda script: script.name)
NODES = [Node("first", "10.0.0.1", "eth0", cores=8, gpus=2), Node("second", "10.0.0.2", "eth1", cores=8, gpus=1)]


def read_rank_variable(name: str) -> list[str]:
    return [variables[name] for _, variables in launch.describe_ranks(NODES)]


def write_program(path: Path, text: str) -> None:
    path.parent.mkdir(exist_ok=True)
    path.write_text(f"{text}\n")
    path.chmod(0o755)


@pytest.mark.parametrize("videos", ["my videos", "export", "publish", "worldreel"])
def test_a_video_folder_is_annotated_whatever_its_name(videos: str, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path(videos).mkdir()

    assert job.build_ray_command([videos, "out"]) == ["worldreel", "annotate", videos, "out"]


@pytest.mark.parametrize("name", ["annotate", "export", "publish", "tools score"])
def test_a_whole_command_is_run_as_given_even_beside_a_checkout(name: str, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("worldreel").mkdir()
    command = ["worldreel", *name.split(), "out"]

    assert job.build_ray_command(command) == command


@pytest.mark.parametrize("address", [["--address", "auto"], ["--address=auto"]])
def test_the_users_address_is_dropped(address: list[str]) -> None:
    assert job.build_ray_command(["videos", *address, "out"]) == ["worldreel", "annotate", "videos", "out"]


def test_ranks_are_numbered_across_nodes_with_different_numbers_of_gpus() -> None:
    assert read_rank_variable("RANK") == ["0", "1", "2"]
    assert read_rank_variable("WORLD_SIZE") == ["3", "3", "3"]
    assert read_rank_variable("LOCAL_RANK") == ["0", "1", "0"]
    assert read_rank_variable("LOCAL_WORLD_SIZE") == ["2", "2", "1"]


@pytest.mark.parametrize(("requested_gpus", "num_ranks"), [(0, 8), (2, 2)])
def test_a_job_uses_all_gpus_unless_it_requests_some(requested_gpus: int, num_ranks: int, monkeypatch) -> None:
    monkeypatch.setenv("SLURM_GPUS_ON_NODE", "8")
    node = Node("first", "10.0.0.1", "eth0", cores=8, gpus=requested_gpus)

    assert len(launch.describe_ranks([node])) == num_ranks


def test_ranks_that_share_a_node_get_one_thread_each(monkeypatch) -> None:
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)

    threads = [variables.get("OMP_NUM_THREADS") for _, variables in launch.describe_ranks(NODES)]

    assert threads == ["1", "1", None]


def test_gloo_uses_the_interface_of_each_node(monkeypatch) -> None:
    monkeypatch.delenv("GLOO_SOCKET_IFNAME", raising=False)

    assert read_rank_variable("GLOO_SOCKET_IFNAME") == ["eth0", "eth0", "eth1"]


@pytest.mark.parametrize(("name", "value"), [("GLOO_SOCKET_IFNAME", "ib0"), ("MASTER_PORT", "29501")])
def test_ranks_keep_the_users_network_settings(name: str, value: str, monkeypatch) -> None:
    monkeypatch.setenv(name, value)

    assert set(read_rank_variable(name)) == {value}


@pytest.mark.parametrize(("text", "seconds"), [("00:05:00", 300), ("2-01:00:07", 176_407), ("UNLIMITED", None)])
def test_slurms_durations_are_converted_to_seconds(text: str, seconds: int | None) -> None:
    assert controller.parse_duration(text) == seconds


@each_script
def test_slurm_script_run_outside_a_job_tells_the_user_to_use_sbatch(script: Path) -> None:
    environment = {"PATH": f"{Path(sys.executable).parent}:{os.defpath}"}

    process = subprocess.run(["bash", script, "videos", "out"], env=environment, capture_output=True, text=True)

    assert process.returncode == 1
    assert "`sbatch`" in process.stderr


@each_script
@pytest.mark.parametrize("installer", ["pipx", "pip --user", "a shell wrapper"])
def test_slurm_script_uses_worldreels_interpreter_instead_of_python3_on_the_path(
    script: Path, installer: str, tmp_path: Path
) -> None:
    program = tmp_path / "environment" / "worldreel"
    first_lines = {"pipx": f"#!{sys.executable} -E", "pip --user": f"#!{sys.executable}"}
    write_program(program, first_lines.get(installer, "#!/bin/sh"))
    if installer == "a shell wrapper":
        write_program(program.with_name("python3"), f'#!/bin/sh\nexec "{sys.executable}" "$@"')
    write_program(tmp_path / "python3", "#!/bin/sh\nexit 1")
    (tmp_path / "worldreel").symlink_to(program)

    process = subprocess.run(["bash", script], env={"PATH": f"{tmp_path}:{os.defpath}"}, capture_output=True, text=True)

    assert "`sbatch`" in process.stderr


@each_script
def test_a_script_asks_for_whole_machines_and_is_used_in_the_manual(script: Path) -> None:
    header = script.read_text().partition("\nset ")[0]  # sbatch reads no option after the first command
    assert {"--exclusive", "--mem=0"} <= set(" ".join(re.findall(r"^#SBATCH ([^#\n]*)", header, re.MULTILINE)).split())
    assert any(f" pipelines/{script.name} " in command for command in example.read_commands(example.SLURM))


def test_under_salloc_a_node_of_the_job_knows_its_own_name(monkeypatch) -> None:
    monkeypatch.delenv("SLURMD_NODENAME", raising=False)
    monkeypatch.setattr("socket.gethostname", lambda: "first.example.org")

    assert controller.own_node() == "first"


def test_slurm_node_agent_kills_its_commands_when_its_connection_to_the_head_closes() -> None:
    arguments = {"command": [sys.executable, "-c", "import time; time.sleep(30); print('survived')"], "variables": {}}
    request = json.dumps({"node": None, "method": "start_command", "arguments": arguments})

    output = subprocess.check_output(
        [sys.executable, "-m", agent.__name__, "127.0.0.1"],
        input=request + "\n",
        env=os.environ | {"SLURMD_NODENAME": "first"},
        text=True,
    )

    assert "survived" not in output
