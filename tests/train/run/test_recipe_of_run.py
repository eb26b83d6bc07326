"""An existing run refuses another built-in recipe, whether or not it has recorded the name of its own."""

import json

import pytest

from tests.support.command import ONE_STEP_EACH, refusal, worldreel
from tests.support.training import runs
from worldreel.pipelines import recipes
from worldreel.shared import config
from worldreel.shared.errors import InputError


def write_run(folder, name, options=(), recorded=()):
    """Writes the options of a run, and a start for each recipe in `recorded`. None is a start of an early release."""
    (folder / "checkpoints").mkdir()
    (folder / "recipe.yaml").write_bytes(config.save(recipes.train_recipe(name, options)))
    starts = [
        {"event": "start", "step": step} | ({"request": {"recipe": recipe}} if recipe else {})
        for step, recipe in enumerate(recorded)
    ]
    (folder / "events.jsonl").write_text("".join(f"{json.dumps(start)}\n" for start in starts))
    return str(folder)


@pytest.mark.parametrize("name", [*recipes.TRAIN, recipes.FINETUNE])
@pytest.mark.parametrize("is_recorded", [True, False])
def test_run_resumes_with_its_own_recipe_although_its_options_differ(tmp_path, name, is_recorded):
    # Later starts name `tiny`, which is the default of the command line.
    run = write_run(tmp_path, name, ["seed=5", "phases.0.steps=7"], [name if is_recorded else None, "tiny"])

    for requested in (name, None):
        assert recipes.recipe_of_run(run, requested, []).seed == 5


@pytest.mark.parametrize(
    ("own", "other"),
    [("tiny", "wan-2.2"), ("tiny", "decoder"), ("paper", "tiny"), ("small", "medium"), ("paper", "finetune")],
)
@pytest.mark.parametrize("is_recorded", [True, False])
def test_run_refuses_another_recipe(tmp_path, own, other, is_recorded):
    run = write_run(tmp_path, own, recorded=[own if is_recorded else None, other])

    with pytest.raises(InputError, match=f"asks for `{other}`.*new run folder.*leave out --recipe"):
        recipes.recipe_of_run(run, other, [])


def test_recipe_of_a_later_start_is_not_taken_for_that_of_the_run(tmp_path):
    run = write_run(tmp_path, "small", ["seed=5"])
    (tmp_path / "events.jsonl").write_text('{"event": "start", "step": 7, "request": {"recipe": "tiny"}}\n')

    assert recipes.recipe_of_run(run, "small", []).seed == 5


def test_run_from_a_file_accepts_a_built_in_recipe_only_with_the_same_options(tmp_path):
    run = write_run(tmp_path, "small", ["seed=5"], ["the hash of a file"])

    assert recipes.recipe_of_run(run, "small", ["seed=5"]).seed == 5
    with pytest.raises(InputError, match="started with another recipe"):
        recipes.recipe_of_run(run, "small", [])


@pytest.mark.slow
def test_finished_run_refuses_what_it_would_ignore(small, tmp_path):
    command = "train", small, tmp_path / "run"
    options = "--set=phases.0.steps=1", "--set=sizes=[{frames: 9, height: 16, width: 16}]", *ONE_STEP_EACH[1:]
    worldreel(*command, "--recipe=decoder", *options)
    before = runs.snapshot(tmp_path / "run")

    assert "started with the recipe `decoder`" in refusal(*command, "--recipe=tiny")
    assert "no step remains to which logging.sample_every=1" in refusal(*command, "--set=logging.sample_every=1")
    for same in (("--recipe=decoder", *options), ("--recipe=decoder",), (), ("--set=reading.threads=1",)):
        assert "is finished" in worldreel(*command, *same)
    assert runs.snapshot(tmp_path / "run") == before
