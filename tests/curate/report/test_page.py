"""The figures and texts of the report say what happens to the clips."""

import json
from collections import Counter
from pathlib import Path

import pyarrow.parquet as pq
import pytest

from tests.support.curation import ALL, curate_recipe, row, selected, write
from worldreel.curate import select
from worldreel.curate.verdicts import explain, reviews
from worldreel.train.config.recipes import PAPER
from worldreel.train.data.stream import Stream

LABELS = dict.fromkeys(("flow", "cameras", "depth", "motion"), "x")
FLAG = {"score_scale_drift": 0.025}
WRONG_CAMERA = {"score_is_poor_fit": 1.0}
FADING = {"score_transition_share": 1.0}


def test_sampled_shares_are_those_that_the_papers_recipe_trains_on(tmp_path: Path) -> None:
    kinds = {"kept": {}, "flagged": FLAG, "partial": WRONG_CAMERA, "dropped": FADING, "held": {"split": "test"}}
    rows = [
        row(f"{kind}-{number}", source=kind, annotators=LABELS, **changes)
        for kind, changes in kinds.items()
        for number in range(2)
    ]
    out = write(tmp_path, rows)
    groups = select.curate(out, curate_recipe(ALL, ["splits.validation=0"])).composition["source"]

    stream = Stream(out, splits=PAPER.splits, partial_clips=PAPER.partial_clips)
    samples = Counter(stream[position].clip_id.partition("-")[0] for position in range(2000))
    total = sum(group["weight"] for group in groups)
    assert samples.keys() == {"kept", "flagged", "partial"}
    assert {group["name"]: group["weight"] / total for group in groups} == pytest.approx(
        {kind: samples[kind] / samples.total() for kind in kinds}, abs=0.02
    )
    assert {group["name"]: group["partial"] for group in groups} == dict.fromkeys(kinds, 0) | {"partial": 2}


def test_only_clips_whose_verdict_is_flagged_count_as_flagged(tmp_path: Path) -> None:
    rows = [
        row("original", annotators=LABELS, phash=5, **FLAG),
        row("duplicate", annotators=LABELS, phash=5, **FLAG),
        row("failed", annotators=LABELS, **FLAG, **WRONG_CAMERA),
        row("excluded", annotators=LABELS, score_doubted_cover=0.2, **FLAG),
    ]
    out = write(tmp_path, rows)
    summary = select.curate(out, ALL)

    verdicts = Counter(map(explain.verdict_of, pq.read_table(tmp_path / "selection.parquet").to_pylist()))
    assert verdicts == {explain.FLAGGED: 2, explain.DROPPED: 1, explain.PARTLY_USABLE: 1}
    assert summary.flagged_by == {"scale_drift.scale_drift": 2}
    originals = {name: explain.find_original(clip["reasons"]) for name, clip in selected(out).items()}
    assert {frozenset(pair) for pair in originals.items() if pair[1]} == {frozenset(("original", "duplicate"))}


def test_each_mark_of_a_review_has_its_own_explanation(tmp_path: Path) -> None:
    out = write(tmp_path, [row(mark, annotators=LABELS) for mark in reviews.EXCLUDED_BY_MARK])
    file = tmp_path / "reviews.json"
    file.write_text(json.dumps({mark: mark for mark in reviews.EXCLUDED_BY_MARK}))
    select.curate(out, curate_recipe(ALL, [f"reviews={file}"]))

    for mark, clip in selected(out).items():
        (words,) = explain.plain_reasons(clip["reasons"])
        assert mark.removeprefix("wrong ") in words.lower()


@pytest.mark.parametrize("score", [{"score_is_without_parallax": 1.0}, {"score_depth_cover": 0.0}])
def test_keep_gives_a_clip_without_depth_neither_a_unit_nor_a_high_quality(tmp_path: Path, score: dict) -> None:
    out = write(tmp_path, [row("whole", annotators=LABELS), row("blind", annotators=LABELS, **score)])
    summary = select.curate(out, ALL, marks={"whole": "keep", "blind": "keep"})

    assert summary.kept == 2
    assert summary.scale_sources == {"arbitrary": 1}
    assert summary.kept_qualities == {1.0: 1, 0.09: 1}
