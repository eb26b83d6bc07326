"""Which value of an option wins when `annotate` resolves its recipe."""

from pathlib import Path

import pytest

from worldreel.pipelines import recipes
from worldreel.pipelines.annotate.options import complete_recipe, resolve_recipe
from worldreel.shared import config

SOURCE = "rooms:1"


@pytest.fixture
def dataset_folder(tmp_path: Path) -> str:
    """A folder in which labeling has begun with clips of 29 frames, and without cuts at transitions."""
    saved = recipes.annotate_recipe("embedded", ["cut.frames=29", "cut.transitions=false"])
    (tmp_path / "recipe.yaml").write_bytes(config.save(saved))
    (tmp_path / "manifest").mkdir()
    (tmp_path / "manifest" / "run-000000.jsonl").touch()
    return str(tmp_path)


def test_a_saved_option_wins_over_the_default_but_not_over_an_override(dataset_folder):
    assert resolve_recipe("embedded", [], SOURCE, dataset_folder).cut.frames == 29
    assert resolve_recipe("embedded", ["cut.frames=37"], SOURCE, dataset_folder).cut.frames == 37


def test_redo_keeps_only_the_saved_cut_options_that_the_recipe_leaves_open(dataset_folder):
    cut = resolve_recipe("embedded", [], SOURCE, dataset_folder, redo=True).cut

    assert (cut.frames, cut.transitions) == (recipes.AnnotateRecipe().cut.frames, False)


def test_an_override_wins_over_the_fallback_to_the_cpu(tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")

    recipe = resolve_recipe("open", ["flow.gpus=1"], SOURCE, str(tmp_path))

    assert (recipe.flow.gpus, recipe.depth.gpus) == (1, 0)


def test_a_recipe_from_python_gets_the_reader_and_the_open_cut_options(dataset_folder):
    requested = recipes.AnnotateRecipe()

    recipe = complete_recipe(requested, SOURCE, dataset_folder)

    assert (recipe.source.kind, recipe.cut.transitions, recipe.cut.frames) == ("rooms", False, requested.cut.frames)
