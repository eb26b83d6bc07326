"""A Ray cluster as it really is: its processes have the environment of `ray start`, not that of the scheduler."""

import os
import re
import socket
import sys
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.support.servers import ray_cluster
from tests.support.workers import quick
from tests.support.workers.cpu_tasks import MarkedVariables
from tests.support.workers.wild_networks import group, task, wait_for
from worldreel.pipelines import cli
from worldreel.pipelines.annotate import run as annotation
from worldreel.pipelines.annotate import worker
from worldreel.pipelines.engine import cpu_workers, keys, ray_pool
from worldreel.pipelines.engine.cluster import machines
from worldreel.pipelines.engine.cpu_workers import CpuWorkers, make_task
from worldreel.pipelines.engine.ray_pool import RayPool
from worldreel.pipelines.engine.tasks import Done, Failure, Worker
from worldreel.shared import files, shards
from worldreel.shared.errors import InputError

pytestmark = pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # Ray leaves its logs open


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.fixture(scope="module")
def cluster() -> Iterator[tuple[str, str]]:
    """Starts a local Ray cluster, and yields its address for its own machines and its address for remote clients."""
    pytest.importorskip("grpc")
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO", "1")  # the default of older versions
        patch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
        # The head starts a process for each remote client. On a busy machine, the default of 30 s is too short.
        patch.setenv("RAY_CLIENT_SERVER_CHECK_CHANNEL_TIMEOUT_S", "300")
        with ray_cluster.serve(ray_client_server_port=port) as address:
            wait_for(lambda: is_listening(port))  # the server for clients starts after the head
            yield address, f"ray://127.0.0.1:{port}"


@pytest.mark.slow
def test_function_run_on_each_ray_node_sees_its_gpus_even_with_old_ray_defaults(cluster: tuple[str, str]) -> None:
    answers = machines.ask(cluster[0], lambda *_: [os.environ.get("CUDA_VISIBLE_DEVICES", "all")])

    assert [answer.lines for answer in answers.values()] == [["all"]]


@pytest.mark.slow
def test_ray_workers_receive_the_drivers_code_and_only_allowed_environment_variables(
    cluster: tuple[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent = {
        "AWS_ENDPOINT_URL": "http://127.0.0.1:1",
        "WORLDREEL_WEIGHTS": str(tmp_path),
    }
    for name, value in (sent | {"HF_HOME": "/not/there", "MY_SECRET": "x", "HF_TOKEN": "x"}).items():
        monkeypatch.setenv(name, value)
    ray, must_shut_down = ray_pool.connect(cluster[0])
    assert must_shut_down

    def read_environment() -> dict[str, str]:
        ray_pool.forget_missing_folders()  # as every worker does
        ray_pool.check_code()
        return dict(os.environ, code=ray_pool.__file__)

    try:
        worker_environment: Any = ray.get(ray.remote(read_environment).remote())
    finally:
        ray.shutdown()

    assert {name: worker_environment.get(name) for name in sent} == sent
    assert "_ray_pkg_" in worker_environment["code"]  # not the checkout, which this machine has too
    assert not {"HF_HOME", "MY_SECRET", "HF_TOKEN"} & set(worker_environment)


@pytest.mark.slow
def test_check_cluster_passes_a_ready_machine_and_reports_missing_videos_and_weights(
    cluster: tuple[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    check = ("tools", "check-cluster", "--address", cluster[0], "--out", str(tmp_path))
    monkeypatch.setattr(sys, "argv", ["worldreel", *check])
    assert cli.run() == 0, capsys.readouterr()
    assert re.search(r"\(127\.0\.0\.1\): ready$", capsys.readouterr().out, re.M)

    monkeypatch.setattr(sys, "argv", ["worldreel", *check, "--recipe", "open", "--source", "/not/there"])
    assert cli.run() == 1
    printed = capsys.readouterr()
    assert "/not/there: does not exist on this machine" in printed.out
    assert "SEA-RAFT M" in printed.out
    assert "the check failed on 1 machine" in printed.err
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_annotate_works_through_a_remote_ray_client_with_input_and_output_in_a_bucket(
    cluster: tuple[str, str], bucket: str, tmp_path: Path
) -> None:
    video = quick.video(tmp_path / "a.mp4", 1)
    files.write_whole(f"{bucket}/in/a.mp4", video.read_bytes())
    recipe = quick.recipe()

    def start_pool() -> RayPool:
        pool = RayPool(cluster[1], [quick.quick_worker(recipe)])
        pool.keys = keys.for_storage(bucket)
        assert pool.machines() != [node["Resources"] for node in pool._ray.nodes()], "the machine reports its memory"
        return pool

    summary = annotation.annotate(f"{bucket}/in", f"{bucket}/out", recipe, address=cluster[1], start_pool=start_pool)

    assert summary.annotated == 2
    assert {clip.source for clip in shards.read_clips(f"{bucket}/out")} == {f"{bucket}/in/a.mp4"}


@pytest.mark.slow
@pytest.mark.parametrize(("inputs", "expected"), [([], []), (["s3://bucket/out"], ["AWS_SECRET_ACCESS_KEY"])])
def test_workers_get_only_the_keys_that_their_command_uses(
    cluster: tuple[str, str], monkeypatch: pytest.MonkeyPatch, inputs: list[str], expected: list[str]
) -> None:
    for name in ("AWS_SECRET_ACCESS_KEY", "HF_TOKEN", "OPENAI_API_KEY"):
        monkeypatch.setenv(name, "MARKER")
    project = Path(__file__).parents[3]
    monkeypatch.setattr(cpu_workers, "Worker", partial(Worker, path=(str(project),)))  # it imports from `tests`

    with CpuWorkers(MarkedVariables, {}, activity="Reading", workers=1, address=cluster[0], inputs=inputs) as workers:
        ((_, outcome),) = workers.run([make_task("a", {})])

    assert outcome.value["names"] == expected


@pytest.mark.slow
def test_ray_reports_the_stage_of_each_busy_worker(cluster: tuple[str, str], tmp_path: Path) -> None:
    with closing(RayPool(cluster[0], group(2))) as pool:
        assert all(isinstance(future.result(), Done) for future in list(map(pool.start, (0, 1))))
        assert pool.read_stage(0) == pool.read_stage(1) == ""

        running = pool.submit(1, task("depth", between=tmp_path))
        wait_for(lambda: pool.read_stage(1) == "depth")
        assert pool.read_stage(0) == ""
        assert isinstance(pool.submit(0, task("flow")).result(), Done), "a request for a stage delays no task"

        (tmp_path / "in_worker.go").touch()
        assert isinstance(running.result(), Done)


@pytest.mark.slow
def test_ray_actor_of_two_workers_survives_a_worker_restart_and_is_replaced_if_killed(
    cluster: tuple[str, str], tmp_path: Path
) -> None:
    def network_pid(outcome: Any) -> int:
        assert isinstance(outcome, Done), outcome
        return outcome.value["network_pid"]

    def start(*numbers: int) -> None:
        assert all(isinstance(future.result(), Done) for future in list(map(pool.start, numbers)))

    with closing(RayPool(cluster[0], group(2))) as pool:
        start(0, 1)
        neighbor = pool.submit(1, task("neighbor", between=tmp_path))
        wait_for((tmp_path / "in_worker").exists)
        start(0)
        (tmp_path / "in_worker.go").touch()
        first = network_pid(neighbor.result())
        assert network_pid(pool.submit(0, task("fine")).result()) == first

        # Killing the actor loses both workers, but the idle one's task counts as not tried.
        hanging = pool.submit(0, task("hangs", inside=tmp_path))
        wait_for((tmp_path / "in_network").exists)
        pool._ray.kill(pool._actors[0].handle)
        for number, starting in ((0, False), (1, True)):
            lost = (pool.submit(1, task("fine")) if number else hanging).result()
            assert isinstance(lost, Failure)
            assert (lost.kind, lost.starting) == ("vanished", starting)

        start(0, 1)
        (second,) = {network_pid(pool.submit(number, task("fine")).result()) for number in (0, 1)}
        assert second != first


def test_a_machine_that_does_not_share_the_disk_is_refused(tmp_path: Path) -> None:
    """Otherwise its labels would lie where nobody looks for them."""
    missing = str(tmp_path / "out" / "recipe.yaml")
    with pytest.raises(InputError, match=r"out/recipe\.yaml: does not exist on the machine .* shared file system"):
        worker.TaskRunner(recipe={}, annotates=False, threads=1, required_paths=(missing,))


def test_worker_does_not_start_if_its_code_differs_from_the_drivers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "environ", os.environ | {"WORLDREEL_CODE_HASH": "another"})
    outcome = ray_pool._WorkerGroupActor([]).start(0)
    assert isinstance(outcome, Failure)
    assert "differs from the code of this command" in outcome.message


def test_code_hash_covers_the_linked_packages_of_a_checkout(tmp_path: Path) -> None:
    for name in ("first", "second"):
        (tmp_path / name / "worldreel").mkdir(parents=True)
        (tmp_path / name / "train").mkdir()
        (tmp_path / name / "train" / "__init__.py").write_text(name)
        (tmp_path / name / "worldreel" / "train").symlink_to("../train")

    assert ray_pool._hash_code(tmp_path / "first/worldreel") != ray_pool._hash_code(tmp_path / "second/worldreel")
