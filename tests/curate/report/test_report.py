"""The page, and one clip's explanation."""

import os
import re
import shutil
from collections import Counter
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from tests.support import scene, shot
from worldreel.curate import measure
from worldreel.curate.check import Thresholds
from worldreel.curate.config import CurateRecipe
from worldreel.curate.report import histograms
from worldreel.curate.report.summary import Summary
from worldreel.curate.select import curate as select
from worldreel.curate.verdicts.explain import explain
from worldreel.pipelines.curate import run as curation
from worldreel.shared import shards
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.config import load
from worldreel.shared.errors import InputError

curate_recipe = partial(load, CurateRecipe)
ALL = CurateRecipe()


def with_drifting_scale(clip: AnnotatedClip) -> AnnotatedClip:
    ramp = np.linspace(1, 1.7, clip.shape[0], dtype=np.float32)[:, None, None]
    return clip.with_(depth=replace(clip.depth, z=clip.depth.z * ramp))


@pytest.fixture(scope="module")
def out(tmp_path_factory: pytest.TempPathFactory) -> str:
    """Two shards: three true clips, one whose depth doubles, and one that failed."""
    folder = tmp_path_factory.mktemp("run")
    clips = [scene.tiny(kind, frames=13) for kind in ("orbit", "dolly", "follow")]
    clips.append(replace(with_drifting_scale(scene.tiny("handheld", frames=13)), id="drifting"))
    items = []
    for clip in clips:
        clip = clip.with_(scores=measure.scores(clip))
        items.append((clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip, dataset="scene")))
    failed = {
        "clip_id": "broken",
        "status": "failed",
        "reason": "<b>no</b> video",
        "source": "x",
        "dataset": "scene",
        "num_frames": 0,
        "fps": 8.0,
    }
    shards.write_shard(str(folder / "shards"), "a-000000", items[:2])
    shards.write_shard(str(folder / "shards"), "a-000001", [*items[2:], ("broken", {}, failed)])
    return str(folder)


@pytest.mark.slow
def test_html_report_is_self_contained_and_lists_each_clip_once_with_its_reasons(
    out: str, capsys: pytest.CaptureFixture[str]
) -> None:
    summary = curation.curate(out, ALL)

    report = Path(out) / "report"
    page = (report / "index.html").read_text()
    assert "Kept 3 of 4 clips" in capsys.readouterr().out
    assert summary.kept == 3
    assert not re.findall(r'(?:src|href)="(?!clips/|#)', page)  # nothing is fetched
    assert len(set(re.findall(r'data-id="([^"]*)"', page))) == page.count("data-id=") == 5

    pages = re.findall(r'href="(clips/[^"]*)"', page)
    assert len(pages) == 4
    assert all((report / name).exists() for name in pages)
    assert "The scale of depth drifts against the camera" in page
    assert page.count("<svg") > 10
    assert "<b>no</b>" not in page  # what others wrote is text
    assert page.count('class="marks"') == 4, "a clip without labels has nothing to review"


@pytest.mark.slow
def test_a_card_promises_no_3d_view_without_depth_and_lets_any_review_be_taken_back(tmp_path: Path) -> None:
    out = str(shot.store([replace(scene.tiny(frames=5), depth=None, motion=None)], tmp_path))
    failed = {"status": "failed", "reason": "no video", "source": "x", "dataset": "scene", "num_frames": 0, "fps": 8.0}
    shards.write_shard(str(tmp_path / "shards"), "failed", [("broken", {}, failed)])
    curation.curate(out, curate_recipe(ALL, ["duplicates=null"]), marks={"broken": "drop"})

    page = (tmp_path / "report" / "index.html").read_text()
    assert re.findall(r'<a class="open"[^>]*>([^<]*)', page) == ["Play the videos"]
    assert 'data-clip="broken"' in page


@pytest.mark.slow
def test_report_tells_namesakes_apart_and_counts_the_reviews_that_it_does_not_list(tmp_path: Path) -> None:
    sources = ("/day1/clip.mp4", "/day2/clip.mp4", "/day2/other.mp4")
    clips = [replace(scene.tiny(frames=5), id=f"clip{number}", source=source) for number, source in enumerate(sources)]
    out = str(shot.store(clips, tmp_path))

    def page_with(num_clips: int) -> str:
        recipe = curate_recipe(ALL, ["duplicates=null", "report.previews=0", f"report.clips={num_clips}"])
        curation.curate(out, recipe, marks={clip.id: "keep" for clip in clips})
        return (tmp_path / "report" / "index.html").read_text()

    page = page_with(3)
    for element in ("span", "option", "td"):
        names = set(re.findall(rf"<{element} [^>]*>([^<]*\.mp4)<", page))
        assert len(names) == 3, element
        assert "other.mp4" in names
    assert "day1" not in page
    assert "The list leaves out" not in page
    assert "The list leaves out 2 reviewed clips" in page_with(1)


@pytest.mark.slow
def test_report_describes_camera_motion_without_the_words_truck_and_dolly(out: str) -> None:
    curation.curate(out, ALL)
    pages = [path.read_text() for path in (Path(out) / "report").rglob("*.html")]
    assert any(re.search(r"<span>camera: [^<]*moves forward", page) for page in pages)
    assert not any(re.search(r"truck (left|right)|dolly (in|out)", page) for page in pages)


@pytest.mark.slow
def test_report_reuses_clip_previews_and_deletes_those_no_longer_shown(
    out: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    curation.curate(out, ALL)
    before = sorted((Path(out) / "report" / "clips").iterdir())
    (page,) = Path(out).glob("report/clips/drifting-*.html")
    assert "The scale of depth drifts" in page.read_text()
    for reader in ("read_clip", "read_members"):
        monkeypatch.setattr(shards, reader, lambda *_: pytest.fail("a shard was read again"))

    curation.curate(out, curate_recipe(ALL, ["checks.scale_drift=null"]))
    assert sorted((Path(out) / "report" / "clips").iterdir()) == before
    assert "The scale of depth drifts" not in page.read_text()

    curation.curate(out, curate_recipe(ALL, ["report.previews=1", "report.clips=2"]))
    suffixes = Counter(path.suffix for path in (Path(out) / "report" / "clips").iterdir())
    assert suffixes == {".jpg": 2, ".html": 1, ".js": 1}


@pytest.mark.slow
def test_report_without_clips_reads_no_shard(out: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise AssertionError("a shard was read")

    monkeypatch.setattr(shards, "read_clip", refuse)
    monkeypatch.setattr(shards, "read_members", refuse)
    curation.curate(out, curate_recipe(ALL, ["report.clips=0"]))
    assert not Path(out, "report", "clips").exists()


@pytest.mark.slow
def test_report_shows_an_error_instead_of_the_preview_of_a_corrupt_clip(
    out: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """One flipped byte of one clip, and a tar that has lost all its clips."""
    shutil.copytree(Path(out, "shards"), tmp_path / "shards")
    whole, *_ = shards.read_index(f"{tmp_path}/shards/a-000000.tar").to_pylist()
    (flow,) = (part for part in whole["parts"] if part["name"].startswith("flow.forward"))
    with open(tmp_path / "shards" / "a-000000.tar", "r+b") as tar:
        tar.seek(flow["offset"] + flow["size"] // 2)
        byte = tar.read(1)[0]
        tar.seek(-1, os.SEEK_CUR)
        tar.write(bytes([byte ^ 255]))
    (tmp_path / "shards" / "a-000001.tar").write_bytes(b"")

    assert curation.curate(str(tmp_path), ALL).kept == 3
    assert "lacks pictures of 3 clips that could not be read" in capsys.readouterr().err
    page = Path(tmp_path, "report", "index.html").read_text()
    assert page.count('class="strip"') == 2  # a strip needs no optical flow
    assert page.count('class="open"') == 1
    assert re.search(rf"cannot be read: [^<]*a-000000.tar: clip {whole['clip_id']}: flow.forward.\w+ is corrupt", page)
    assert len(re.findall(r"a-000001.tar: clip [^<]* is truncated: 0 of", page)) == 2


@pytest.mark.slow
def test_report_histogram_predicts_the_share_of_clips_kept_at_other_thresholds(out: str) -> None:
    recipe = curate_recipe(ALL, ["checks.scale_drift.scale_drift.fail_above=0.1"])
    summary = select(out, recipe, dry_run=True)
    with_all_checks = {h.score: h for h in histograms.histograms(summary.sample, recipe)}

    drift_only = curate_recipe(
        recipe, [f"checks.{name}=null" for name in type(ALL.checks).model_fields if name != "scale_drift"]
    )
    drift = {h.score: h for h in histograms.histograms(select(out, drift_only, dry_run=True).sample, drift_only)}[
        "scale_drift"
    ]

    shares = dict(drift.moves)["above 0.1"]
    assert [bound for bound, _ in shares] == pytest.approx([0.05, 0.075, 0.1, 0.15, 0.2])
    assert shares[2][1] == 0.75
    assert shares[-1][1] == 1.0  # its drift is 0.17
    assert dict(with_all_checks["scale_drift"].moves)["above 0.1"][-1][1] == 0.75  # other gates reject it still


def test_histogram_stacks_the_outcomes_between_round_ticks() -> None:
    svg = histograms._draw_histogram(np.array([0, 0, 0, 0, 2.5, 2.5, 4, 4]), Thresholds(flag_above=2, fail_above=3))

    assert re.findall(r">([^<]+)</text>", svg) == ["0", "1", "2", "3", "4"]
    filled = {}
    for outline, color in re.findall(r'<path d="([^"]+)" fill="([^"]+)"', svg):
        tops = np.array(re.findall(r"V([\d.]+)H", outline), float)
        filled[color] = np.flatnonzero(tops < tops.max()).tolist()
    expected = {"fail": [0, 26, 41], "flag": [0, 26], "pass": [0]}
    assert list(filled.items()) == [(histograms.COLORS[outcome], bins) for outcome, bins in expected.items()]


@pytest.mark.slow
def test_explain_prints_the_outcome_of_every_check_for_one_clip(out: str, capsys: pytest.CaptureFixture[str]) -> None:
    select(out, ALL)

    curation.curate(out, ALL, explain="drifting")

    text = capsys.readouterr().out
    assert "scale_drift: fail" in text
    assert "flow_cycle: pass" in text
    assert "    The standard deviation of the depth's log scale" in text
    assert "not measured" not in text
    assert "image: not measured" in explain(out, "drifting", ALL, verbose=True)
    assert "verdict: partly usable" in text

    # Per-source thresholds apply too.
    loose = curate_recipe(
        {"per_source": [{"dataset": "scene", "set": {"scale_drift.scale_drift.fail_above": 9.0}}]}, []
    )
    assert "scale_drift: flag" in explain(out, "drifting", loose)

    assert "failed: <b>no</b> video" in explain(out, "broken", ALL)
    with pytest.raises(InputError, match="holds no clip brokem; the nearest is broken "):
        explain(out, "brokem", ALL)


@pytest.mark.slow
def test_curate_fails_but_still_writes_the_report_if_no_clip_is_kept(out: str) -> None:
    with pytest.raises(InputError, match=r"no clip is kept. Open .*index\.html to see why"):
        curation.curate(out, curate_recipe(ALL, ["min_frames=1000", "report.previews=0"]))
    assert "min_frames" in Path(out, "report", "index.html").read_text()
    assert curation.curate(out, curate_recipe(ALL, ["min_frames=1000"]), dry_run=True).kept == 0


@pytest.mark.parametrize(("hours", "text"), [(1.25, "1.25"), (999.75, "1,000"), (12345, "12,345")])
def test_kept_duration_has_no_exponent(hours: float, text: str) -> None:
    summary = Summary(kept_frames=Counter({8.0: round(hours * 3600 * 8)}))
    assert summary.kept_duration == (text, "hours")
