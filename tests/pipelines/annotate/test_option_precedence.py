"""Which value of an option wins when `annotate` resolves its recipe."""

from pathlib import Path

import pytest

from worldreel.pipelines import recipes
from worldreel.pipelines.annotate.options import complete_recipe, resolve_recipe
from worldreel.pipelines.annotate.resuming import find_changed_options
from worldreel.shared import config
from worldreel.shared.errors import InputError

SOURCE = "rooms:1"


@pytest.fixture
def dataset_folder(tmp_path: Path) -> str:
    """A folder in which labeling has begun with clips of 29 frames, and without cuts at transitions."""
    saved = recipes.annotate_recipe("embedded", ["cut.frames=29", "cut.rules_off=[transitions]"])
    (tmp_path / "recipe.yaml").write_bytes(config.save(saved))
    (tmp_path / "manifest").mkdir()
    (tmp_path / "manifest" / "run-000000.jsonl").touch()
    return str(tmp_path)


def save_moge2(dataset_folder: str, name: str, *options: str) -> recipes.AnnotateRecipe:
    """Gives the folder the recipe that `light` or `open` was while their depth came from MoGe-2."""
    saved = recipes.annotate_recipe(name, ["depth.kind=moge2", *options])
    Path(dataset_folder, "recipe.yaml").write_bytes(config.save(saved))
    return saved


@pytest.mark.parametrize(
    ("name", "options", "overrides"),
    [("light", [], []), ("open", ["depth.variant=B", "depth.num_tokens=2500", "depth.gpus=1"], ["depth.variant=B"])],
)
def test_the_command_that_began_a_folder_with_moge2_continues_it(dataset_folder, name, options, overrides):
    saved = save_moge2(dataset_folder, name, *options)
    overrides = [*overrides, "depth.accept_licence=true"]

    assert not find_changed_options(dataset_folder, resolve_recipe(name, overrides, "a.mp4", dataset_folder))
    assert resolve_recipe(name, overrides, SOURCE, dataset_folder).depth == saved.depth.changed(accept_licence=True)


def test_redo_replaces_moge2_by_the_present_network_of_the_recipe(dataset_folder):
    save_moge2(dataset_folder, "light")

    assert resolve_recipe("light", [], SOURCE, dataset_folder, redo=True).depth == recipes.ANNOTATE["light"].depth


@pytest.mark.parametrize("override", ["depth.kind=moge2", 'depth.kind="moge2"'])
def test_moge2_is_the_large_network_in_open_and_the_small_one_in_light(tmp_path, override):
    for name, expected in (("open", ("L", 2500, 1)), ("light", ("S", 1200, 0))):
        depth = resolve_recipe(name, [override], SOURCE, str(tmp_path), on_cluster=True, redo=True).depth
        assert (depth.variant, depth.num_tokens, depth.gpus) == expected


def test_the_overview_of_a_recipe_lists_all_of_its_networks(tmp_path, caplog):
    with caplog.at_level("INFO", "worldreel"):
        resolve_recipe("light", [], SOURCE, str(tmp_path))
    assert all(name in caplog.text for name in ("DA3METRIC-LARGE", "DA3-SMALL", "SAM 2.1", "DETR"))


def test_an_option_of_moge2_is_refused_for_a_new_folder_with_the_kind_that_it_needs(tmp_path):
    with pytest.raises(InputError, match=r"unknown option depth\.num_tokens; it needs depth\.kind=moge2$"):
        resolve_recipe("light", ["depth.num_tokens=400"], SOURCE, str(tmp_path))


def test_a_saved_option_wins_over_the_default_but_not_over_an_override(dataset_folder):
    assert resolve_recipe("embedded", [], SOURCE, dataset_folder).cut.frames == 29
    assert resolve_recipe("embedded", ["cut.frames=37"], SOURCE, dataset_folder).cut.frames == 37


def test_redo_keeps_only_the_saved_cut_options_that_the_recipe_leaves_open(dataset_folder):
    cut = resolve_recipe("embedded", [], SOURCE, dataset_folder, redo=True).cut

    assert (cut.frames, cut.applies("transitions")) == (recipes.AnnotateRecipe().cut.frames, False)


def test_an_override_wins_over_the_fallback_to_the_cpu(tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")

    recipe = resolve_recipe("open", ["flow.gpus=1"], SOURCE, str(tmp_path))

    assert (recipe.flow.gpus, recipe.depth.gpus) == (1, 0)


def test_a_recipe_from_python_gets_the_reader_and_the_open_cut_options(dataset_folder):
    requested = recipes.AnnotateRecipe()

    recipe = complete_recipe(requested, SOURCE, dataset_folder)

    assert (recipe.source.kind, recipe.cut.applies("transitions"), recipe.cut.frames) == (
        "rooms",
        False,
        requested.cut.frames,
    )
