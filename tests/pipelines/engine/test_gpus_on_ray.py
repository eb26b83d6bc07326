"""A real Ray with declared GPUs, started as some images do: it does not hide from an actor the GPUs of the others."""

import os
import socket
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.support.servers import ray_cluster
from worldreel.pipelines.annotate import cluster_check, pools
from worldreel.pipelines.engine import ray_pool
from worldreel.pipelines.engine.cluster import ranks
from worldreel.pipelines.engine.ray_pool import RayPool
from worldreel.pipelines.engine.tasks import Done, Worker
from worldreel.pipelines.engine.workers.pool import groups
from worldreel.pipelines.recipes import annotate_recipe
from worldreel.shared.errors import InputError
from worldreel.shared.process import limits

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),  # Ray leaves its logs open
]

MEMORY_BYTES = 500_000_000
STORE_BYTES = 80_000_000


@pytest.fixture(scope="module")
def ray() -> Iterator[Any]:
    """Connects to a machine with the GPUs 4, 5 and 6, as a program does before it calls worldreel."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RAY_EXPERIMENTAL_NOSET_CUDA_VISIBLE_DEVICES", "1")
        patch.setenv("CUDA_VISIBLE_DEVICES", "4,5,6")
        with ray_cluster.serve(num_cpus=6, num_gpus=3, memory=MEMORY_BYTES, object_store_memory=STORE_BYTES) as address:
            import ray

            ray.init(address=address, log_to_driver=False)
            yield ray
            ray.shutdown()


@pytest.fixture(autouse=True)
def free_gpus(ray: Any) -> None:
    wait_for_gpus(ray)


def wait_for_gpus(ray: Any) -> None:
    """Waits until earlier actors have ended. Ray's count lags, so it may not know of their start yet."""
    time.sleep(0.5)
    while ray.available_resources().get("GPU") != 3:
        time.sleep(0.05)


@pytest.mark.parametrize(("share", "expected"), [(0.6, [["4"], ["5"], ["6"]]), (1.5, [["4", "5"]])])
def test_ray_places_every_group_of_labeling_workers_on_its_own_gpus(share: float, expected: list[list[str]]) -> None:
    options = [f"{stage}.gpus={share}" for stage in ("flow", "depth", "motion", "caption")]
    with closing(RayPool("auto")) as pool:
        fitted = pools.workers(annotate_recipe("open", [*options, "fleet.workers_per_gpu=1"]), pool.machines())
        idle = Worker(factory="builtins:dict")
        pool.workers = [replace(idle, networks=one.networks, group=one.group) for one in fitted if one.networks]
        assert len(groups(pool.workers)) == len(expected)  # Ray would never start another one

        outcomes = [future.result() for future in list(map(pool.start, range(len(pool.workers))))]

    assert sorted(sorted(done.value["gpu"].split(",")) for done in outcomes if isinstance(done, Done)) == expected


def test_each_training_rank_computes_on_its_own_gpu(tmp_path: Path) -> None:
    def note_gpu(stop: Any) -> None:
        visible = os.environ["CUDA_VISIBLE_DEVICES"].split(",")
        (tmp_path / os.environ["RANK"]).write_text(visible[int(os.environ["LOCAL_RANK"])])

    ranks.run_on_cluster(note_gpu, "auto", None)

    assert sorted(path.read_text() for path in tmp_path.iterdir()) == ["4", "5", "6"]


def test_memory_includes_the_object_store_but_does_not_exceed_the_machines(
    ray: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert [machine["memory"] for machine in ray_pool.list_machines("auto")] == [MEMORY_BYTES + STORE_BYTES]

    # KubeRay declares all memory of a container, beside the store.
    (node,) = ray.nodes()
    real_bytes = limits.memory_gib() * 2**30
    node["Resources"] |= {"memory": real_bytes, "object_store_memory": 0.3 * real_bytes}
    monkeypatch.setattr(ray, "nodes", lambda: [node])
    assert [machine["memory"] for machine in ray_pool.list_machines("auto")] == [real_bytes]


def test_check_cluster_notices_ranks_that_would_share_a_gpu(
    ray: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, capsys: pytest.CaptureFixture[str]
) -> None:
    def check() -> None:
        cluster_check.check("auto", "open", annotate_recipe("open", []), source=None, out=None)

    monkeypatch.setattr(cluster_check, "find_problems", lambda *_: [])  # this machine has neither GPUs nor weights
    check()
    wait_for_gpus(ray)

    # If Ray does not assign the GPUs, every actor takes the first.
    monkeypatch.setattr(ray_pool, "_ASSIGN_GPUS", {})
    with pytest.raises(InputError, match="the check failed on 1 machine"):
        check()
    problem = f"3 ranks or labeling workers that reserve a GPU each would all use GPU 4 of {socket.gethostname()}"
    assert problem in capsys.readouterr().out + caplog.text
