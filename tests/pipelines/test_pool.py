"""How many workers fit on the machines, and what Ray makes of them."""

import subprocess
from pathlib import Path
from typing import Any

import pytest
import quick

from pipelines import annotation
from pipelines.engine import pool, ray_pool
from pipelines.engine.pool import Machine
from pipelines.engine.ray_pool import RayPool
from pipelines.engine.tasks import RULES, Failure, Worker
from pipelines.recipes import AnnotateRecipe, annotate_recipe


def _fitting(machines: list[Machine], gpus: float = 0.0, grows: bool = False, **fleet: Any) -> list[Worker]:
    recipe = AnnotateRecipe.model_validate({"depth": {"kind": "multiview", "gpus": gpus}, "fleet": fleet})
    annotates, assists = (annotation.worker(recipe, annotates=heavy) for heavy in (True, False))
    return pool.fit_workers(annotates, assists, recipe.fleet, machines, grows=grows)


def _told(workers: list[Worker]) -> list[tuple[float, list[str]]]:
    return [(worker.gpus, sorted(worker.kinds)) for worker in workers]


def test_workers_are_counted_by_machine() -> None:
    all_kinds, light = ["annotate", "cut", "pack"], ["cut", "pack"]
    four = _fitting([{"CPU": 4.0}])
    assert _told(four) == [(0.0, all_kinds)] * 4
    assert [worker.at_first and sorted(worker.at_first.kinds) for worker in four] == [None, None, None, light]
    two = [{"CPU": 8.0, "GPU": 2.0}, {"CPU": 3.0, "GPU": 1.0}]
    assert _told(_fitting(two, gpus=1.0)) == [(0.5, ["annotate"])] * 6 + [(0.0, light)] * 5  # the CPUs left
    assert _told(_fitting(two, gpus=1.0, workers_per_gpu=1, cpu_workers=1)) == [(1.0, ["annotate"])] * 3 + [(0, light)]
    lone = _fitting([{"CPU": 1.0, "GPU": 1.0}], gpus=1.0)
    assert _told(lone) == [(0.5, all_kinds)]  # no CPU left: the worker does all
    assert len(_fitting([{"CPU": 2.0}], grows=True, workers=3)) == 3  # a cluster may grow


@pytest.mark.parametrize(
    ("machines", "options", "message"),
    [
        ([{"CPU": 2.0}], {"gpus": 1.0}, "needs 1 CPUs and 0.5 GPUs, but only these are available: 2 CPUs and 0 GPUs"),
        ([{"CPU": 2.0}, {"CPU": 2.0}], {"cpus": 4.0}, "needs 4 CPUs"),
        ([{"CPU": 2.0}], {"workers": 3}, r"fleet.workers is 3 .* only 2 fit on 2 CPUs and 0 GPUs; lower fleet.workers"),
        (
            [{"CPU": 16.0, "GPU": 1.0}],
            {"gpus": 1.0, "workers": 8},
            r"only 2 fit .* raise fleet.workers_per_gpu \(now 2\)",
        ),
    ],
)
def test_what_does_not_fit_is_said_before_the_start(
    machines: list[Machine], options: dict[str, Any], message: str
) -> None:
    with pytest.raises(ValueError, match=message):
        _fitting(machines, **options)


@pytest.mark.parametrize(
    ("recipe", "options", "cores", "memory_gib", "gpus", "gpu_gib", "expected"),
    [
        ("open", [], 16, 128, 1, 80, 6),  # the GPU's memory is the limit
        ("open", [], 16, 128, 1, 44, 3),
        ("open", ["caption.kind=none"], 16, 128, 1, 80, 11),
        ("open", [], 8, 128, 2, 80, 6),  # the cores are
        ("open", [], 16, 16, 1, 80, 2),  # the machine's memory is
        ("paper", [], 16, 128, 1, 44, 1),
        ("open", [], 16, 128, 1, 8, 1),
        ("open", ["caption.model=someone/model"], 16, 128, 1, 80, 2),  # its size is not known
        ("open", ["fleet.workers_per_gpu=7"], 16, 128, 1, 8, 7),
    ],
)
def test_workers_on_gpus_follow_from_cores_memory_and_gpu_memory(
    recipe: str, options: list[str], cores: int, memory_gib: int, gpus: int, gpu_gib: int, expected: int
) -> None:
    machine = {"CPU": float(cores), "GPU": float(gpus), "memory": memory_gib * 2.0**30, "gpu_memory": gpu_gib * 2.0**30}
    workers = annotation.workers(annotate_recipe(recipe, options), [machine])
    assert sum("annotate" in worker.kinds for worker in workers) == expected
    assert sum(worker.gpus for worker in workers) == pytest.approx(gpus)
    assert len(workers) == cores


def test_the_key_of_a_caption_server_is_sent_to_a_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OPENAI_API_KEY", "not-a-real-key")
    assert ray_pool.runtime_env()["env_vars"]["OPENAI_API_KEY"] == "not-a-real-key"


def test_what_is_shipped_to_a_cluster_is_our_packages_alone() -> None:
    shipped = [Path(folder) for folder in ray_pool.runtime_env()["py_modules"]]
    assert [folder.name for folder in shipped] == ["annotate", "curate", "pipelines", "shared", "train"]
    assert all((folder / "__init__.py").is_file() for folder in shipped)


def test_the_documented_cluster_is_one_that_ray_accepts() -> None:
    import yaml
    from ray.autoscaler._private.util import fillout_defaults, validate_config

    cluster = yaml.safe_load((Path(annotation.__file__).parent / "cluster.yaml").read_text())
    validate_config(fillout_defaults(cluster))
    assert cluster["available_node_types"]["gpu"]["node_config"]["InstanceMarketOptions"] == {"MarketType": "spot"}
    pods = yaml.safe_load((Path(annotation.__file__).parent / "kuberay.yaml").read_text())["spec"]
    for group in (pods["headGroupSpec"], *pods["workerGroupSpecs"]):
        assert group["template"]["spec"]["containers"][0]["envFrom"] == [{"secretRef": {"name": "buckets"}}]
    subprocess.run(["bash", "-n", Path(annotation.__file__).parent / "slurm.sh"], check=True)


def test_an_address_where_no_cluster_is_gets_a_sentence() -> None:
    with pytest.raises(ValueError, match=r"--address 127\.0\.0\.1:1: no Ray cluster answers"):
        RayPool("127.0.0.1:1")


def test_a_missing_token_is_told_with_what_to_do() -> None:
    from ray._private.authentication import authentication_constants as texts

    for text in (texts.TOKEN_AUTH_ERROR_MESSAGE, texts.TOKEN_AUTH_FIX_MESSAGE):
        assert "run `ray get-auth-token`" in ray_pool.explain(ConnectionError(text))
    assert "no Ray cluster answers (refused)" in ray_pool.explain(ConnectionError("refused"))


def test_ray_ends_workers_of_a_full_machine_and_blames_none(monkeypatch: pytest.MonkeyPatch) -> None:
    """It takes the task that began last, not the one that fills the memory."""
    monkeypatch.setenv("RAY_memory_usage_threshold", "0.001")
    monkeypatch.setenv("RAY_memory_monitor_refresh_ms", "100")
    workers = RayPool(None, [quick.quick_worker(quick.recipe())])
    try:
        outcome = workers.start(0).result()
    finally:
        workers.close()
    assert isinstance(outcome, Failure)
    assert (outcome.kind, RULES[outcome.kind].blames) == ("no memory left", False)


def test_what_a_head_could_not_do_is_said_without_its_traceback() -> None:
    said = "Initialization failure from server:\nTraceback (most recent call last):\n  File a.py, line 1\nTimeoutError: too slow\n"
    assert ray_pool.explain(ConnectionError(said)) == "no Ray cluster answers (TimeoutError: too slow)"
