"""A label that nothing could test is kept and reported, and ranks below one that passed a test."""

from pathlib import Path
from typing import Any

import pytest
from pyarrow import parquet

from tests.support import living
from tests.support.curation import ALL, curate_recipe, printed, row, write
from worldreel.curate import select
from worldreel.curate.verdicts.explain import explain

TRAVELING = {"score_static_cover": 1.0, "score_parallax": 0.5, "score_relief": 0.4, "score_depth_error": 0.07}
FIXED = {"score_static_cover": 1.0, "score_parallax": 0.0, "score_depth_error": 0.01}


def curated(folder: Path, rows: list[dict[str, Any]]) -> dict[str, dict[str, Any]]:
    select.curate(write(folder, rows), ALL)
    return {clip["clip_id"]: clip for clip in parquet.read_table(folder / "selection.parquet").to_pylist()}


@pytest.mark.parametrize(
    ("scores", "untested"),
    [
        (TRAVELING, []),
        (FIXED, ["depth"]),
        (TRAVELING | {"score_parallax": 0.01}, ["depth"]),
        (TRAVELING | {"score_is_rotation_only": 1.0}, ["depth"]),
        (TRAVELING | {"score_relief": 0.01}, ["depth"]),
        (TRAVELING | {"score_is_focal_weak": 1.0}, ["focal_length"]),
        (FIXED | {"score_is_focal_weak": 1.0}, ["depth", "focal_length"]),
        ({"score_parallax": 0.0, "score_is_static_camera": 1.0}, []),
        ({}, []),
    ],
    ids=["traveling", "fixed", "swaying", "jittering pan", "wall", "straight drive", "both", "true depth", "no scores"],
)
def test_untested_labels_are_listed_without_flagging_the_clip(
    scores: dict[str, Any], untested: list[str], tmp_path: Path
) -> None:
    clip = curated(tmp_path, [row("before", **FIXED), row("clip", **scores)])["clip"]
    assert (clip["untested"], clip["outcome"], clip["weight"]) == (untested, "pass", 1)


def test_tested_clip_ranks_above_untested_ones_that_have_smaller_errors(tmp_path: Path) -> None:
    rows = [
        row("tested", **TRAVELING),
        row("fixed", **FIXED),
        row("repeating", **FIXED, score_frozen=0.4),
        row("guessed too", **FIXED, score_is_focal_weak=1.0),
        row("failed", score_is_poor_fit=1.0),
    ]

    clips = curated(tmp_path, rows)

    qualities = [clips[clip["clip_id"]]["quality"] for clip in rows]
    assert qualities == sorted(set(qualities), reverse=True)


def test_summary_explanation_and_report_name_the_untested_labels(tmp_path: Path) -> None:
    out = write(tmp_path, [row("tested", **TRAVELING), row("fixed", **FIXED, score_is_focal_weak=1.0)])

    lines = printed(select.curate(out, ALL))

    assert "flagged" not in lines[0]
    assert "Labels of the kept clips that no check could test: depth in 1, focal length in 1." in lines
    assert sum("focal length" in line for line in lines) == 1
    assert "untested labels: none" in explain(out, "tested", ALL)
    assert "untested labels: depth (the video has too little parallax" in explain(out, "fixed", ALL)
    cards = living.cards(out, curate_recipe(ALL, ["report.previews=0"]))
    assert [card.untested_labels for card in cards] == ["", "depth, focal length"]


def test_a_note_on_the_focal_length_costs_no_more_quality(tmp_path: Path) -> None:
    stored = curate_recipe({"checks": {"degenerate": {"is_focal_weak": {"note_above": 0}}}})
    folder = write(tmp_path, [row("guessed", score_is_focal_weak=1.0)])

    select.curate(folder, stored)

    assert parquet.read_table(tmp_path / "selection.parquet")["quality"][0].as_py() == pytest.approx(0.6)
