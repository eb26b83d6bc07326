"""A dataset folder of an earlier release goes on cutting videos as that release did."""

import tarfile
from pathlib import Path

import numpy as np
import pytest
import yaml

from tests.annotate.ingest.test_layout import CUT, spans_of
from tests.support.disturbances import panning
from worldreel.pipelines import recipes

BEFORE_EDITS = Path(__file__).parents[1] / "released" / "27e8fa2.tar.xz"
"""The last release that did not look for split screens within a video."""


def test_old_dataset_keeps_cutting_options_off_that_were_added_later(tmp_path: Path) -> None:
    (tmp_path / "recipe.yaml").write_text("cut: {transitions: null, edits: null}")

    cut = recipes.with_saved_cut_options(recipes.AnnotateRecipe(), str(tmp_path)).cut

    assert (cut.confirm, cut.upright, cut.edits) == (False, False, None)


@pytest.mark.parametrize("keep_rest", [False, True])
def test_old_dataset_keeps_its_original_way_of_cutting_shots(keep_rest: bool, tmp_path: Path) -> None:
    (tmp_path / "recipe.yaml").write_text(yaml.safe_dump({"cut": {"keep_rest": keep_rest}}))

    cut = recipes.with_saved_cut_options(recipes.annotate_recipe("embedded", []), str(tmp_path)).cut

    assert (cut.keeps_shots_whole, cut.soft_bars, cut.rest_mode) == (False, False, keep_rest)
    assert not cut.bridges_drops


def test_only_a_new_dataset_keeps_the_frame_rate_of_a_short_shot(tmp_path: Path) -> None:
    def required_frames(name_or_file: str, *overrides: str) -> int:
        recipe = recipes.annotate_recipe(name_or_file, overrides)
        return recipes.with_saved_cut_options(recipe, str(tmp_path)).cut.required_frames

    (tmp_path / "my.yaml").write_text("cut: {keep_rest: true}")
    assert required_frames("embedded") == 17
    assert required_frames(str(tmp_path / "my.yaml")) == 49

    (tmp_path / "recipe.yaml").write_text("cut: {keep_rest: null, whole_shots: null}")
    assert required_frames("embedded") == 49
    assert required_frames("embedded", "cut.keep_fps=true") == 17


def test_old_recipe_file_keeps_its_original_way_of_cutting_shots(tmp_path: Path) -> None:
    (tmp_path / "my.yaml").write_text("cut: {frames: 33}")

    cut = recipes.annotate_recipe(str(tmp_path / "my.yaml"), ["cut.fps=12"]).cut

    assert (cut.keeps_shots_whole, cut.soft_bars, cut.rest_mode) == (False, False, False)
    assert not cut.bridges_drops


@pytest.mark.slow
def test_old_dataset_does_not_skip_split_screen_footage_unless_asked_to(tmp_path: Path) -> None:
    with tarfile.open(BEFORE_EDITS) as tar:
        tar.extractall(tmp_path, filter="data")
    earlier = tmp_path / "27e8fa2" / "out"
    assert "edits" not in yaml.safe_load((earlier / "recipe.yaml").read_text())["cut"]
    split_screen = np.concatenate((panning(14, 120, 80), 255 - panning(14, 120, 80, seed=1, pace=(1, 2))), 2)
    frames = np.concatenate((panning(48, 120, 160, seed=2) // 2, split_screen))

    def skips_split_screen(out: Path, **options: bool) -> bool:
        recipe = recipes.with_saved_cut_options(recipes.AnnotateRecipe(cut=CUT.changed(**options)), str(out))
        return spans_of(tmp_path, frames, recipe.cut)[-1].reason.startswith("split screen")

    assert not skips_split_screen(earlier)
    assert skips_split_screen(earlier, edits=True)
    assert skips_split_screen(tmp_path / "new")


def test_old_dataset_does_not_start_importing_label_files(tmp_path: Path) -> None:
    (tmp_path / "recipe.yaml").write_text("cut: {frames: 49}")

    cut = recipes.with_saved_cut_options(recipes.annotate_recipe("embedded", []), str(tmp_path)).cut

    assert cut.import_labels is False
