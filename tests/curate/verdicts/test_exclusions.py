"""The verdict for each label, the quality score, and the selection of the best clips."""

import json
import sys
from pathlib import Path
from typing import Any

import pytest
from pyarrow import parquet

from tests.support import living
from tests.support.curation import ALL, curate_recipe, printed, write
from tests.support.curation import row as bare_row
from worldreel.curate import select
from worldreel.curate.verdicts.explain import explain, plain_reasons
from worldreel.pipelines.curate.search import list_clips, show
from worldreel.shared.shards.selection import LABELS, SELECTION
from worldreel.shared.source_map import MAX_FOV_DEG


def row(clip_id: str, **changes: Any) -> dict[str, Any]:
    return bare_row(clip_id, **{"annotators": dict.fromkeys(("flow", "cameras", "depth", "motion"), "x")} | changes)


def curated(out: str, *options: str) -> dict[str, dict[str, Any]]:
    select.curate(out, curate_recipe(ALL, options))
    return {clip["clip_id"]: clip for clip in parquet.read_table(f"{out}/selection.parquet").to_pylist()}


@pytest.mark.parametrize(
    ("changes", "trusted", "partial_weight"),
    [
        ({}, LABELS, 0),
        ({"annotators": {"points": "x", "cameras": "x"}}, ("video", "cameras", "depth"), 0),
        ({"score_is_depth_ambiguous": 1.0}, ("video", "flow", "dynamic"), 0.5),
        ({"score_is_without_parallax": 1.0}, ("video", "flow", "cameras", "dynamic"), 0.5),
        ({"score_sf_reproj_px": 9.0}, LABELS[:-1], 0.5),
        ({"score_fb_ok": 0.1}, ("video",), 0.5),
        ({"score_depth_held_out": 0.2}, ("video", "flow", "cameras", "dynamic"), 0.5),
        ({"score_scale_drift": 1.0, "num_frames": 5}, ("video", "flow", "cameras", "dynamic"), 0),
        ({"score_luminance": 1.0}, (), 0),
        ({"status": "failed"}, (), 0),
    ],
)
def test_failed_check_excludes_only_the_affected_labels_from_training(
    changes: dict, trusted: tuple, partial_weight: float, tmp_path: Path
) -> None:
    """`trusted` lists the labels that stay usable. `partial_weight` is the sampling weight of a partly usable clip."""
    out = write(tmp_path, [row("good"), row("clip", **changes)])
    clip = curated(out, "min_frames=9", "checks.image.luminance.fail_below=5")["clip"]
    assert (tuple(clip["trusted"]), clip["partial_weight"]) == (trusted, partial_weight)


def test_reviews_exclude_labels_but_flags_do_so_only_with_keep_pass(tmp_path: Path) -> None:
    out = write(tmp_path, [row("flagged", score_scale_drift=0.025), row("mask"), row("dropped")])
    (tmp_path / "reviews.json").write_text(json.dumps({"mask": "wrong mask", "dropped": "drop"}))

    clips = curated(out, f"reviews={tmp_path}/reviews.json")
    assert [len(clips[name]["trusted"]) for name in ("flagged", "mask", "dropped")] == [6, 4, 0]
    assert [clips[name]["partial_weight"] for name in ("flagged", "mask", "dropped")] == [0, 0.5, 0]

    strict = curated(out, "keep=pass", "partial_weight=0.25")["flagged"]
    assert (strict["keep"], "depth" in strict["trusted"], strict["partial_weight"]) == (False, False, 0.25)


def test_deduplication_and_caps_drop_partly_usable_clips_before_fully_usable_ones(tmp_path: Path) -> None:
    bad_depth = {"score_scale_drift": 1.0, "caption": "a street"}
    duplicates = [row("whole", phash=1), row("copy", phash=1, **bad_depth)]
    same_video = [row("first", source="v"), row("second", source="v", **bad_depth)]

    clips = curated(
        write(tmp_path, [*duplicates, *same_video, row("alone", phash=-1, **bad_depth)]), "balance.max_clips.source=1"
    )

    assert {name for name, clip in clips.items() if clip["keep"]} == {"whole", "first"}
    assert {name for name, clip in clips.items() if clip["partial_weight"]} == {"alone"}


def test_best_option_keeps_the_highest_quality_clips_up_to_a_count_or_duration(tmp_path: Path) -> None:
    rows = [row(f"c{n}", score_rigid_flow_px=n / 10, num_frames=48) for n in range(6)]
    out = write(tmp_path, [*rows, row("failed", score_scale_drift=1.0), row("flagged", score_luminance=10.0)])

    # The quality falls with the error, and orders the gallery.
    clips = curated(out)
    qualities = [clips[name]["quality"] for name in ("c0", "c1", "c2", "c3", "flagged", "failed")]
    assert qualities == sorted(set(qualities), reverse=True)
    assert 0 < qualities[-1] < qualities[0] == 1
    cards = living.cards(out, curate_recipe(ALL, ["report.previews=0"]))
    assert (cards[0].clip_id, cards[-1].clip_id, cards[-1].verdict) == ("c0", "failed", "Partly usable")

    for option, best in (("best.clips=2", {"c0", "c1"}), (f"best.hours={20 / 3600}", {"c0", "c1", "c2"})):
        clips = curated(out, option)
        assert {name for name, clip in clips.items() if clip["keep"] or clip["partial_weight"]} == best
        assert clips["flagged"]["reasons"][0].startswith("best: not among the best ")


@pytest.mark.parametrize(("motion", "frames"), [("score_flow_px", 1), ("score_motion", 4)])
def test_quality_ranking_tolerates_larger_errors_in_fast_clips(motion: str, frames: int, tmp_path: Path) -> None:
    still = row("still", score_rigid_flow_px=0.3, **{motion: 1.0})
    fast = row("fast", score_rigid_flow_px=0.6, **{motion: 40.0 * frames})
    clips = curated(write(tmp_path, [still, fast]), "best.clips=1")
    assert (clips["still"]["keep"], clips["fast"]["keep"]) == (False, True)


def test_still_clip_that_passes_has_a_quality_above_one_half(tmp_path: Path) -> None:
    clip = curated(write(tmp_path, [row("a", score_depth_held_out=0.09, score_flow_px=0.3)]))["a"]
    assert clip["quality"] > 0.5


def test_weak_focal_length_is_explained_as_a_guess() -> None:
    assert list(plain_reasons(["degenerate: is_focal_weak is 1, above 0"])) == ["The focal length is a guess"]


def test_the_main_reason_comes_first(tmp_path: Path) -> None:
    clip = curated(write(tmp_path, [row("a", score_luminance=10.0, score_scale_drift=1.0, score_fb_ok=0.1)]))["a"]
    assert [reason.partition(":")[0] for reason in clip["reasons"]] == ["flow_cycle", "scale_drift", "image"]


def test_explain_and_clip_listing_read_an_older_selection_without_the_newer_columns(tmp_path: Path) -> None:
    out = write(tmp_path, [row("a")])
    curated(out)
    assert "usable labels: video, flow, cameras, depth, masks, scene flow" in explain(out, "a", ALL)

    file = tmp_path / "selection.parquet"
    parquet.write_table(parquet.read_table(file, columns=SELECTION.names), file)

    assert "verdict: kept (weight 1" in explain(out, "a", ALL)
    assert [clip["verdict"] for clip in list_clips(out)] == ["kept"]


@pytest.mark.parametrize(("score", "across"), [("unseen_share", True), ("size_error", False), ("sf_reproj_px", False)])
def test_lateral_scene_flow_stays_usable_if_only_the_motion_in_depth_is_unreliable(
    score: str, across: bool, tmp_path: Path
) -> None:
    clip = curated(write(tmp_path, [row("clip", **{f"score_{score}": 9.0})]))["clip"]
    assert "scene_flow" not in clip["trusted"]
    assert clip["across_frames"] == ([{"first": 0, "last": 48}] if across else [])


def test_exclusion_is_reported_but_flags_a_clip_only_together_with_a_flag_threshold(tmp_path: Path) -> None:
    rows = [row("excluded", score_doubted_cover=0.2), row("both", score_doubted_cover=0.2, score_depth_held_out=0.11)]
    out = write(tmp_path, [clip | {"score.depth_error": 0.01} for clip in rows])

    lines = printed(select.curate(out, ALL))

    clips = curated(out)
    assert [(clips[name]["outcome"], clips[name]["weight"]) for name in ("excluded", "both")] == [
        ("pass", 1),
        ("flag", 0.5),
    ]
    assert clips["excluded"]["doubted_depth"]
    assert lines[1:3] == [
        "  1 kept, flagged: The depth of one frame does not predict that of another",
        "  1 kept with an exclusion: The depth of some regions is unreliable",
    ]
    assert not curated(out, "keep=pass")["excluded"]["keep"]


def test_exclusion_is_not_counted_or_listed_as_a_flag(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    out = write(tmp_path, [row("excluded", score_doubted_cover=0.2), row("wide", score_fov_deg=120.0)])
    summary = select.curate(out, ALL)
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)

    show(out)

    assert summary.flagged_by == {"focal.fov_deg": 1}
    assert [line.split()[0] for line in capsys.readouterr().out.splitlines() if "flagged" in line] == ["wide"]


def test_note_threshold_flags_a_clip_without_lowering_its_weight(tmp_path: Path) -> None:
    out = write(tmp_path, [row("guess", score_is_focal_weak=1.0), row("wide", score_fov_deg=120.0)])
    clips = curated(out, "checks.degenerate.is_focal_weak.note_above=0")
    assert {name: (clip["outcome"], clip["weight"]) for name, clip in clips.items()} == {
        "guess": ("flag", 1),
        "wide": ("flag", 0.5),
    }


def test_widest_view_of_an_undistorted_fisheye_is_not_flagged(tmp_path: Path) -> None:
    clips = curated(write(tmp_path, [row("fisheye", score_fov_deg=MAX_FOV_DEG)]))
    assert clips["fisheye"]["weight"] == 1


@pytest.mark.parametrize(
    ("scores", "dynamic_share", "weight"),
    [
        ({"score_unseen_share": 0.9}, 0.2, 1),
        ({"score_size_error": 0.9}, 0.2, 0.5),
        ({"score_size_error": 9.0}, 0.006, 0.5),
        ({"score_size_error": 9.0}, 0.2, 0),
    ],
)
def test_unreliable_scene_flow_rejects_a_clip_only_if_large_objects_have_large_errors(
    scores: dict, dynamic_share: float, weight: float, tmp_path: Path
) -> None:
    clip = curated(write(tmp_path, [row("clip", score_dyn_ratio=dynamic_share, score_sf_speed=0.1, **scores)]))["clip"]
    assert (clip["weight"], len(clip["kept_frames"])) == (weight, weight > 0)
    assert tuple(clip["trusted"]) == LABELS[:-1]


@pytest.mark.parametrize(
    ("source", "detected", "poor_fit", "is_trusted"),
    [
        ("motion_unet(dis)", None, 1.0, False),
        ("motion_unet(dis), sam2(detr)", 0.2, 1.0, False),
        ("motion_unet(dis), sam2(detr)", 0.9, 1.0, True),
        ("motion_unet(dis), sam2(detr)", 0.2, 0.0, True),
        ("sintel", None, 1.0, True),
    ],
)
def test_motion_masks_derived_from_bad_cameras_are_usable_only_if_a_detector_confirms_them(
    source: str, detected: float | None, poor_fit: float, is_trusted: bool, tmp_path: Path
) -> None:
    scores = {"score_is_poor_fit": poor_fit} | ({"score_mask_detected": detected} if detected else {})
    clip = curated(write(tmp_path, [row("clip", annotators={"cameras": "x", "motion": source}, **scores)]))["clip"]
    assert ("dynamic" in clip["trusted"]) == is_trusted
