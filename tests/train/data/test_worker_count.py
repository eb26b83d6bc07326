"""The number of loader workers follows the machine, unless the options state it."""

from dataclasses import replace

import pytest

from tests.support.training import runs
from tests.support.training.ranks import quick
from worldreel.pipelines.engine.cluster import ranks
from worldreel.shared.errors import InputError
from worldreel.train.config import Reading, Size
from worldreel.train.data.worker_count import Machine, choose

SERVER = Machine(num_ranks=8, num_cores=128, memory_bytes=1e12, shared_memory_bytes=5e11)
CONTAINER = replace(SERVER, num_ranks=1, shared_memory_bytes=64e6)
SMALL = Size(frames=9, height=32, width=48)


@pytest.mark.parametrize(
    ("machine", "count", "remedy"),
    [
        (SERVER, 12, "more CPU cores"),
        (replace(SERVER, num_cores=4), 1, "more CPU cores"),
        (replace(SERVER, num_ranks=1), 16, ""),
        (replace(SERVER, memory_bytes=2e11), 2, "more main memory"),
        (replace(SERVER, shared_memory_bytes=6e10), 4, "--shm-size"),
        (CONTAINER, 0, "--shm-size"),
    ],
)
def test_loader_worker_count_is_limited_by_cores_ram_or_shared_memory(machine, count, remedy):
    """A sample of 49x480x720 takes about 0.65 GB, and 0.97 GB in pinned memory."""
    workers = choose(Reading(), [SMALL, Size()], 1, machine)

    assert workers.count == count
    assert remedy in workers.remedy


def test_larger_micro_batches_leave_room_for_fewer_workers():
    assert choose(Reading(), [Size()], 4, SERVER).count < choose(Reading(), [Size()], 1, SERVER).count


@pytest.mark.parametrize("count", [0, 2, 20])
def test_explicit_worker_count_is_used_unchanged(count):
    assert choose(Reading(workers=count), [Size()], 1, SERVER).count == count


def test_low_explicit_worker_count_gets_the_advice_to_start_more():
    assert "reading.workers=12" in choose(Reading(workers=2), [Size()], 1, SERVER).remedy


def test_samples_that_stay_on_the_device_need_no_workers():
    assert choose(Reading(keep=True), [SMALL], 1, SERVER).count == 0


def test_explicit_worker_count_that_exceeds_the_shared_memory_is_rejected():
    choose(Reading(workers=2), [SMALL], 1, CONTAINER)
    choose(Reading(workers=0), [Size()], 1, CONTAINER)
    with pytest.raises(InputError, match=r"has 64 MB free, but 2 data loading workers need \d{4} MB.*--shm-size=8g"):
        choose(Reading(workers=2), [SMALL, Size()], 1, CONTAINER)


@pytest.mark.slow
def test_a_run_without_room_for_any_worker_warns_and_trains(small, tmp_path, monkeypatch):
    monkeypatch.setattr(Machine, "here", lambda: replace(CONTAINER, shared_memory_bytes=1.0))

    assert runs.train(quick(("generator", 1), reading={}), small, tmp_path).finished
    assert "--shm-size" in runs.events(tmp_path, "no_workers")[0]["message"]


def test_a_rank_on_ray_knows_how_many_ranks_share_its_machine(monkeypatch):
    counts = []
    for environment in ranks._describe_ranks([("a", 1), ("b", 2), ("a", 3)]):
        monkeypatch.setenv("LOCAL_WORLD_SIZE", environment["LOCAL_WORLD_SIZE"])
        counts.append(Machine.here().num_ranks)

    assert counts == [2, 1, 2]
