"""How many workers fit on the machines, and how a cluster is addressed."""

import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tests.support.servers import ray_cluster
from tests.support.workers import quick
from worldreel import pipelines
from worldreel.pipelines.annotate import pools
from worldreel.pipelines.engine import ray_pool
from worldreel.pipelines.engine.ray_pool import RayPool
from worldreel.pipelines.engine.tasks import RULES, Failure, Task, Worker
from worldreel.pipelines.engine.workers import pool, sizing
from worldreel.pipelines.engine.workers.sizing import Machine
from worldreel.pipelines.recipes import AnnotateRecipe, annotate_recipe
from worldreel.shared.errors import InputError
from worldreel.shared.process import limits


def _fitting(machines: list[Machine], gpus: float = 0.0, grows: bool = False, **fleet: Any) -> list[Worker]:
    recipe = AnnotateRecipe.model_validate({"depth": {"kind": "multiview", "gpus": gpus}, "fleet": fleet})
    annotates, assists = (pools.worker(recipe, annotates=heavy) for heavy in (True, False))
    return sizing.fit_workers(annotates, assists, recipe.fleet, machines, grows=grows)


def _shares_and_kinds(workers: list[Worker]) -> list[tuple[float, list[str]]]:
    return [(worker.gpus, sorted(worker.kinds)) for worker in workers]


def test_cpu_machine_gets_one_worker_per_core_and_the_last_starts_without_models() -> None:
    workers = _fitting([{"CPU": 4.0}])

    assert _shares_and_kinds(workers) == [(0.0, ["annotate", "cut", "pack"])] * 4
    initial_kinds = [worker.at_first and sorted(worker.at_first.kinds) for worker in workers]
    assert initial_kinds == [None, None, None, ["cut", "pack"]]


def test_gpu_workers_only_label_while_spare_cores_cut_videos_and_pack_shards() -> None:
    machines = [{"CPU": 8.0, "GPU": 2.0}, {"CPU": 3.0, "GPU": 1.0}]

    default_workers = _fitting(machines, gpus=1.0)
    requested_workers = _fitting(machines, gpus=1.0, workers_per_gpu=1, cpu_workers=1)

    assert _shares_and_kinds(default_workers) == [(0.5, ["annotate"])] * 6 + [(0.0, ["cut", "pack"])] * 5
    assert _shares_and_kinds(requested_workers) == [(1.0, ["annotate"])] * 3 + [(0, ["cut", "pack"])]


def test_gpu_worker_takes_every_kind_of_task_if_no_core_is_spare() -> None:
    workers = _fitting([{"CPU": 1.0, "GPU": 1.0}], gpus=1.0)

    assert _shares_and_kinds(workers) == [(0.5, ["annotate", "cut", "pack"])]


def test_autoscaling_cluster_accepts_more_workers_than_fit_now() -> None:
    assert len(_fitting([{"CPU": 2.0}], grows=True, workers=3)) == 3


@pytest.mark.parametrize(
    ("machines", "options", "message"),
    [
        ([{"CPU": 2.0}], {"gpus": 1.0}, "needs 1 CPUs and 0.5 GPUs, but only these are available: 2 CPUs and 0 GPUs"),
        ([{"CPU": 2.0}, {"CPU": 2.0}], {"cpus": 4.0}, "needs 4 CPUs"),
        (
            [{"CPU": 2.0}],
            {"workers": 3},
            r"fleet.workers is 3, but only 2 fit on 2 CPUs and 0 GPUs; lower fleet.workers",
        ),
        (
            [{"CPU": 16.0, "GPU": 1.0}],
            {"gpus": 1.0, "workers": 8},
            r"only 2 fit .* raise fleet.workers_per_gpu \(now 2\)",
        ),
    ],
)
def test_requesting_more_cpus_or_gpus_than_the_machines_have_is_rejected(
    machines: list[Machine], options: dict[str, Any], message: str
) -> None:
    with pytest.raises(InputError, match=message):
        _fitting(machines, **options)


def _machine(cores: int, memory_gib: int, gpus: int) -> Machine:
    return {"CPU": float(cores), "GPU": float(gpus), "memory": memory_gib * 2.0**30}


@pytest.mark.parametrize(
    ("recipe", "options", "machines", "sizes", "assistants"),
    [
        ("open", [], [(16, 128, 1)], [18], 0),  # the cores are the limit
        ("paper", [], [(16, 128, 1)], [3], 4),  # GeometryCrafter is
        ("open", [], [(16, 256, 2)], [10, 10], 0),
        ("open", [], [(16, 32, 1)], [4], 4),  # the memory is
        ("open", [], [(16, 8, 1)], [1], 4),
        ("open", [], [(16, 128, 1), (4, 64, 1), (8, 8, 0)], [6, 6], 8),  # the smallest machine with a GPU is
        ("open", ["fleet.workers_per_gpu=3"], [(4, 8, 1)], [3], 1),
        ("open", ["fleet.share_networks=false"], [(16, 128, 1)], [1, 1], 4),
        ("open", ["cameras.gpus=1"], [(16, 128, 1)], [2], 4),  # each worker uses the GPU itself, too
        ("open", [f"{part}.gpus=0.5" for part in ("flow", "depth", "motion", "caption")], [(8, 128, 1)], [6, 6], 0),
        ("open", ["fleet.workers=5"], [(4, 64, 1)], [2, 2, 1], 0),  # a cluster is asked for more GPUs
        ("open", [], [(4, 16, 0)], [2], 2),  # and for its first one
        ("light", [], [(2, 64, 0)], [1, 1], 0),
        ("embedded", [], [(64, 8, 0)], [1] * 4, 0),  # a container with little memory
        ("light", ["fleet.share_networks=true"], [(2, 64, 0)], [4], 0),
    ],
)
def test_worker_counts_on_a_cluster_follow_from_its_cores_memory_and_gpus(
    recipe: str, options: list[str], machines: list[tuple[int, int, int]], sizes: list[int], assistants: int
) -> None:
    """`sizes` counts the workers for each loaded copy of the networks, and `assistants` those that label nothing."""
    workers = pools.workers(annotate_recipe(recipe, options), [_machine(*machine) for machine in machines])

    annotators = [worker for worker in workers if "annotate" in worker.kinds]
    assert [len(group) for group in pool.groups(annotators)] == sizes
    assert len(workers) - len(annotators) == assistants
    assert any("cut" in worker.kinds for worker in workers)


@pytest.mark.parametrize(
    ("gpus", "cores", "memory_gib", "open_files", "per_gpu", "assistants"),
    [
        pytest.param(1, 32, 256, 524288, 18, 4, id="1 bare"),
        pytest.param(4, 96, 768, 524288, 18, 16, id="4 bare"),
        pytest.param(8, 192, 2048, 524288, 18, 32, id="8 bare"),
        pytest.param(8, 256, 2048, 1024, 12, 7, id="8 bare, with few open files"),
        pytest.param(1, 8, 32, 65536, 4, 4, id="1 in a container"),
        pytest.param(4, 32, 256, 65536, 9, 0, id="4 in a container"),
        pytest.param(8, 64, 1024, 65536, 10, 0, id="8 in a container"),
    ],
)
def test_local_workers_per_gpu_are_limited_by_cores_memory_and_open_files(
    monkeypatch: pytest.MonkeyPatch,
    gpus: int,
    cores: int,
    memory_gib: int,
    open_files: int,
    per_gpu: int,
    assistants: int,
) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", ",".join(map(str, range(gpus))))
    monkeypatch.setattr(limits, "num_cores", lambda: cores)
    monkeypatch.setattr(limits, "memory_gib", lambda: float(memory_gib))
    monkeypatch.setattr(pool.resource, "getrlimit", lambda _: (1024, open_files))

    workers = pools.workers(annotate_recipe("open", []), None)

    annotators = [worker for worker in workers if "annotate" in worker.kinds]
    assert [len(group) for group in pool.groups(annotators)] == [per_gpu] * gpus
    assert len(workers) - len(annotators) == assistants


def test_local_workers_see_only_the_gpu_that_holds_their_shared_networks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pools, "this_machine", lambda with_gpus: _machine(5, 128, 2))
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "3,7")
    with closing(pool.LocalPool(pools.workers(annotate_recipe("open", ["fleet.workers=4"]), None))) as local:
        guards = [*local._network_guards, *(local._guards[number] for number in range(5))]
    assert [guard._environment["CUDA_VISIBLE_DEVICES"] for guard in guards] == ["3", "7", "3", "7", "3", "7", ""]


@pytest.mark.parametrize(
    ("share", "expected"),
    [
        (0.6, ["0", "1", "2", "3"]),
        (0.5, ["0", "0", "1", "1", "2", "2", "3", "3"]),
        (0.4, ["0", "0", "1", "1", "2", "2", "3", "3"]),
        (1.5, ["0,1", "2,3"]),
    ],
)
def test_each_gpu_holds_only_whole_shares(monkeypatch: pytest.MonkeyPatch, share: float, expected: list[str]) -> None:
    monkeypatch.setattr(pools, "this_machine", lambda with_gpus: _machine(16, 128, 4))
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1,2,3")
    options = [f"{part}.gpus={share}" for part in ("flow", "depth", "motion", "caption")]
    workers = pools.workers(annotate_recipe("open", options), None)

    with closing(pool.LocalPool(workers)) as local:
        assert [guard._environment["CUDA_VISIBLE_DEVICES"] for guard in local._network_guards] == expected
    assert sizing.count_gpus(workers) == 4


@pytest.mark.slow
def test_a_failure_names_the_gpu_of_its_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "3,7")
    workers = [Worker(factory="builtins:dict", gpus=1.0)] * 2
    with closing(pool.LocalPool(workers)) as local:
        assert local.start(1).result().value["gpu"] == "7"
        assert local.submit(1, Task(kind="annotate", key="a", batch="s", timeout_s=600)).result().gpu == "7"


@pytest.mark.parametrize(
    ("visible", "count"), [("-1", 0), ("", 0), ("NoDevFiles", 0), ("0, 2,-1,3", 2), ("GPU-8932f937,MIG-1a2b", 2)]
)
def test_gpus_are_counted_as_cuda_counts_them(monkeypatch: pytest.MonkeyPatch, visible: str, count: int) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert pool.this_machine(with_gpus=True)["GPU"] == count


@pytest.mark.slow
def test_local_pool_raises_the_soft_open_file_limit_and_reports_a_too_low_hard_limit() -> None:
    code = """
import resource
from contextlib import closing
from worldreel.pipelines.engine.tasks import Worker
from worldreel.pipelines.engine.workers.pool import LocalPool

resource.setrlimit(resource.RLIMIT_NOFILE, (12, 60))
with closing(LocalPool([Worker(factory="builtins:dict")] * 3)) as pool:
    print(*(type(start.result()).__name__ for start in [pool.start(number) for number in range(3)]))
LocalPool([Worker(factory="builtins:dict")] * 5)
"""
    process = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)

    assert process.stdout == "Done Done Done\n", process.stderr
    assert "only 60 files may be open at once (`ulimit -Hn`), which is enough for 4 of 5" in process.stderr


def test_code_uploaded_to_ray_holds_only_the_package_and_imports_without_installation(tmp_path: Path) -> None:
    (package,) = ray_pool.runtime_env()["py_modules"]
    folders = {path.name for path in Path(package).iterdir() if path.is_dir()} - {"__pycache__"}
    assert folders == {"annotate", "curate", "pipelines", "shared", "train"}

    (tmp_path / "worldreel").symlink_to(package)
    code = "import worldreel.shared.errors"
    subprocess.run([sys.executable, "-S", "-E", "-c", code], cwd=tmp_path, check=True)  # without any installation


def test_the_slurm_script_is_valid() -> None:
    subprocess.run(["bash", "-n", Path(pipelines.__file__).parent / "slurm.sh"], check=True)


def test_unreachable_ray_address_raises_a_short_error() -> None:
    with pytest.raises(InputError, match=r"--address 127\.0\.0\.1:1: no Ray cluster answers"):
        RayPool("127.0.0.1:1")


def test_ray_authentication_errors_explain_how_to_get_the_token() -> None:
    from ray._private.authentication import authentication_constants as texts

    messages = [text for name, text in vars(texts).items() if name.startswith("TOKEN_") and name.endswith("_MESSAGE")]
    assert messages
    for text in messages:
        assert "run `ray get-auth-token`" in ray_pool.explain(ConnectionError(text))
    assert "no Ray cluster answers (refused)" in ray_pool.explain(ConnectionError("refused"))


@pytest.mark.slow
def test_kill_by_rays_memory_monitor_does_not_count_against_the_task(monkeypatch: pytest.MonkeyPatch) -> None:
    """Ray kills the task that began last, which need not be the one that fills the memory."""
    monkeypatch.setenv("RAY_memory_usage_threshold", "0.001")
    monkeypatch.setenv("RAY_memory_monitor_refresh_ms", "100")

    with ray_cluster.lean():
        workers = RayPool(None, [quick.quick_worker(quick.recipe())])
    try:
        outcome = workers.start(0).result()
    finally:
        workers.close()

    assert isinstance(outcome, Failure)
    assert (outcome.kind, RULES[outcome.kind].blames) == ("no memory left", False)


def test_an_error_of_the_head_is_reported_without_its_traceback() -> None:
    message = (
        "Initialization failure from server:\nTraceback (most recent call last):\n  File a.py, "
        "line 1\nTimeoutError: too slow\n"
    )
    assert ray_pool.explain(ConnectionError(message)) == "no Ray cluster answers (TimeoutError: too slow)"
