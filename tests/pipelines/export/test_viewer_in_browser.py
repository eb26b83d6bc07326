"""A clip as a page that opens from disk: its world is drawn, moves with the slider, and nothing is fetched."""

import base64
import json
import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import cv2
import numpy as np
import pytest
from typer.testing import CliRunner

from tests.support import command, marking, scene, shot
from tests.support.browser import CHROMIUM, Browser
from worldreel.curate.config import CurateRecipe
from worldreel.curate.report.panels import WeightedClip
from worldreel.curate.verdicts import reviews
from worldreel.pipelines import cli
from worldreel.pipelines.common import viewer
from worldreel.pipelines.export import look
from worldreel.shared import shards
from worldreel.shared.clip import AnnotatedClip, Motion
from worldreel.shared.labels.weights import LabelWeights

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def truth() -> AnnotatedClip:
    return scene.tiny("lateral")


@pytest.fixture(scope="module")
def run(truth: AnnotatedClip, tmp_path_factory: pytest.TempPathFactory) -> str:
    return shot.store_with_blind_copy(truth, tmp_path_factory.mktemp("run"))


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


def draw_through_the_camera(browser: Browser) -> np.ndarray:
    return draw(
        browser, "Object.assign(view, { ride: 1, riding: true }); hidden.add('flow').add('paths').add('few_tracks')"
    )


def draw(browser: Browser, script: str = "") -> np.ndarray:
    """Runs the script, and returns the pixels of the 3-D view."""
    address = browser.run(f"{script}; stages[0].draw(true); stages[0].canvas.toDataURL()")
    return cv2.imdecode(np.frombuffer(base64.b64decode(address.partition(",")[2]), np.uint8), cv2.IMREAD_COLOR_RGB)


def test_viewer_draws_the_scene_and_follows_the_time_slider_without_network_requests(
    run: str, truth: AnnotatedClip, browser: Browser, tmp_path: Path
) -> None:
    page = look.look(run, truth.id, str(tmp_path))
    browser.open(f"{page.as_uri()}#0")
    switched_off = browser.run("[...$('layers').querySelectorAll('[aria-pressed=false]')].map((b) => b.textContent)")
    assert switched_off == ["More tracks", "Scene flow", "Through the camera"]

    browser.run("hidden.add('haze')")  # so that only the scene is bright
    bright_share, first_checksum = browser.run(PIXELS)
    assert bright_share > 0.1

    browser.run("$('time').value = 8; $('time').oninput()")
    assert browser.run("$('at').value") == "9 / 9"
    assert browser.run(PIXELS)[1] != first_checksum
    browser.wait("Math.floor(stages[0].video.currentTime * CLIPS[0].fps) === 8 && !stages[0].video.seeking")
    browser.key("ArrowLeft")
    assert browser.run("$('at').value") == "8 / 9"

    assert not [uri for uri in browser.requests if not uri.startswith(("file://", "blob:"))]
    assert [uri for uri in browser.requests if uri.startswith("file://")] == [f"{page.as_uri()}#0".partition("#")[0]]
    assert browser.errors == []


def test_viewer_rendering_from_the_clips_camera_reproduces_the_video_frame(
    truth: AnnotatedClip, browser: Browser, tmp_path: Path
) -> None:
    """The upper rows are sky, which must be drawn although it has no depth."""
    sky = np.zeros(truth.shape, bool)
    sky[:, :10] = True
    depth = replace(truth.depth, z=np.where(sky, 0, truth.depth.z), valid=~sky)
    clip = truth.with_(depth=depth, motion=replace(truth.motion, sky=sky & ~truth.motion.dynamic))

    browser.open(f"{viewer.show(clip, str(tmp_path)).as_uri()}#4")
    drawn = draw_through_the_camera(browser)

    border = (drawn.shape[0] - drawn.shape[1] * 48 // 64) // 2
    frame = cv2.resize(drawn[border:-border], (64, 48), interpolation=cv2.INTER_AREA)
    error = np.abs(frame.astype(int) - clip.rgb[4]).mean(-1)[1:-1, 1:-1]
    assert error[:7].mean() < 6, "the sky"
    assert error[11:].mean() < 8, "interpolating the noisy texture costs 6; the next frame differs by 12"
    assert browser.errors == []


def test_camera_never_covers_a_moving_object(truth: AnnotatedClip, browser: Browser, tmp_path: Path) -> None:
    """The upper half of the frames moves, and the view looks at it from just behind the camera."""
    dynamic = np.zeros(truth.shape, bool)
    dynamic[:, :24] = True
    wall = replace(truth.depth, z=np.full(truth.shape, 3, np.float32), valid=np.ones(truth.shape, bool))
    clip = truth.with_(depth=wall, motion=Motion.of_masks(dynamic, "test"))
    browser.open(f"{viewer.show(clip, str(tmp_path)).as_uri()}#4")
    browser.run("Object.assign(view, { yaw: 0, pitch: 0 }); hidden.add('haze').add('paths')")

    whole = draw(browser)
    without_camera = draw(browser, "hidden.add('camera')")
    is_object = (without_camera != draw(browser, "hidden.add('dynamic')")).any(-1)

    is_camera = (whole != without_camera).any(-1)
    assert is_camera.any()
    assert not (is_camera & is_object).any()


@pytest.mark.parametrize("is_portrait", [False, True])
def test_panels_are_as_tall_as_the_3d_view_and_one_enlarges_without_distortion(
    browser: Browser, tmp_path: Path, is_portrait: bool
) -> None:
    height, width = (64, 48) if is_portrait else (48, 64)
    clip = scene.clip("lateral", frames=5, height=height, width=width, focal=60.0)
    browser.open(f"{viewer.show(clip, str(tmp_path)).as_uri()}#4")

    def box(selector: str) -> dict[str, float]:
        return browser.run(f"document.querySelector('{selector}').getBoundingClientRect().toJSON()")

    panel = box(".labels button")
    assert panel["width"] / panel["height"] == pytest.approx(width / height, rel=0.02)
    assert box(".labels")["height"] == pytest.approx(box("canvas")["height"], abs=1)

    browser.run("document.querySelector('.labels button:last-of-type').click()")
    enlarged = box(".labels")
    assert enlarged["width"] / enlarged["height"] == pytest.approx(width / height, rel=0.02)
    for side in ("right", "bottom"):
        assert box("video")[side] == pytest.approx(enlarged[side], abs=1)

    browser.key("Escape")
    assert box(".labels button") == panel


def test_a_hole_has_the_color_around_it_and_dots_that_no_surface_has(browser: Browser, tmp_path: Path) -> None:
    clip = scene.tiny("static")
    color = (230, 200, 150)
    z = np.full(clip.shape, 3, np.float32)
    z[:, 19:29, 27:37] = 0
    wall = clip.with_(rgb=np.full_like(clip.rgb, color), depth=replace(clip.depth, z=z, valid=z > 0), motion=None)

    browser.open(f"{viewer.show(wall, str(tmp_path)).as_uri()}#4")
    drawn = draw_through_the_camera(browser)

    row, column = np.array(drawn.shape[:2]) // 2
    hole = np.s_[row - 20 : row + 20, column - 20 : column + 20]
    assert np.median(drawn[hole], axis=(0, 1)) == pytest.approx(color, abs=30)
    assert np.ptp(drawn[hole][..., 1]) > 30, "the dots"
    assert (drawn[row - 20 : row + 20, column + 60 : column + 100] == color).all(), "the wall"
    assert "Dotted areas were not seen" in browser.run("document.querySelector('.space').textContent")

    browser.run("[...$('layers').children].find((button) => button.textContent === 'Haze').click()")
    assert draw_through_the_camera(browser)[hole].max() < 60


@pytest.mark.parametrize(("known", "shown"), [("person", "person 1"), ("", "object 1"), ("</script>", "</script> 1")])
def test_viewer_labels_an_instance_with_its_class_name(
    truth: AnnotatedClip, browser: Browser, tmp_path: Path, known: str, shown: str
) -> None:
    clip = truth.with_(motion=replace(truth.motion, classes=[known]))
    browser.open(viewer.show(clip, str(tmp_path)).as_uri())
    assert shown in browser.run("[...$('instances').children].map((group) => group.childNodes[1].textContent)")


def test_viewer_can_hide_isolate_and_freeze_an_instance(
    run: str, truth: AnnotatedClip, browser: Browser, tmp_path: Path
) -> None:
    browser.open(f"{look.look(run, truth.id, str(tmp_path)).as_uri()}#4")

    def click(action: str) -> list[float]:
        browser.run(f"document.querySelector('#instances [data-action={action}]').click()")
        return browser.run(PIXELS)

    browser.run("hidden.add('haze')")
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


def test_viewer_reports_missing_depth_and_escapes_html_in_metadata(run: str, browser: Browser, tmp_path: Path) -> None:
    browser.open(look.look(run, "blind", str(tmp_path)).as_uri())
    assert "no pixel with depth" in browser.run("document.querySelector('.space').textContent")
    assert browser.run("document.title") != "gotcha"
    assert "gotcha" in browser.run("document.body.textContent")
    browser.wait("stages[0].video.readyState >= 2")
    assert browser.errors == []


def test_viewer_shows_a_generated_clip_and_its_ground_truth_at_the_same_frame(
    truth: AnnotatedClip, browser: Browser, tmp_path: Path
) -> None:
    browser.open(f"{viewer.show(truth, str(tmp_path), truth=truth).as_uri()}#3")
    assert browser.run("[stages.length, stages.every((stage) => stage.frame === 3)]") == [2, True]
    assert browser.errors == []


def test_viewer_shows_the_same_clip_of_two_datasets_side_by_side(
    run: str, truth: AnnotatedClip, browser: Browser, tmp_path: Path
) -> None:
    shutil.copytree(run, tmp_path / "truth")
    arguments = ["look", run, truth.id, "--beside", str(tmp_path / "truth"), "--to", str(tmp_path / "page")]
    assert CliRunner().invoke(cli.app, arguments).exit_code == 0

    browser.open(f"{(tmp_path / 'page' / 'index.html').as_uri()}#3")
    assert browser.run("[...document.querySelectorAll('.stage > b')].map((name) => name.textContent)") == [
        Path(run).name,
        "truth",
    ]


def test_viewer_of_a_report_marks_its_clip_and_shows_the_stored_review(
    truth: AnnotatedClip, browser: Browser, tmp_path: Path
) -> None:
    out = shot.store_with_blind_copy(truth, tmp_path / "out")

    def curate_and_open(*options: str) -> Path:
        command.worldreel("curate", out, "--set=duplicates=null", *options)
        (page,) = Path(out).glob("report/clips/blind-*.html")
        browser.open(f"{page.as_uri()}#0")
        return page

    curate_and_open()
    for key in "dc":
        browser.key(key)
    assert not browser.run("view.riding"), "a key has one meaning"
    page = curate_and_open(f"--reviews={marking.save(browser, tmp_path / 'saved.json')}")
    assert reviews.read_stored(out).by_clip == {"blind": ("wrong depth", "wrong camera")}
    assert str(tmp_path) not in page.read_text()

    (tmp_path / "later.json").write_text(json.dumps({"blind": "drop"}))
    curate_and_open(f"--reviews={tmp_path / 'later.json'}")
    assert marking.pressed(browser) == {"blind": {"drop"}}
    assert browser.run("$('reviews').hidden")

    browser.click("[data-mark=keep]")
    browser.key(" ")
    assert marking.pressed(browser) == {"blind": {"keep"}}
    assert not browser.run("video.paused"), "Space plays, also after a click on a button"

    browser.open(f"{look.look(out, 'blind', str(tmp_path / 'look')).as_uri()}#0")
    browser.key("x")
    assert browser.run("document.querySelectorAll('.marks, #reviews').length") == 0, "this page is no part of a dataset"
    assert browser.errors == []


@pytest.mark.parametrize(("width", "height"), [(1280, 800), (1280, 620), (740, 760), (390, 700)])
def test_controls_cover_no_caption_and_fit_a_desktop_window(
    browser: Browser, tmp_path: Path, width: int, height: int
) -> None:
    portrait = scene.clip("lateral", frames=5, height=64, width=48, focal=60.0)
    notes = ["A reason that takes a line."] * 3
    row = shards.index_row(portrait)
    weighted = WeightedClip(portrait, LabelWeights(portrait).depth())
    page = viewer.render_page({"": weighted}, row, None, CurateRecipe(), notes=notes, back="index.html")
    (tmp_path / "page.html").write_text(page)
    browser.size(width, height)
    try:
        browser.open(f"{(tmp_path / 'page.html').as_uri()}#0")
        browser.run(PIXELS)
        labels, bar, layers = (
            browser.run(f"document.querySelector('{selector}').getBoundingClientRect().toJSON()")
            for selector in (".labels", "nav", "#layers")
        )
        assert labels["bottom"] <= bar["top"]
        assert browser.run("document.documentElement.scrollWidth") <= width
        assert layers["bottom"] <= height or width < 700, "only a phone has to scroll"
    finally:
        browser.size(900, 600)


@pytest.mark.parametrize(("width", "height"), [(660, 670), (350, 600)], ids=["tablet", "phone"])
def test_an_embedded_viewer_shows_all_panels_and_controls(
    truth: AnnotatedClip, browser: Browser, tmp_path: Path, width: int, height: int
) -> None:
    page = viewer.show(truth, str(tmp_path))
    browser.size(width, height)
    try:
        browser.open(f"{page.as_uri()}#0")
        browser.run("document.body.classList.add('embedded')")
        browser.run(PIXELS)
        assert browser.box("#layers")["bottom"] <= height
    finally:
        browser.size(900, 600)


def test_space_presses_a_focused_button_and_a_pause_stops_at_the_sliders_frame(
    truth: AnnotatedClip, browser: Browser, tmp_path: Path
) -> None:
    browser.open(f"{viewer.show(truth, str(tmp_path)).as_uri()}#2")
    browser.run("$('ride').focus()")
    browser.key(" ")
    assert browser.run("[view.riding, video.paused]") == [True, True]

    browser.run("$('ride').blur()")
    browser.key(" ")
    assert not browser.run("video.paused")
    # The video is ahead of the slider until the browser reports the new frame.
    frames = browser.run("""
        show(2); video.currentTime = 3.5 / clip.fps; play();
        [video.paused, Number($('time').value), Math.floor(video.currentTime * clip.fps)]
    """)
    assert frames == [True, 2, 2]
