"""A dataset folder of an earlier release goes on cutting videos as that release did."""

import tarfile
from pathlib import Path

import numpy as np
import pytest
import yaml

from tests.annotate.ingest.test_layout import CUT, spans_of
from tests.support.disturbances import panning
from worldreel.pipelines import recipes
from worldreel.pipelines.annotate.options import resolve_recipe
from worldreel.pipelines.annotate.resuming import find_changed_options
from worldreel.shared.errors import InputError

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
    assert required_frames(str(tmp_path / "my.yaml")) == 17

    (tmp_path / "recipe.yaml").write_text("cut: {keep_rest: null, whole_shots: null}")
    assert required_frames("embedded") == required_frames(str(tmp_path / "my.yaml")) == 49
    assert required_frames("embedded", "cut.keep_fps=true") == 17


def test_a_recipe_file_cuts_a_new_dataset_as_the_same_overrides_do(tmp_path: Path) -> None:
    (tmp_path / "my.yaml").write_text("cut: {frames: 33}")

    by_file = recipes.annotate_recipe(str(tmp_path / "my.yaml"), [])

    assert by_file.cut == recipes.annotate_recipe("embedded", ["cut.frames=33"]).cut


@pytest.mark.parametrize("redo", [False, True])
def test_a_recipe_file_leaves_an_old_dataset_its_cutting_rules(redo: bool, tmp_path: Path) -> None:
    with tarfile.open(BEFORE_EDITS) as tar:
        tar.extractall(tmp_path, filter="data")
    out = tmp_path / "27e8fa2" / "out"
    (tmp_path / "my.yaml").write_text("cut: {frames: 9}")

    for file in (tmp_path / "my.yaml", out / "recipe.yaml"):
        recipe = resolve_recipe(str(file), [], str(tmp_path / "27e8fa2" / "videos"), str(out), redo=redo)
        cut = recipe.cut
        assert (cut.whole_shots, cut.soft_bars, cut.bridge_drops, cut.keep_fps) == (False,) * 4
        assert "cut.whole_shots" not in find_changed_options(str(out), recipe)


@pytest.mark.parametrize(("old_option", "huber_delta"), [({}, 0.1), ({"parallel": {"sequence": 1}}, 1.0)])
def test_a_value_is_converted_to_todays_unit_only_in_a_file_with_old_options(
    old_option: dict, huber_delta: float, tmp_path: Path
) -> None:
    options = recipes.train_recipe("decoder", ["phases.0.stage.decoding.cameras.huber_delta=0.1"]).model_dump(
        mode="json"
    )
    (tmp_path / "my.yaml").write_text(yaml.safe_dump(options | old_option))

    recipe = recipes.train_recipe(str(tmp_path / "my.yaml"), [])

    assert recipe.phases[0].stage.decoding.cameras.huber_delta == huber_delta


def test_an_old_option_is_accepted_in_a_file_but_not_as_an_override(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "my.yaml").write_text("fleet: {block_videos: 7, spool_gib: 3}")

    fleet = recipes.annotate_recipe(str(tmp_path / "my.yaml"), ["fleet.scratch_gib=5"]).fleet

    assert (fleet.videos_per_shard, fleet.scratch_gib) == (7, 5)
    assert "fleet.block_videos is now fleet.videos_per_shard" in caplog.text
    with pytest.raises(InputError, match=r"unknown option fleet\.block_videos"):
        recipes.annotate_recipe("embedded", ["fleet.block_videos=7"])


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
