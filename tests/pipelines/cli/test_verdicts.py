"""Every command gives a clip the same verdict, and `curate --explain` shows what decided it."""

import json
import re
import statistics
import sys
from pathlib import Path

import pytest

from tests.support.command import terminal_output, worldreel
from tests.support.curation import ALL, curate_recipe, row, write
from worldreel.curate import select
from worldreel.curate.config import CurateRecipe
from worldreel.curate.report import terminal_summary
from worldreel.curate.verdicts.explain import explain
from worldreel.pipelines.curate import search
from worldreel.shared.shards import reading
from worldreel.shared.shards.selection import USABILITY

VERDICTS = {"good": "kept", "drifting": "kept, flagged", "wrong": "partly usable", "fading": "dropped"}
LABELS = dict.fromkeys(("flow", "cameras", "depth", "motion"), "x")


def curated(folder: Path, **scores: float) -> str:
    """Curates one clip with these scores, and returns what `--explain` says about it."""
    out = write(folder, [row("clip", annotators=LABELS) | {f"score.{name}": value for name, value in scores.items()}])
    select.curate(out, ALL)
    return explain(out, "clip", ALL)


@pytest.mark.parametrize(("score", "outcome"), [(0.7, "pass"), (0.8, "flag and exclude")])
def test_explain_names_both_effects_of_a_score_that_flags_and_excludes(score, outcome, tmp_path) -> None:
    assert f"body_size: {outcome}\n" in curated(tmp_path, size_error=score)


def test_explain_calls_a_score_failed_although_it_also_excludes(tmp_path) -> None:
    out = write(tmp_path, [row("clip", annotators=LABELS, score_size_error=3.0)])
    assert "body_size: fail\n" in explain(out, "clip", curate_recipe(ALL, ["checks.body_size.size_error.fail_above=2"]))


def test_all_commands_use_the_same_four_verdicts(tmp_path, monkeypatch, capsys) -> None:
    faults = [{}, {"score_scale_drift": 0.025}, {"score_is_poor_fit": 1.0}, {"score_transition_share": 1.0}]
    out = write(tmp_path, [row(name, annotators=LABELS, **fault) for name, fault in zip(VERDICTS, faults)])
    select.curate(out, ALL)

    summary = worldreel("curate", out, "--dry-run")
    assert re.findall(r"^  1 (.*?): ", summary, re.MULTILINE) == ["kept, flagged", "partly usable", "dropped"]
    for name, verdict in VERDICTS.items():
        assert re.search(rf"^verdict: {verdict}( \(|$)", explain(out, name, ALL), re.MULTILINE)

    # Scripts of earlier releases find the flagged clips among the "kept" ones.
    for_scripts = VERDICTS | {"drifting": "kept"}
    assert dict(re.split("  +", line)[:2] for line in worldreel("clips", out).splitlines()) == for_scripts
    clips = map(json.loads, worldreel("clips", out, "--json").splitlines())
    assert {clip["clip_id"]: clip["verdict"] for clip in clips} == for_scripts

    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    search.show(out)
    assert dict(re.findall(r"^(\w+)  (.*?)  ", capsys.readouterr().out, re.MULTILINE)) == VERDICTS


def test_a_clip_that_becomes_partly_usable_is_not_counted_as_dropped(tmp_path) -> None:
    curated(tmp_path, scale_drift=0.01)
    summary = select.curate(str(tmp_path), curate_recipe(ALL, ["checks.scale_drift.scale_drift.fail_above=0.001"]))
    assert summary.change == "0 newly kept, 1 newly partly usable, 0 newly dropped"


@pytest.mark.parametrize(
    ("licence", "words"), [("", "It has no licence"), ("CC-BY-NC-4.0", "Its licence is not allowed")]
)
def test_a_missing_licence_is_not_called_forbidden(licence: str, words: str, tmp_path) -> None:
    out = write(tmp_path, [row("clip", licence=licence)])
    assert f"1 dropped: {words}" in worldreel("curate", out, "--dry-run", "--set=licences.commercial_ok=true")


@pytest.mark.parametrize(
    ("scores", "line"),
    [
        ({"doubted_cover": 0.2}, "coverage: exclude"),
        ({"doubted_cover": 0.01}, "coverage: pass"),
        ({"size_error": 0.1, "size_error#2": 3.0}, "body_size: exclude"),
        ({"size_error": 0.1, "size_error#2": 0.3}, "body_size: pass"),
        ({"static_cover": 1.0, "parallax": 0.0, "depth_error": 0.01}, "untested labels: depth"),
        ({"static_cover": 1.0, "parallax": 0.0, "depth_error": 0.9}, "untested labels: none"),
        ({"is_focal_weak": 1.0, "is_poor_fit": 1.0}, "untested labels: none"),
        ({"depth_size_ratio": 0.22}, "unit: an arbitrary unit, because the depth network's meters gave people"),
    ],
)
def test_explanation_says_what_is_excluded_or_untested(scores: dict[str, float], line: str, tmp_path) -> None:
    assert f"\n{line}" in curated(tmp_path, **scores)


def test_explanation_lists_scores_without_a_threshold_only_on_request(tmp_path) -> None:
    assert "motion2" not in curated(tmp_path, motion2=1.0)
    assert "motion2" in worldreel("curate", tmp_path, "--explain=clip", "--verbose")


@pytest.mark.parametrize(
    ("scores", "is_lost"),
    [
        ({"size_error": 0.9}, True),
        ({"sf_reproj_px": 9.0}, True),
        ({"size_error#1": 0.9}, False),
        ({"is_poor_fit": 1.0}, False),
        ({"size_error": 0.9, "transition_share": 1.0}, False),
        ({"size_error": 0.9, "rigid_flow_px": 9.0, "rigid_flow_px@0": 9.0, "rigid_flow_px@1": 0.1}, True),
    ],
)
def test_list_of_clips_says_if_the_motion_of_all_objects_is_excluded(scores, is_lost, tmp_path, monkeypatch, capsys):
    curated(tmp_path, **scores)
    piped = worldreel("clips", tmp_path)
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    search.show(str(tmp_path))

    assert len(piped.splitlines()) == 1
    assert len(list(search.list_clips(str(tmp_path), reason="Excluded: scene flow"))) == is_lost
    for text in (piped, capsys.readouterr().out):
        assert ("Excluded: scene flow of all objects" in text) == is_lost


@pytest.mark.parametrize("is_curated", [False, True])
def test_clips_are_listed_in_the_order_of_their_frames(is_curated, tmp_path):
    rows = [row(f"clip{n}", source="a.mp4", first_frame=49 * n, last_frame=49 * n + 48) for n in range(6)]
    write(tmp_path, [*rows, row("broken", status="failed", first_frame=None, last_frame=None)])
    if is_curated:
        select.curate(str(tmp_path), CurateRecipe())

    *lines, broken = worldreel("clips", tmp_path).splitlines()

    assert [line.split()[0] for line in lines] == [f"clip{n}" for n in range(6)]
    assert lines[1].endswith("  frames 49 to 97")
    assert broken.startswith("broken")
    assert "frames" not in broken


def test_list_of_clips_shows_the_flag_and_the_quality_score(tmp_path, monkeypatch, capsys):
    rows = [row("good", annotators=LABELS), row("drifting", annotators=LABELS, score_scale_drift=0.025)]
    out = write(tmp_path, [*rows, row("skipped", status="screened", work_key=None)])
    select.curate(out, ALL)
    clips = {clip["clip_id"]: clip for clip in map(json.loads, worldreel("clips", out, "--json").splitlines())}
    good, drifting = (f"quality {clips[name]['quality']:.2f}" for name in ("good", "drifting"))
    assert good != drifting

    piped = {line.split()[0]: re.split("  +", line) for line in worldreel("clips", out).splitlines()}
    assert good in piped["good"]
    assert f"flagged, {drifting}" in piped["drifting"]
    assert "quality" not in " ".join(piped["skipped"][3:])

    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    search.show(out)
    assert f"drifting  kept, flagged  {drifting}  " in capsys.readouterr().out


def test_list_of_clips_as_json_keeps_its_keys(tmp_path):
    out = write(tmp_path, [row("clip", first_frame=0, last_frame=48)])
    assert list(json.loads(worldreel("clips", out, "--json"))) == ["verdict", "clip_id", "source", "reasons"]
    select.curate(out, ALL)
    keys = ["verdict", "clip_id", "source", "outcome", "reasons", *USABILITY.names]
    assert list(json.loads(worldreel("clips", out, "--json"))) == keys


@pytest.mark.parametrize("status", ["screened", "failed"])
@pytest.mark.parametrize("is_curated", [False, True])
def test_list_of_clips_reads_no_index_that_it_does_not_need(is_curated, status, tmp_path, monkeypatch):
    frames = {"first_frame": 3, "last_frame": 9} if status == "screened" else {"first_frame": None, "last_frame": None}
    out = write(tmp_path, *([row(f"clip{n}")] for n in range(3)), [row("last", status=status, reason="odd", **frames)])
    if is_curated:
        select.curate(out, ALL)
    read_names = []
    read_rows = reading._read_rows
    monkeypatch.setattr(reading, "_read_rows", lambda name, *more: read_names.append(name) or read_rows(name, *more))

    (line,) = worldreel("clips", out, "--reason=odd").splitlines()

    assert line.endswith("frames 3 to 9") == (status == "screened")
    assert len(read_names) == (1 if is_curated else 4)


@pytest.mark.parametrize(("num_good", "num_poor", "advice"), [(3, 2, "0.3"), (4, 1, None), (0, 2, None), (2, 0, None)])
def test_summary_gives_the_spread_of_quality_and_advises_a_lowest_one(num_good, num_poor, advice, tmp_path):
    good = [row(f"good{n}", annotators=LABELS) for n in range(num_good)]
    poor = [row(f"poor{n}", annotators=LABELS, score_size_error=0.9) for n in range(num_poor)]
    out = write(tmp_path, [*good, *poor, row("wrong", annotators=LABELS, score_is_poor_fit=1.0)])

    printed = "\n".join(terminal_summary.result_lines(select.curate(out, ALL), out))

    scores = [clip["quality"] for clip in search.list_clips(out) if clip["verdict"] == "kept"]
    assert f"lowest {min(scores):.2f}, median {statistics.median(scores):.2f}, highest {max(scores):.2f}." in printed
    assert re.findall(r"min_quality=([\d.]+)", printed) == ([advice] if advice else [])
    if advice:
        select.curate(out, curate_recipe(ALL, [f"min_quality={advice}"]))
        assert {clip["clip_id"] for clip in search.list_clips(out, kept=True)} == {clip["clip_id"] for clip in good}


def test_a_long_list_of_clips_is_complete(tmp_path):
    write(tmp_path, [row(f"clip{n}") for n in range(1003)])
    assert len(set(worldreel("clips", tmp_path).splitlines())) == 1003


def test_the_summary_counts_the_clips_that_annotate_left_out(tmp_path, capsys):
    out = write(tmp_path, [row("a"), row("b", status="screened")])
    terminal_summary.show(select.curate(out, CurateRecipe()), out)
    assert "skipped or failed to label 1 other clip" in capsys.readouterr().out


def test_curate_advises_once_on_the_commonest_reason(tmp_path):
    scores = {"score_ground_cue": -0.9, "score_uncalibrated_travel": 1.0}
    ceiling = row("ceiling", annotators=LABELS, score_ground_cue=-0.9)
    out = write(tmp_path, [row("good", annotators=LABELS), row("both", annotators=LABELS, **scores), ceiling])

    def advise(*options: str) -> list[str]:
        printed = terminal_output("curate", out, "--set=report.previews=0", *options)
        return re.findall("checks.ground=null`|horizontal_fov_deg", printed)

    assert advise() == ["checks.ground=null`"]
    write(tmp_path, [row("new", annotators=LABELS)], names="y")
    assert not advise()
    assert len(advise("--verbose", "--dry-run")) == 2


def test_curate_advises_on_the_reason_that_remains_although_no_verdict_changes(tmp_path):
    both = row("both", annotators=LABELS, score_ground_cue=-0.9, score_uncalibrated_travel=1.0)
    flat = row("flat", annotators=LABELS, score_ground_cue=-0.9, score_travel_relief=0.0)
    out = write(tmp_path, [row("good", annotators=LABELS), both, flat])

    assert "ceiling" in terminal_output("curate", out, "--set=report.previews=0")
    assert "horizontal_fov_deg" in terminal_output("curate", out, "--set=checks.ground=null")


def test_an_exclusion_in_many_clips_is_advised_on_before_a_failure_of_one(tmp_path):
    skipping = [row(f"skipping{n}", annotators=LABELS, score_unseen_share=0.9) for n in range(3)]
    out = write(tmp_path, [*skipping, row("ceiling", annotators=LABELS, score_ground_cue=-0.9)])

    (note,) = terminal_summary.notes(select.curate(out, ALL))

    assert "depth.every=1" in note
