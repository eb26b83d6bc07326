"""A run in a bucket needs room on the local disk, because its checkpoints wait there for their upload."""

import os
import shutil
from types import SimpleNamespace

import pytest
import torch.distributed as dist

from tests.support.processes import forked
from tests.support.training import ranks
from worldreel.shared.errors import InputError
from worldreel.shared.files import paths
from worldreel.train.run.preflight import checks
from worldreel.train.saved import loading
from worldreel.train.step import parallel

RUN = "s3://bucket/run"


def checkpoint_bytes(models):
    """A checkpoint holds the weights and two moments of each."""
    return 3 * sum(parameter.nbytes for network in (models.dit, models.dpt) for parameter in network.parameters())


def check_with_room_for(num_checkpoints, monkeypatch):
    models = loading.build(ranks.BASE.model)
    usage = SimpleNamespace(free=num_checkpoints * checkpoint_bytes(models))
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    checks.check_disk(ranks.BASE, models, paths.of(RUN))


def test_a_cache_folder_without_room_for_a_checkpoint_is_refused(monkeypatch):
    with pytest.raises(InputError, match=r"before they are uploaded to s3://bucket/run.*XDG_CACHE_HOME"):
        check_with_room_for(0.9, monkeypatch)


def test_the_cache_folder_needs_no_room_for_older_checkpoints(monkeypatch):
    check_with_room_for(1.1, monkeypatch)


def check_share(rank, folder, disk, share):
    """Runs as one of two ranks. Asserts that the disk of rank 1 needs room for this share of a checkpoint."""
    os.environ["XDG_CACHE_HOME"] = str(folder / disk)
    dist.init_process_group("gloo", init_method=(folder / "ranks").as_uri(), rank=rank, world_size=2)
    models = loading.build(ranks.BASE.model)
    with parallel.join() as world:
        needed_gib, _ = checks.disk_gib(ranks.BASE, models, paths.of(RUN), world)
    assert rank == 0 or needed_gib * 2**30 == share * checkpoint_bytes(models)
    os._exit(0)


@pytest.mark.slow
@pytest.mark.parametrize(("second_disk", "share"), [("first", 1.0), ("second", 0.5)])
def test_a_disk_needs_room_only_for_the_ranks_that_use_it(tmp_path, second_disk, share):
    with forked.started(check_share, 0, tmp_path, "first", share):
        forked.run(check_share, 1, tmp_path, second_disk, share)
