"""A run is refused if it asks the model to learn what its data or its phases cannot teach."""

import shutil

import pyarrow.parquet as pq
import pytest

from tests.support.training import runs
from tests.support.training.ranks import quick
from worldreel.shared.config import precedence
from worldreel.shared.errors import InputError
from worldreel.train.data import coverage
from worldreel.train.run.preflight import dry_run, effects

pytestmark = pytest.mark.slow

CAMERA = {"conditions": {"camera": {}}}


@pytest.fixture
def only_video(small, tmp_path):
    """A dataset in which `curate` has excluded every label."""
    folder = shutil.copytree(small, tmp_path / "data")
    table = pq.read_table(folder / "selection.parquet")
    pq.write_table(table.append_column("trusted", [[["video"]] * len(table)]), folder / "selection.parquet")
    return folder


@pytest.mark.parametrize(
    ("recipe", "message"),
    [
        (quick(("generator", 1), ("decoder", 1)), "`decoder` will learn nothing.*Leave phase 1 out"),
        (quick(("generator", 1), motion_words=0.5), "has no effect.*motion_words=0`"),
        (quick(("generator", 1), model=CAMERA), "gets the condition `camera`.*camera=null"),
    ],
)
def test_request_without_effect_is_refused_before_the_run_exists(only_video, tmp_path, recipe, message):
    with pytest.raises(InputError, match=message):
        dry_run.report(recipe, str(only_video), str(tmp_path / "run"), 1)
    with pytest.raises(InputError, match=message):
        runs.train(recipe, only_video, tmp_path / "run")
    assert not (tmp_path / "run/recipe.yaml").exists()


def test_inherited_motion_words_are_no_request(only_video, tmp_path):
    recipe = precedence.as_defaults(quick(("generator", 1), motion_words=0.5))

    with runs.only_steps():
        assert runs.train(recipe, only_video, tmp_path / "run").finished


def test_condition_that_only_the_inspected_samples_lack_is_not_refused(small, tmp_path, monkeypatch):
    monkeypatch.setattr(coverage, "_find_available", lambda *_: set())

    with runs.only_steps():
        assert runs.train(quick(("generator", 1), model=CAMERA), small, tmp_path / "run").finished


def test_new_condition_needs_a_phase_that_trains_the_transformer(small, tmp_path):
    with pytest.raises(InputError, match="Add a phase with the stage `generator`"):
        runs.train(quick(("decoder", 1), model=CAMERA), small, tmp_path / "run")
    with runs.only_steps():
        assert runs.train(quick(("decoder", 1), ("generator", 1), model=CAMERA), small, tmp_path / "run").finished


def test_run_that_has_begun_such_a_phase_can_finish_but_not_grow(only_video, tmp_path, monkeypatch, before_step):
    before_step[0] = lambda trainer, stop: stop.set()
    with monkeypatch.context() as earlier_release, runs.only_steps():
        earlier_release.setattr(effects, "check", lambda *_, **__: None)
        assert not runs.train(quick(("decoder", 2)), only_video, tmp_path / "run").finished

    with pytest.raises(InputError, match="will learn nothing"):
        runs.train(quick(("decoder", 3)), only_video, tmp_path / "run")
    with runs.only_steps():
        assert runs.train(quick(("decoder", 2)), only_video, tmp_path / "run").finished
