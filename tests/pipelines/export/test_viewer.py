"""A clip as a page that opens from disk: its world is drawn, moves with the slider, and nothing is fetched."""

import base64
import json
import re
import shutil
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import cv2
import numpy as np
import pytest
from typer.testing import CliRunner

from curate import measure, select
from curate.config import CurateRecipe
from curate.verdicts import explain
from pipelines import cli
from pipelines.curate import run as curation
from pipelines.curate import search
from pipelines.export import viewer
from shared import shards
from shared.clip import AnnotatedClip
from shared.errors import InputError
from tests.support import scene, shot
from tests.support.browser import CHROMIUM, Browser
from tests.support.command import worldreel


@pytest.fixture(scope="module")
def truth() -> AnnotatedClip:
    return scene.tiny("lateral")


@pytest.fixture(scope="module")
def run(truth: AnnotatedClip, tmp_path_factory: pytest.TempPathFactory) -> str:
    """Two clips; the second has a caption with a script in it, and no depth."""
    folder = str(tmp_path_factory.mktemp("run"))
    blind = replace(truth, id="blind", caption="<script>document.title = 'gotcha'</script>", depth=None, motion=None)
    items = [(clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip)) for clip in (truth, blind)]
    shards.write_shard(f"{folder}/shards", "a-000000", items)
    return folder


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    if CHROMIUM is None:
        pytest.skip("no Chromium on PATH")
    with Browser(tmp_path_factory.mktemp("profile"), width=900, height=600) as opened:
        yield opened


PIXELS = """new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(() => {
  stages[0].draw(true);
  const gl = stages[0].gl, bytes = new Uint8Array(4 * gl.drawingBufferWidth * gl.drawingBufferHeight);
  gl.readPixels(0, 0, gl.drawingBufferWidth, gl.drawingBufferHeight, gl.RGBA, gl.UNSIGNED_BYTE, bytes);
  const bright = [];
  bytes.forEach((value, i) => { if (i % 4 === 0 && value > 60) bright.push(i); });
  done([bright.length / bytes.length * 4, bright.reduce((a, b) => (31 * a + b) % 1000003, 7)]);
})))"""


def test_the_world_is_drawn_and_moves_with_the_slider(
    run: str, truth: AnnotatedClip, browser: Browser, tmp_path: Path
) -> None:
    page = viewer.look(run, truth.id, str(tmp_path))
    browser.open(f"{page.as_uri()}#0")
    share, first = browser.run(PIXELS)
    assert share > 0.1
    browser.run("$('time').value = 8; $('time').oninput()")
    assert browser.run("$('at').value") == "9 / 9"
    assert browser.run(PIXELS)[1] != first
    browser.wait("Math.floor(stages[0].video.currentTime * CLIPS[0].fps) === 8 && !stages[0].video.seeking")
    browser.key("ArrowLeft")
    assert browser.run("$('at').value") == "8 / 9"
    assert not [uri for uri in browser.requests if not uri.startswith(("file://", "blob:"))]
    assert [uri for uri in browser.requests if uri.startswith("file://")] == [f"{page.as_uri()}#0".partition("#")[0]]
    assert browser.errors == []


def test_the_camera_sees_its_own_frame(truth: AnnotatedClip, browser: Browser, tmp_path: Path) -> None:
    """With a sky, which has no depth, in the upper rows."""
    sky = np.zeros(truth.shape, bool)
    sky[:, :10] = True
    depth = replace(truth.depth, z=np.where(sky, 0, truth.depth.z), valid=~sky)
    clip = truth.with_(depth=depth, motion=replace(truth.motion, sky=sky & ~truth.motion.dynamic))
    browser.open(f"{viewer.show(clip, str(tmp_path)).as_uri()}#4")
    address = browser.run("""
        Object.assign(view, { ride: 1, riding: true }); hidden.add('flow').add('paths');
        stages[0].draw(true); stages[0].canvas.toDataURL()""")
    drawn = cv2.imdecode(np.frombuffer(base64.b64decode(address.partition(",")[2]), np.uint8), cv2.IMREAD_COLOR_RGB)
    border = (drawn.shape[1] - drawn.shape[0] * 64 // 48) // 2
    frame = cv2.resize(drawn[:, border:-border], (64, 48), interpolation=cv2.INTER_AREA)
    error = np.abs(frame.astype(int) - clip.rgb[4]).mean(-1)[1:-1, 1:-1]
    assert error[:7].mean() < 6, "the sky"
    assert error[11:].mean() < 8, "interpolating the noisy texture costs 6; the next frame differs by 12"
    assert browser.errors == []


def test_an_instance_can_be_hidden_isolated_and_frozen(
    run: str, truth: AnnotatedClip, browser: Browser, tmp_path: Path
) -> None:
    browser.open(f"{viewer.look(run, truth.id, str(tmp_path)).as_uri()}#4")

    def click(action: str) -> list[float]:
        browser.run(f"document.querySelector('#instances [data-action={action}]').click()")
        return browser.run(PIXELS)

    whole = browser.run(PIXELS)
    hidden = click("hide")
    assert hidden[1] != whole[1]
    assert click("hide") == whole, "a second click shows it again"
    assert 0 < click("isolate")[0] < 0.3 * whole[0]
    alone = click("freeze")
    browser.run("$('time').value = 8; $('time').oninput()")
    browser.run("hidden.add('camera')")
    stopped = browser.run(PIXELS)
    browser.run("$('time').value = 4; $('time').oninput()")
    assert browser.run(PIXELS) == stopped, "the instance stays where it was"
    assert alone[0] > 0
    assert browser.errors == []


def test_a_clip_without_depth_says_so_and_what_others_wrote_is_text(run: str, browser: Browser, tmp_path: Path) -> None:
    browser.open(viewer.look(run, "blind", str(tmp_path)).as_uri())
    assert "no pixel with depth" in browser.run("document.querySelector('.space').textContent")
    assert browser.run("document.title") != "gotcha"
    assert "gotcha" in browser.run("document.body.textContent")
    browser.wait("stages[0].video.readyState >= 2")
    assert browser.errors == []


def test_a_generated_clip_stands_beside_the_true_one(truth: AnnotatedClip, browser: Browser, tmp_path: Path) -> None:
    browser.open(f"{viewer.show(truth, str(tmp_path), truth=truth).as_uri()}#3")
    assert browser.run("[stages.length, stages.every((stage) => stage.frame === 3)]") == [2, True]
    assert browser.errors == []


def test_another_run_s_clip_stands_beside(run: str, truth: AnnotatedClip, browser: Browser, tmp_path: Path) -> None:
    """As a person asks for it: two runs that annotated the same clip."""
    shutil.copytree(run, tmp_path / "truth")
    arguments = ["look", run, truth.id, "--beside", str(tmp_path / "truth"), "--to", str(tmp_path / "page")]
    assert CliRunner().invoke(cli.app, arguments).exit_code == 0
    browser.open(f"{(tmp_path / 'page' / 'index.html').as_uri()}#3")
    assert browser.run("[...document.querySelectorAll('.stage > b')].map((name) => name.textContent)") == [
        Path(run).name,
        "truth",
    ]


def test_the_gallery_saves_reviews(run: str, browser: Browser, tmp_path: Path) -> None:
    """Keys mark clips and move on; the file they are saved in is what `curate --reviews` obeys."""
    curation.curate(run, CurateRecipe())
    browser.open((Path(run) / "report" / "index.html").as_uri())
    order = browser.run("articles.map((article) => article.dataset.id)")
    for key in ("ArrowRight", "k", "d"):
        browser.key(key)
    browser.run("$('save').click()")
    saved = browser.profile / "reviews.json"
    browser.wait("true", until=saved.exists)
    assert json.loads(saved.read_text()) == {order[0]: "keep", order[1]: "wrong depth"}
    browser.open((Path(run) / "report" / "index.html").as_uri())
    assert browser.run("Object.keys(reviews).length") == 2  # they outlive the page
    browser.run("filters[0].value = 'Dropped'; filter()")
    assert browser.run("articles.some((article) => !article.hidden && article.dataset.verdict !== 'Dropped')") is False
    assert browser.errors == []
    summary = curation.curate(run, CurateRecipe(reviews=str(saved)))
    assert summary is not None
    assert summary.failed_by["review"] == 1
    assert [clip["clip_id"] for clip in search.list_clips(run, kept=True)] == [order[0]]


def test_ply_points_lie_in_the_world(truth: AnnotatedClip) -> None:
    head, _, body = viewer.as_ply(truth).partition(b"end_header\n")
    count = int(re.search(rb"element vertex (\d+)", head).group(1))
    rows = np.frombuffer(body, [("p", "<f4", 3), ("color", "u1", 3)])
    assert len(rows) == count
    static = ~truth.motion.dynamic
    static[0] = True
    expected = truth.pointmap()[truth.depth.valid & static]
    np.testing.assert_allclose(rows["p"].min(0), expected.min(0), atol=1e-5)
    np.testing.assert_allclose(rows["p"].max(0), expected.max(0), atol=1e-5)


def test_only_files_that_look_wrote_are_replaced(run: str, truth: AnnotatedClip, tmp_path: Path) -> None:
    page, points = tmp_path / "index.html", tmp_path / "points.ply"
    for mine in (page, points):
        mine.write_text("mine")
        with pytest.raises(InputError, match=f"{mine.name}: .*move it away"):
            viewer.look(run, "blind", str(tmp_path), ply=str(points))
        assert [(path, path.read_text()) for path in tmp_path.iterdir()] == [(mine, "mine")]
        mine.unlink()
    before = viewer.look(run, "blind", str(tmp_path)).read_bytes()
    shutil.rmtree(tmp_path / ".worldreel")  # as an earlier release left it
    points.write_bytes(viewer.as_ply(truth))
    assert viewer.look(run, truth.id, str(tmp_path), ply=str(points)).read_bytes() != before


def test_a_wrong_id_names_the_nearest(run: str, tmp_path: Path) -> None:
    with pytest.raises(InputError, match="no clip blond; the nearest is blind"):
        viewer.look(run, "blond", str(tmp_path))


def test_clips_are_listed_before_and_after_curation(
    run: str, truth: AnnotatedClip, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    shutil.copytree(Path(run) / "shards", tmp_path / "shards")
    out = str(tmp_path)
    assert {clip["clip_id"]: clip["verdict"] for clip in search.list_clips(out)} == {
        truth.id: "annotated",
        "blind": "annotated",
    }
    with pytest.raises(InputError, match="has no selection"):
        list(search.list_clips(out, kept=True))
    select.curate(out, CurateRecipe(min_frames=99))
    capsys.readouterr()
    search.show(out, reason="min_frames", as_json=True)
    assert {json.loads(line)["clip_id"] for line in capsys.readouterr().out.splitlines()} == {truth.id, "blind"}
    assert list(search.list_clips(out, kept=True)) == list(search.list_clips(out, reason="blurred")) == []


def test_reasons_are_listed_and_found_in_words(truth: AnnotatedClip, tmp_path: Path) -> None:
    clip = replace(truth, cameras=replace(truth.cameras, degenerate="depth_ambiguous"))
    out = shot.store([clip], tmp_path / "out")
    select.curate(str(out), CurateRecipe())
    words = f"{explain.complaint('degenerate')} (depth ambiguous)"
    assert words in worldreel("clips", out, "--reason", "is_depth_ambiguous")
    assert words in worldreel("clips", out, "--reason", "depth ambiguous")


def test_rerun_is_asked_for_by_name(truth: AnnotatedClip, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setitem(sys.modules, "rerun", None)
    with pytest.raises(InputError, match=r"pip install 'worldreel\[rerun\]'"):
        viewer.write_rerun(truth, str(tmp_path / "clip.rrd"))


def test_without_an_id_the_least_doubtful_clip_is_shown(truth: AnnotatedClip, tmp_path: Path) -> None:
    folder, ids = str(tmp_path), ("one", "two")
    assert truth.cameras is not None
    doubtful = replace(truth.cameras, degenerate="focal_weak")
    for at in ids:  # whichever comes first in the selection
        items = [replace(truth, id=name, cameras=doubtful if name == at else truth.cameras) for name in ids]
        judged = [clip.with_(scores=measure.scores(clip)) for clip in items]
        rows = [(clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip)) for clip in judged]
        shards.write_shard(f"{folder}/{at}/shards", "a-000000", rows)
        assert select.curate(f"{folder}/{at}", CurateRecipe()).kept == 2
        assert viewer.find_clip(f"{folder}/{at}", None)[1].id != at
