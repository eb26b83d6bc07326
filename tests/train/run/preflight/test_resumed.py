"""A resumed run checks its disk, its memory and its data, but only for the steps that remain."""

import shutil
from types import SimpleNamespace

import pytest

from tests.support.training import runs
from tests.support.training.ranks import quick
from worldreel.shared.errors import InputError
from worldreel.shared.shards import read_index
from worldreel.train.forecast import disk_space, memory
from worldreel.train.run.preflight import checks, trials
from worldreel.train.saved import loading
from worldreel.train.step import parallel

FIRST = quick(("generator", 1))
EXTENDED = quick(("generator", 1), ("decoder", 1), preflight=True)


@pytest.fixture(scope="module")
def finished(small, tmp_path_factory):
    folder = tmp_path_factory.mktemp("finished") / "run"
    runs.train(FIRST, small, folder)
    return folder


@pytest.fixture
def run(finished, tmp_path):
    return shutil.copytree(finished, tmp_path / "run")


@pytest.fixture(scope="module")
def models():
    return loading.build(FIRST.model)


@pytest.mark.slow
def test_full_disk_stops_only_a_run_that_cannot_finish(small, run, models, monkeypatch):
    disk = SimpleNamespace(total=10**12, free=0)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: disk)
    monkeypatch.setattr(trials, "try_all", lambda *_: pytest.fail("a resumed run needs no trial steps"))

    assert runs.train(FIRST.changed(preflight=True), small, run).finished
    with pytest.raises(InputError, match="Use a larger disk"):
        runs.train(EXTENDED, small, run)
    assert runs.saved_steps(run) == [1]

    disk.free = memory.checkpoint_bytes(EXTENDED, models) + memory.model_bytes(models)
    assert disk.free < disk_space.disk_bytes(EXTENDED, models, ()) / 2
    with runs.only_steps():
        assert runs.train(EXTENDED, small, run).finished


@pytest.mark.slow
@pytest.mark.parametrize(("recipe", "leftover"), [(EXTENDED, "checkpoints/00000002.partial"), (FIRST, "model.partial")])
def test_what_a_killed_process_left_half_written_counts_as_free(small, run, models, monkeypatch, recipe, leftover):
    shutil.rmtree(run / "model")
    (run / leftover).mkdir()
    size = memory.checkpoint_bytes(recipe, models) + memory.model_bytes(models)
    (run / leftover / "weights.safetensors").write_bytes(bytes(int(size)))
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=10**12, free=0))

    assert runs.train(recipe.changed(preflight=True), small, run).finished
    assert not (run / leftover).exists()


@pytest.mark.parametrize(
    ("step", "saved", "num_checkpoints", "num_models"),
    [
        (0, (), 4, 1),
        (10, (10,), 3, 0),  # two more are kept, and a fourth is written before the oldest is deleted
        (30, (10, 20, 30), 1, 0),
        (100, (80, 90, 100), 0, 1),
        (10, (10, 20, 30), 1, 0),  # going back frees two
    ],
)
def test_existing_checkpoints_need_no_free_space(models, step, saved, num_checkpoints, num_models):
    recipe = quick(("joint", 100), checkpoints={"every": 10, "keep": 3})
    checkpoint, model = memory.checkpoint_bytes(recipe, models), memory.model_bytes(models)
    assert model < checkpoint  # so it fits into the room of the checkpoint that is deleted last

    needed = disk_space.missing_bytes(recipe, models, (), step, dict.fromkeys(saved, int(checkpoint)))

    assert needed == num_checkpoints * checkpoint + num_models * model


@pytest.mark.slow
def test_memory_is_checked_for_the_remaining_phases(small, run, monkeypatch):
    def refuse(needs):
        raise InputError(f"no memory for {[phase.stage.kind for phase in needs.recipe.phases]}")

    monkeypatch.setattr(checks, "check_memory", refuse)

    with pytest.raises(InputError, match=r"no memory for \['decoder'\]"):
        runs.train(EXTENDED, small, run)


@pytest.mark.slow
def test_unreadable_data_is_refused_before_the_next_step(small, tmp_path):
    data = shutil.copytree(small, tmp_path / "data")
    with runs.only_steps():
        runs.train(FIRST, data, tmp_path / "run")
    for shard in data.rglob("*.tar"):
        shard.write_bytes(bytes(shard.stat().st_size))

    with pytest.raises(InputError, match="None of the first 3 samples"):
        runs.train(EXTENDED, data, tmp_path / "run")


def test_clips_that_the_run_already_skips_do_not_count_as_unreadable_data(small, tmp_path):
    folder = shutil.copytree(small, tmp_path / "data")
    clip_ids = read_index(str(folder / "shards"))["clip_id"].to_pylist()
    for shard in folder.rglob("*.tar"):
        shard.write_bytes(bytes(shard.stat().st_size))
    data = checks.open_data(FIRST, (str(folder),), checks.open_selection(FIRST, [str(folder)]))

    with parallel.join() as world:
        checks.check_data(FIRST.schedule, data, world, damaged=clip_ids)
        with pytest.raises(InputError, match="None of the first 3 samples"):
            checks.check_data(FIRST.schedule, data, world)
