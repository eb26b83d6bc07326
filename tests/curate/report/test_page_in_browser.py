"""A person reviews a report of 200 clips, which is opened from disk."""

import json
import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pytest

from tests.support import scene
from tests.support.browser import CHROMIUM, Browser
from tests.support.command import worldreel
from worldreel.curate import measure
from worldreel.curate.verdicts import reviews
from worldreel.shared import shards
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.shards.selection import read_selection

pytestmark = [pytest.mark.slow, pytest.mark.skipif(CHROMIUM is None, reason="needs Chromium")]

NUM_CLIPS = 200
SCRIPT = "<img src=x onerror=\"document.title='gotcha'\">"
FAULTS = {1: {"scale_drift": 0.025}, 2: {"is_poor_fit": 1.0}, 3: {"transition_share": 1.0}}
"""The scores that make a clip flagged, partly usable or dropped, by the last digit of its number."""
OUTLINED = "article[aria-current]"
PHONE = (390, 800)


def build_clips() -> Iterator[AnnotatedClip]:
    """Yields clips with different footage. Of each ten, one is in portrait format, and one has no depth."""
    landscape, portrait = (
        scene.clip("lateral", frames=9, height=height, width=width, focal=45.0)
        for height, width in ((32, 48), (48, 32))
    )
    kinds = {4: portrait, 5: replace(landscape, depth=None, motion=None), 0: landscape}
    kinds = {digit: clip.with_(scores=measure.scores(clip)) for digit, clip in kinds.items()}
    for number in range(NUM_CLIPS):
        clip = kinds.get(number % 10, kinds[0])
        blocks = np.random.default_rng(6 if number == 7 else number).integers(0, 256, (9, 6, 6, 3), np.uint8)
        yield replace(
            clip,
            id=f"clip{number:03d}",
            rgb=np.stack([cv2.resize(block, clip.shape[:0:-1]) for block in blocks]),
            source=f"/videos/{SCRIPT if number == 0 else number}.mp4",
            caption=SCRIPT,
            frames=np.arange(100, 109),
            scores={**clip.scores, **FAULTS.get(number % 10, {})},
        )


@pytest.fixture(scope="module")
def curated(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The dataset, in which clip006 and clip007 are duplicates. Tests that apply reviews work on a copy."""
    out = tmp_path_factory.mktemp("dataset") / "out"
    items = []
    for clip in build_clips():
        row = shards.index_row(clip) | ({"phash": 5} if clip.id in ("clip006", "clip007") else {})
        items.append((clip.id, shards.encode(clip, shards.Store()), row))
    shards.write_shard(out / "shards", "a-000000", items)
    worldreel("curate", out, "--set=report.previews=2")
    return out


@pytest.fixture(scope="module")
def chromium(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with Browser(tmp_path_factory.mktemp("profile")) as opened:
        yield opened


@pytest.fixture
def browser(chromium: Browser, curated: Path) -> Iterator[Browser]:
    """A new tab with the report, and without marks."""
    chromium.new_tab()
    chromium.errors.clear()
    open_report(chromium, curated)
    yield chromium
    chromium.run("localStorage.clear()")
    chromium.send("Target.closeTarget", targetId=chromium.tab)
    assert chromium.errors == []


def open_report(browser: Browser, out: Path) -> None:
    browser.open((out / "report" / "index.html").as_uri())


def each(browser: Browser, selector: str, value: str) -> list[Any]:
    """Evaluates the JavaScript expression `value` for each element `it` that matches the selector."""
    return browser.run(f"[...document.querySelectorAll({json.dumps(selector)})].map((it) => {value})")


def card(clip_id: str) -> str:
    return f"article[data-id={clip_id}]"


def listed(browser: Browser, condition: str = "") -> list[str]:
    return each(browser, f"article:not([hidden]){condition}", "it.dataset.id")


def outlined(browser: Browser) -> list[str]:
    return each(browser, OUTLINED, "it.dataset.id")


def pressed(browser: Browser) -> list[list[str]]:
    """Returns the clip and the mark of each button that is shown as pressed."""
    return each(browser, ".marks [aria-pressed=true]", "[it.closest('article').dataset.id, it.dataset.mark]")


def settle(browser: Browser) -> None:
    """Waits until the page has handled its scrolling, and is drawn."""
    browser.run("new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)))")


def scroll_to(browser: Browser, selector: str) -> None:
    browser.run(f"scrollBy(0, {browser.box(selector)['top']} - 60)")
    settle(browser)


def choose(browser: Browser, menu: str, value: str) -> None:
    """Leaves a menu as a choice with the mouse does: changed, and with the focus."""
    change = "['pointerdown', 'change'].map((type) => it.dispatchEvent(new Event(type, { bubbles: true })))"
    each(browser, f"select[name={menu}]", f"(it.focus(), it.value = {json.dumps(value)}, {change})")
    settle(browser)


def navigate(browser: Browser, script: str) -> None:
    """Runs a script that leaves the page, and waits for the next one."""
    browser.run("window.isLeft = true; addEventListener('pageshow', () => { window.isLeft = false; })")
    browser.run(f"setTimeout(() => {{ {script} }})")
    browser.wait("!window.isLeft && document.body?.dataset.ready")
    settle(browser)


def save_and_apply(browser: Browser, out: Path) -> None:
    saved = browser.profile / "reviews.json"
    saved.unlink(missing_ok=True)
    browser.key("s")
    browser.wait("true", until=saved.exists)
    worldreel("curate", out, "--reviews", saved)


def look_at(browser: Browser, selector: str) -> np.ndarray:
    """Returns the pixels of an element as they are on the screen, shrunk to 6x6."""
    browser.wait(f"[...document.querySelectorAll('{selector} img')].every((image) => image.naturalWidth)")
    left, top, right, bottom = (round(browser.box(selector)[side]) for side in ("left", "top", "right", "bottom"))
    screen = cv2.imdecode(np.frombuffer(browser.screenshot(), np.uint8), cv2.IMREAD_COLOR)
    return cv2.resize(screen[top:bottom, left:right], (6, 6), interpolation=cv2.INTER_AREA).astype(int)


def assert_shows_moment(browser: Browser, out: Path, moment: int) -> None:
    """Compares the four pictures of the outlined clip with one row of its image file."""
    (file, *_) = each(browser, f"{OUTLINED} img", "it.getAttribute('src')")
    tiles = np.array_split(np.array_split(cv2.imread(str(out / "report" / file)), 3)[moment], 4, axis=1)
    for number, tile in enumerate(tiles, 1):
        shown = look_at(browser, f"{OUTLINED} figure:nth-child({number}) div")
        difference = np.abs(shown - cv2.resize(tile, (6, 6), interpolation=cv2.INTER_AREA))
        assert difference[1:-1, 1:-1].mean() < 5  # the page trims the border


def test_every_clip_has_named_pictures_and_buttons_and_nothing_is_fetched(browser: Browser, curated: Path) -> None:
    assert len(listed(browser)) == NUM_CLIPS
    names = ["Motion mask", "Depth", "Scene flow", "Camera path"]
    assert each(browser, "figcaption", "it.firstChild.textContent.trim()") == names * NUM_CLIPS
    assert each(browser, "article", "it.querySelectorAll('.marks button').length") == [5] * NUM_CLIPS
    assert all((curated / "report" / file).exists() for file in each(browser, "img", "it.getAttribute('src')"))
    assert "no depth" in each(browser, f"{card('clip005')} .strip", "it.innerText")[0]
    assert all(uri.startswith((curated / "report").as_uri()) for uri in browser.requests)

    assert each(browser, f"{card('clip000')} :is(.name, .caption)", "it.textContent") == [f"{SCRIPT}.mp4", SCRIPT]
    colors = dict(each(browser, ".verdict", "[it.textContent, getComputedStyle(it).color]"))
    assert len(set(colors.values())) == 4


@pytest.mark.parametrize("clip_id", ["clip010", "clip014", "clip015"], ids=["landscape", "portrait", "no depth"])
def test_keys_show_the_first_middle_and_last_frame(browser: Browser, curated: Path, clip_id: str) -> None:
    scroll_to(browser, card(clip_id))
    browser.point_at(card(clip_id))
    for moment, frame in ((2, 108), (0, 100), (1, 104)):
        browser.key("ArrowRight")
        assert_shows_moment(browser, curated, moment)
        assert each(browser, f"{card(clip_id)} .head .by-moment", "it.innerText") == [str(frame)]

    browser.key("p")
    for moment in (2, 0):
        browser.wait(f"document.querySelector('{OUTLINED}').dataset.shows === '{moment}'")


def test_keys_mark_only_the_outlined_clip(browser: Browser) -> None:
    order = listed(browser)
    assert outlined(browser) == order[:1]
    browser.key("d", "m", "ArrowDown", "ArrowDown", "c", "c", "ArrowUp", "x")
    assert pressed(browser) == [[order[0], "wrong depth"], [order[0], "wrong mask"], [order[1], "drop"]]
    browser.key("x", "ArrowUp", "d", "m")

    # The button that was clicked last must not act on its clip once another is outlined.
    button = f"{card(order[0])} [data-mark=keep]"
    place = browser.box(button)
    browser.click(button)
    assert browser.box(button)["left"] == pytest.approx(place["left"], abs=10), "it stays under the pointer"
    each(browser, button, "it.focus()")
    browser.key("Enter")
    assert pressed(browser) == [], "Enter presses the focused button"
    browser.point_at(card(order[1]))
    assert outlined(browser) == [order[1]]
    browser.key("x", " ")
    assert pressed(browser) == [[order[1], "drop"]]


def test_space_does_not_press_the_button_that_was_clicked(browser: Browser) -> None:
    browser.click(f"{OUTLINED} [data-mark=drop]")
    browser.key(" ")
    assert pressed(browser) == [[listed(browser)[0], "drop"]]


def test_typing_in_a_menu_chooses_a_filter_and_marks_nothing_until_escape(browser: Browser) -> None:
    browser.key("f", "Tab", *"dropped")
    assert pressed(browser) == []
    assert listed(browser) == listed(browser, "[data-verdict=Dropped]")

    browser.key("Escape", "k")
    first, *_ = listed(browser)
    assert pressed(browser) == [[first, "keep"]]
    choose(browser, "review", "not applied yet")
    assert listed(browser) == [first]


def test_the_down_arrow_stops_at_the_last_clip(browser: Browser) -> None:
    choose(browser, "reason", "Duplicates another clip")
    browser.run("addEventListener('keydown', (event) => { window.scrolls = !event.defaultPrevented; })")
    browser.key("ArrowDown")
    assert not browser.run("scrolls")
    assert outlined(browser) == listed(browser)


def test_keys_mark_no_clip_that_is_out_of_sight_or_filtered_out(browser: Browser) -> None:
    order = listed(browser)
    browser.click(f"{card(order[0])} .verdict")
    press_x = "document.body.dispatchEvent(new KeyboardEvent('keydown', { key: 'x', bubbles: true }))"
    browser.run(f"scrollBy(0, 5000); {press_x}")
    assert pressed(browser) == [], "the page has not yet heard of the scrolling"

    scroll_to(browser, card(order[50]))
    assert outlined(browser) == [order[50]]
    scroll_to(browser, "#statistics")
    browser.key("x")
    assert outlined(browser) == pressed(browser) == []

    choose(browser, "verdict", "Partly usable")
    browser.key("d", "ArrowDown", "k")
    partly_usable = listed(browser, "[data-verdict='Partly usable']")
    assert listed(browser) == partly_usable, "keys leave the filter alone"
    assert pressed(browser) == [[partly_usable[0], "wrong depth"], [partly_usable[1], "keep"]]

    choose(browser, "review", "drop")
    browser.key("ArrowDown", "ArrowRight", "x", "Enter")
    assert listed(browser) == []
    assert len(pressed(browser)) == 2


def test_each_group_has_its_own_figures_and_each_reason_is_on_the_clips_that_it_lets_through(browser: Browser) -> None:
    for reason in each(browser, "select[name=reason] option", "it.value")[1:]:
        choose(browser, "reason", reason)
        texts = each(browser, "article:not([hidden]) .reasons", "it.innerText")
        assert texts
        assert all(reason in text for text in texts)
    choose(browser, "reason", "Duplicates another clip")
    assert each(browser, "#shown", "it.textContent") == ["All listed, filtered: 1 of 1 clip"]
    choose(browser, "reason", "")

    for title in each(browser, "[name=group] + span", "it.textContent")[1:]:
        browser.key("g")
        (figures,) = each(browser, "[data-group]:not([hidden])", "it.innerText")
        assert f"these {len(listed(browser))} clips" in figures
        assert each(browser, "#shown", "it.textContent")[0].startswith(title)

    browser.click("label:has([value=flagged])")
    browser.key("m")
    assert listed(browser) == listed(browser, "[data-verdict='Kept, flagged']")
    (figures,) = each(browser, "[data-group]:not([hidden])", "it.innerText")
    assert "20 kept and flagged. You marked 1 of them" in figures


def test_filters_and_position_survive_back_a_reload_and_the_link_from_a_clips_page(browser: Browser) -> None:
    (clip_id, verdict) = each(browser, "article:has(a.open)", "[it.dataset.id, it.dataset.verdict]")[-1]
    browser.key("g", "ArrowRight")
    choose(browser, "verdict", verdict)
    scroll_to(browser, card(clip_id))
    browser.point_at(card(clip_id))

    def view() -> object:
        chosen = each(browser, ":is(input, option):checked", "it.value")
        return listed(browser), outlined(browser), round(browser.box(card(clip_id))["top"]), chosen

    before = view()
    assert 0 < len(listed(browser)) < NUM_CLIPS
    for way_back in ("history.back()", "document.querySelector('a.back').click()"):
        browser.key("Enter")
        browser.wait("location.pathname.includes('/clips/') && document.readyState === 'complete'")
        navigate(browser, way_back)
        assert view() == before
    navigate(browser, "location.reload()")
    assert view() == before


def test_the_next_clip_takes_the_place_of_one_that_its_mark_filters_out(browser: Browser) -> None:
    choose(browser, "review", "unmarked")
    order = listed(browser)
    browser.key(*["ArrowDown"] * 5)
    (marked,) = outlined(browser)
    browser.key("x")

    navigate(browser, "location.reload()")
    assert outlined(browser) == [order[order.index(marked) + 1]]


def test_a_duplicate_links_to_its_original_and_back_returns_from_links_in_the_page(browser: Browser) -> None:
    choose(browser, "reason", "Duplicates another clip")
    duplicate = listed(browser)
    browser.click("article:not([hidden]) a.original")
    assert sorted(duplicate + outlined(browser)) == ["clip006", "clip007"]

    browser.run("history.back()")
    browser.wait("document.querySelector('select[name=reason]').value")
    assert listed(browser) == outlined(browser) == duplicate

    browser.click("a[href='#statistics']")
    settle(browser)
    assert outlined(browser) == []
    browser.run("history.back()")
    browser.wait(f"document.querySelector('{OUTLINED}')")


def test_two_rounds_of_reviews_from_two_tabs_add_up(browser: Browser, curated: Path, tmp_path: Path) -> None:
    out = Path(shutil.copytree(curated, tmp_path / "out"))
    open_report(browser, out)
    first, second, third, *_ = order = listed(browser)
    first_tab = browser.tab
    browser.key("m")
    browser.new_tab()
    open_report(browser, out)
    second_tab = browser.tab
    browser.switch_to(first_tab)
    browser.key("ArrowDown", "d")
    browser.switch_to(second_tab)
    browser.wait("document.querySelectorAll('.marks [aria-pressed=true]').length === 2")
    save_and_apply(browser, out)
    assert reviews.read_stored(str(out)).by_clip == {first: ("wrong mask",), second: ("wrong depth",)}

    (tmp_path / "drop.json").write_text(json.dumps({first: "drop"}))
    worldreel("curate", out, "--reviews", tmp_path / "drop.json")
    navigate(browser, "location.reload()")
    assert each(browser, f"{card(first)} :is(.verdict, .stored)", "it.innerText") == ["Dropped", "Stored review: drop"]
    assert sorted(pressed(browser)) == sorted([[first, "drop"], [second, "wrong depth"]])
    assert each(browser, "#reviews", "it.hidden") == [True]
    assert listed(browser) == order, "reviews move no clip"

    for clip_id, key in ((second, "m"), (third, "c")):
        scroll_to(browser, card(clip_id))
        browser.point_at(card(clip_id))
        browser.key(key)
    save_and_apply(browser, out)

    rows = {row["clip_id"]: row for row in read_selection(out, ["clip_id", "allowed", "trusted"]).to_pylist()}
    assert not rows[first]["allowed"]
    assert not {"depth", "dynamic"} & set(rows[second]["trusted"])
    assert "cameras" not in rows[third]["trusted"]

    open_report(browser, curated)
    assert pressed(browser) == [], "another folder called `out` has its own marks"


@pytest.mark.parametrize("clip_id", ["clip010", "clip014"], ids=["landscape", "portrait"])
def test_a_clip_fits_on_a_phone_and_can_be_reviewed_by_touch(browser: Browser, curated: Path, clip_id: str) -> None:
    browser.size(*PHONE)
    scroll_to(browser, card(clip_id))
    assert browser.run("document.documentElement.scrollWidth") == PHONE[0]

    picture = browser.box(f"{card(clip_id)} figure div")
    assert picture["width"] > 130
    assert picture["width"] / picture["height"] == pytest.approx(2 / 3 if clip_id == "clip014" else 3 / 2, rel=0.02)
    browser.tap(f"{card(clip_id)} .strip")
    browser.wait(f"document.querySelector('{card(clip_id)}').dataset.shows === '2'")
    assert_shows_moment(browser, curated, 2)

    browser.tap(f"{card(clip_id)} [data-mark='wrong depth']")
    browser.wait("!document.getElementById('reviews').hidden")
    assert pressed(browser) == [[clip_id, "wrong depth"]]

    browser.run("scrollTo(0, document.documentElement.scrollHeight)")
    assert browser.box("section:last-of-type")["bottom"] <= browser.box("#reviews")["top"]
