"""A dataset folder of an earlier release goes on cutting videos as that release did."""

import itertools
import tarfile
from pathlib import Path

import numpy as np
import pytest
import yaml

from tests.annotate.ingest.test_layout import CUT, spans_of
from tests.support.disturbances import panning
from worldreel.annotate.ingest.options import Cut
from worldreel.annotate.ingest.rules import FIRST_VERSIONS, LATEST
from worldreel.pipelines import recipes, upgrade
from worldreel.pipelines.annotate.options import resolve_recipe
from worldreel.pipelines.annotate.resuming import find_changed_options
from worldreel.pipelines.maintain.options import label_options, stored_options
from worldreel.shared.errors import InputError

BEFORE_EDITS = Path(__file__).parents[1] / "released" / "27e8fa2.tar.xz"
"""The last release that did not look for split screens within a video."""


def list_rules(cut: Cut) -> set[str]:
    return {rule for rule in FIRST_VERSIONS if cut.applies(rule)}


def test_every_stored_combination_of_the_old_switches_keeps_its_rules() -> None:
    names = "transitions", "edits", "confirm", "upright", "whole_shots", "soft_bars", "bridge_drops", "keep_fps"
    for values in itertools.product((None, False), repeat=len(names)):
        switches = dict(zip(names, values))

        cut = upgrade.load_dataset_recipe(recipes.AnnotateRecipe, {"cut": switches}).cut

        assert list_rules(cut) == {name for name, value in switches.items() if value is None}


def test_a_stored_version_always_means_the_same_rules() -> None:
    added = [list_rules(Cut(rules=version + 1)) - list_rules(Cut(rules=version)) for version in range(1, 6)]

    fourth = {"confirm", "upright", "whole_shots", "soft_bars"}
    assert added == [{"transitions"}, {"edits"}, fourth, {"bridge_drops"}, {"keep_fps"}]


def test_leaving_out_a_rule_for_imported_labels_keeps_the_others_off() -> None:
    cut = Cut(rules_off=("edits",)).without("keep_fps")

    assert set(FIRST_VERSIONS) - list_rules(cut) == {"edits", "keep_fps"}


def test_an_old_switch_does_not_silently_replace_the_new_option_beside_it(tmp_path: Path) -> None:
    (tmp_path / "my.yaml").write_text("cut: {transitions: false, rules_off: [edits]}")

    with pytest.raises(InputError, match=r"cut\.transitions"):
        recipes.annotate_recipe(str(tmp_path / "my.yaml"), [])


def test_a_new_dataset_records_the_version_of_its_cutting_rules(tmp_path: Path) -> None:
    assert resolve_recipe("embedded", [], "rooms:1", str(tmp_path)).cut.rules == LATEST


def test_the_same_cutting_rules_in_another_spelling_are_no_change() -> None:
    recipe = recipes.annotate_recipe("embedded", ["cut.rules=6", "cut.rules_off=[keep_fps, edits]"])

    assert label_options(recipe) == label_options(
        recipes.annotate_recipe("embedded", ["cut.rules=5", "cut.rules_off=[edits]"])
    )
    assert stored_options(label_options(recipe)) == label_options(recipe)


@pytest.mark.parametrize(
    ("switch", "advice"),
    [("cut.edits=false", "cut.rules_off=[edits]"), ("cut.keep_fps=true", "cut.rules=6 and cut.rules_off=[]")],
)
def test_an_old_switch_is_refused_with_the_options_that_replace_it(switch: str, advice: str) -> None:
    with pytest.raises(InputError, match="was removed") as refusal:
        recipes.annotate_recipe("embedded", [switch])

    assert str(refusal.value).endswith(f"set {advice}")
    cut = recipes.annotate_recipe("embedded", advice.split(" and ")).cut
    assert set(FIRST_VERSIONS) - list_rules(cut) == ({"edits"} if "edits" in switch else set())


def test_the_advice_on_an_old_switch_covers_the_others_of_the_command_and_the_file(tmp_path: Path) -> None:
    (tmp_path / "my.yaml").write_text("cut: {confirm: false, upright: null}")

    with pytest.raises(InputError, match=r"set cut\.rules_off=\[transitions,edits,confirm\]$"):
        recipes.annotate_recipe(str(tmp_path / "my.yaml"), ["cut.transitions=false", "cut.edits=false"])


@pytest.mark.parametrize(
    ("saved", "overrides", "advice"),
    [
        ("{transitions: false, edits: null}", ["cut.edits=false"], "[transitions,edits]"),
        ("{rules: 6, rules_off: [edits, confirm]}", ["cut.edits=true"], "[confirm]"),
        ("{rules: 6, rules_off: [edits]}", ["cut.rules_off=[confirm]", "cut.upright=false"], "[confirm,upright]"),
    ],
)
def test_the_advice_on_an_old_switch_leaves_the_other_rules_off(
    saved: str, overrides: list[str], advice: str, tmp_path: Path
) -> None:
    (tmp_path / "recipe.yaml").write_text(f"cut: {saved}")

    with pytest.raises(InputError, match="was removed") as refusal:
        resolve_recipe("auto", overrides, "rooms:1", str(tmp_path), redo=True, fetch=False)

    assert str(refusal.value).endswith(f"cut.rules_off={advice}")


def test_the_new_option_can_be_added_to_a_recipe_file_with_unset_switches(tmp_path: Path) -> None:
    (tmp_path / "my.yaml").write_text("cut: {transitions: null, edits: null, rules_off: [edits]}")

    assert recipes.annotate_recipe(str(tmp_path / "my.yaml"), []).cut.rules_off == ("edits",)


@pytest.mark.parametrize("redo", [False, True])
def test_old_dataset_with_a_switch_set_to_true_gains_no_later_rules(redo: bool, tmp_path: Path) -> None:
    (tmp_path / "recipe.yaml").write_text("cut: {transitions: true, edits: null}")

    recipe = resolve_recipe("auto", [], "rooms:1", str(tmp_path), redo=redo, fetch=False)

    assert list_rules(recipe.cut) == {"transitions", "edits"}


def test_old_switches_in_a_recipe_file_still_act(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "my.yaml").write_text("cut: {transitions: false, edits: null}")

    cut = recipes.annotate_recipe(str(tmp_path / "my.yaml"), []).cut

    assert set(FIRST_VERSIONS) - list_rules(cut) == {"transitions"}
    assert cut.rules is None  # so an existing folder keeps its version
    assert "my.yaml" in caplog.text
    assert "set cut.rules_off=[transitions]" in caplog.text


def test_old_dataset_keeps_cutting_options_off_that_were_added_later(tmp_path: Path) -> None:
    (tmp_path / "recipe.yaml").write_text("cut: {transitions: null, edits: null}")

    cut = recipes.with_saved_cut_options(recipes.AnnotateRecipe(), str(tmp_path)).cut

    assert (cut.rules, cut.rules_off) == (3, ())


@pytest.mark.parametrize("keep_rest", [False, True])
def test_old_dataset_keeps_its_original_way_of_cutting_shots(keep_rest: bool, tmp_path: Path) -> None:
    (tmp_path / "recipe.yaml").write_text(yaml.safe_dump({"cut": {"keep_rest": keep_rest}}))

    cut = recipes.with_saved_cut_options(recipes.annotate_recipe("embedded", []), str(tmp_path)).cut

    assert (cut.keeps_shots_whole, cut.applies("soft_bars"), cut.rest_mode) == (False, False, keep_rest)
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
    assert required_frames("embedded", "cut.rules=6") == 17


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
        assert list_rules(recipe.cut) == {"transitions"}
        assert not {"cut.rules", "cut.rules_off"} & find_changed_options(str(out), recipe).keys()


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

    def skips_split_screen(out: Path, **options: int) -> bool:
        recipe = recipes.with_saved_cut_options(recipes.AnnotateRecipe(cut=CUT.changed(**options)), str(out))
        return spans_of(tmp_path, frames, recipe.cut)[-1].reason.startswith("split screen")

    assert not skips_split_screen(earlier)
    assert skips_split_screen(earlier, rules=3)
    assert skips_split_screen(tmp_path / "new")


def test_old_dataset_does_not_start_importing_label_files(tmp_path: Path) -> None:
    (tmp_path / "recipe.yaml").write_text("cut: {frames: 49}")

    cut = recipes.with_saved_cut_options(recipes.annotate_recipe("embedded", []), str(tmp_path)).cut

    assert cut.import_labels is False
