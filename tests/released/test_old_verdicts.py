"""Released thresholds, recipes and selections keep their meaning."""

import re
import tarfile
from copy import deepcopy
from functools import cache
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
import yaml
from pyarrow import parquet

from tests.support.curation import curate_recipe, printed, row, selected, write
from worldreel.curate import select
from worldreel.pipelines import recipes
from worldreel.pipelines.curate import decisions
from worldreel.shared.labels.exclusions import ACROSS, LABELS, Frames
from worldreel.shared.shards import exclusion_columns, kept

CLIPS = {
    "small": {"score_size_error": 3.0, "score_dyn_ratio": 0.01},
    "large": {"score_size_error": 3.0, "score_dyn_ratio": 0.2},
    "mild": {"score_size_error": 0.4},
    "steady": {"score_unseen_share": 0.3},
    "dancer": {"score_unseen_share": 0.9},
    "guess": {"score_is_focal_weak": 1.0},
    "old": {"score_depth_held_out": 0.155},
}


@cache
def stored_recipe(release: str) -> dict[str, Any]:
    with tarfile.open(Path(__file__).parent / f"{release}.tar.xz") as tar:
        return yaml.load(tar.extractfile(f"{release}/recipes.yaml"), yaml.CSafeLoader)["curate"]["default"]


def verdicts(folder: Path, recipe: Any) -> dict[str, tuple[float, bool]]:
    """For each clip its weight, and whether its scene flow is usable."""
    annotators = dict.fromkeys(("flow", "cameras", "depth", "motion"), "x")
    select.curate(write(folder, [row(name, annotators=annotators, **scores) for name, scores in CLIPS.items()]), recipe)
    rows = parquet.read_table(folder / "selection.parquet").to_pylist()
    return {row["clip_id"]: (row["weight"], "scene_flow" in row["trusted"]) for row in rows}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("option", "clip", "verdict"),
    [
        ("checks.body_size.size_error.fail_above=0.3", "small", (0, False)),
        ("checks.body_size.size_error.fail_above=5", "large", (0.5, False)),
        ("checks.body_size.size_error=null", "large", (1, True)),
        ("per_source=[{set: {body_size.size_error: null}}]", "large", (1, True)),
        ("checks.body_size.size_error.flag_above=0.3", "mild", (0.5, True)),
        ("checks.unseen_motion.unseen_share.flag_above=0.2", "steady", (0.5, True)),
        ("keep=flag", "old", (0, False)),
        ("checks.held_out.depth_held_out={fail_above: 0.2}", "old", (1, True)),
    ],
)
def test_threshold_options_of_earlier_releases_still_drop_or_down_weight_clips(
    option: str, clip: str, verdict: tuple, tmp_path: Path
) -> None:
    """Each case gives a curation option, a clip, and its expected (sampling weight, whether scene flow is usable)."""
    assert verdicts(tmp_path, recipes.curate_recipe("default", [option]))[clip] == verdict


@pytest.mark.parametrize(
    ("release", "weights"), [("30c196c", (0, 0, 1, 1, 0, 0.5, 0)), ("0aa322a", (0.5, 0, 1, 1, 1, 1, 0))]
)
def test_curation_config_saved_by_an_earlier_release_gives_the_same_clip_weights(
    release: str, weights: tuple, tmp_path: Path
) -> None:
    recipe = curate_recipe(stored_recipe(release))
    assert curate_recipe(recipe) == recipe
    actual = verdicts(tmp_path, recipe)
    assert actual == {name: (weight, name in ("mild", "steady", "guess")) for name, weight in zip(CLIPS, weights)}


@pytest.mark.parametrize(
    ("options", "trusted"),
    [
        ([], {"weak", "fair", "good"}),
        (["checks.network_depth.network_agreement.fail_below=0.4"], {"fair", "good"}),
        (["checks.network_depth.depth_agreement={fail_below: 0.5}"], {"weak", "fair", "good"}),
        (None, {"good"}),
    ],
    ids=["default", "option", "former option", "stored recipe"],
)
def test_weak_depth_agreement_excludes_depth_and_cameras_only_under_stricter_thresholds(
    options: list[str] | None, trusted: set[str], tmp_path: Path
) -> None:
    """By default, only the clip with negative agreement loses them. An option or an old saved config is stricter."""
    recipe = curate_recipe(stored_recipe("0aa322a")) if options is None else recipes.curate_recipe("default", options)
    annotators = dict.fromkeys(("flow", "cameras", "depth", "motion"), "x")
    agreements = {"reversed": -0.6, "weak": 0.32, "fair": 0.45, "good": 0.9}
    clips = [row(name, annotators=annotators, score_network_agreement=value) for name, value in agreements.items()]

    select.curate(write(tmp_path, clips), recipe)

    rows = parquet.read_table(tmp_path / "selection.parquet").to_pylist()
    assert {row["clip_id"] for row in rows if "cameras" in row["trusted"]} == trusted
    assert {row["clip_id"] for row in rows if "depth" in row["trusted"]} == trusted


def test_curate_says_how_old_clips_get_newer_scores(tmp_path: Path) -> None:
    dataset_folder = write(tmp_path, [row("old", **CLIPS["old"]), row("new", score_depth_error=9.0, **CLIPS["old"])])
    advice = "1 clip that an earlier release labeled. Add the missing scores with `worldreel tools score OUT`"
    assert advice in "\n".join(printed(select.curate(dataset_folder, curate_recipe({}))))


def test_curate_counts_the_clips_that_were_never_checked_for_transitions(tmp_path: Path) -> None:
    rows = [row("old", score_luminance=90.0), row("new", score_luminance=90.0, score_transition_share=0.0)]
    assert select.curate(write(tmp_path, rows), curate_recipe({})).outdated == 1


def test_curation_row_of_an_earlier_release_gives_the_same_excluded_frames_and_fingerprint() -> None:
    """The row has the columns of release 30c196c, and its scene flow is usable only in frames 0 to 8."""
    selected = {
        "keep": False,
        "num_frames": 17,
        "trusted": LABELS[:-1],
        "trusted_frames": {"scene_flow": [{"first": 0, "last": 8}]},
        "doubted_instances": [1, 2],
    }

    assert kept.exclusions_in(selected, Frames(0, 8)).labels == set()
    assert kept.exclusions_in(selected, Frames(4, 12)).labels == {"scene_flow", ACROSS}

    (text,) = exclusion_columns.fingerprints(pa.RecordBatch.from_pylist([selected])).to_pylist()
    assert text == "scene_flow{'scene_flow': [{'first': 0, 'last': 8}]}1,2"


@pytest.mark.slow
def test_curating_again_keeps_the_saved_thresholds_unless_the_defaults_are_requested(tmp_path: Path) -> None:
    """One clip lies just beyond each saved threshold, so any new default that leaks in changes a result."""
    stored = deepcopy(stored_recipe("27e8fa2"))
    stored["checks"]["image"]["upscale"]["flag_above"] = 1.5
    clips = []
    expected = {}
    for check, scores in stored["checks"].items():
        for score in scores.keys() - {"large_size_error", "depth_held_out_alone"}:  # these two are derived
            for name, threshold in (scores[score] or {}).items():
                if threshold is not None:
                    side = name.partition("_")[2]
                    value = threshold + (0.0001 if side == "above" else -0.0001)
                    clips.append(row(f"{score}-{name}", **{f"score_{score}": value}))
                    expected[f"{score}-{name}"] = rf"{check}: {score} is \S+, {side} {threshold:g}"

    dataset_folder = write(tmp_path, clips)
    select.curate(dataset_folder, curate_recipe({}))
    (tmp_path / "selection.yaml").write_text(yaml.safe_dump(stored))

    def curate(recipe: str | None, *options: str) -> dict[str, dict[str, Any]]:
        select.curate(dataset_folder, decisions.resolve(dataset_folder, recipe, options, None).recipe)
        return selected(dataset_folder)

    for options in ([], ["min_frames=5"], []):
        for clip_id, clip in curate(None, *options).items():
            assert any(re.fullmatch(expected[clip_id], reason) for reason in clip["reasons"]), clip_id
            assert clip["weight"] <= (0 if "-fail" in clip_id else 0.5 if "-flag" in clip_id else 1), clip_id
        saved = yaml.safe_load((tmp_path / "selection.yaml").read_text())["checks"]
        for check, scores in stored["checks"].items():
            assert {score: saved[check][score] for score in scores} == scores

    assert curate("default")["upscale-flag_above"]["weight"] == 1
