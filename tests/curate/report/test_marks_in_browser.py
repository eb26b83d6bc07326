"""The script that holds a page's marks, together with `curate`, which applies what it saves."""

import json
import random
import shutil
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from tests.support.browser import CHROMIUM, Browser
from tests.support.curation import row, selected, write
from tests.support.marking import click, pressed, save
from worldreel.curate import select
from worldreel.curate.report.clip_page import pages
from worldreel.curate.verdicts import reviews
from worldreel.pipelines.curate import decisions
from worldreel.shared.errors import InputError

pytestmark = pytest.mark.slow

CLIPS = ("a", "b", "c")
WRONG = ("wrong depth", "wrong camera", "wrong mask")
PAGE = pages.from_string("""{% import "marks.html" as marks %}<!doctype html><meta charset="utf-8"><body>
{% for clip in clips %}<div>{{ marks.buttons(reviews, clip) }}</div>{% endfor %}<input>{{ marks.bar(reviews, "..") }}
<script>Marks.ready.then(() => {
  Marks.start({ current: () => document.querySelector("div") });
  document.body.dataset.ready = "yes";
});</script>""")


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    if CHROMIUM is None:
        pytest.skip("no Chromium on PATH")
    with Browser(tmp_path_factory.mktemp("profile")) as opened:
        yield opened
        assert opened.errors == []


def make_dataset(folder: Path) -> Path:
    write(folder, [row(clip) for clip in CLIPS])
    curate(folder)
    return folder


def curate(out: Path, file: Path | None = None, *, fresh: bool = False) -> dict[str, set[str]]:
    """Curates a dataset as the command does, and returns the marks that it then stores."""
    chosen = decisions.resolve(str(out), None, [], file and str(file), fresh=fresh)
    select.curate(str(out), chosen.recipe, marks=chosen.marks)
    stored = out / "selection.reviews.json"
    written = json.loads(stored.read_text()) if stored.exists() else {}
    return {clip: {marks} if isinstance(marks, str) else set(marks) for clip, marks in written.items()}


def by_hand(out: Path, **marks: reviews.Review) -> dict[str, set[str]]:
    """Edits the dataset's own file of marks, where a review may be repeated, and curates."""
    edited = reviews.read_stored(str(out)).with_written(marks)
    (out / reviews.STORED).write_text(json.dumps(edited.as_written))
    return curate(out)


def write_page(out: Path, name: str = "index", clips: tuple[str, ...] = CLIPS) -> str:
    """Writes a page with the dataset's current reviews, and returns its address."""
    page = out / "report" / f"{name}.html"
    page.parent.mkdir(exist_ok=True)
    page.write_text(PAGE.render(clips=clips, reviews=reviews.for_page(str(out), clips)))
    return page.as_uri()


def test_a_second_round_and_an_old_file_undo_no_later_decision(browser: Browser, tmp_path: Path) -> None:
    out = make_dataset(tmp_path / "out")
    browser.open(write_page(out))
    browser.key("m")
    first = save(browser, tmp_path / "first.json")
    assert curate(out, first) == {"a": {"wrong mask"}}
    by_hand(out, a="drop")

    click(browser, "b", "keep")
    expected = {"a": {"drop"}, "b": {"keep"}}
    assert curate(out, save(browser, tmp_path / "stale.json")) == expected
    assert curate(out, first) == expected

    browser.open(write_page(out, "of-one-clip", ("c",)))
    assert browser.run("document.getElementById('reviews').hidden"), "the marks of other clips are applied too"
    browser.open(write_page(out))
    assert pressed(browser) == expected
    assert browser.run("document.getElementById('reviews').hidden")
    click(browser, "c", "drop")
    assert browser.run("document.querySelector('#reviews output').textContent") == "1 clip changed"
    assert [mark["clip"] for mark in json.loads(save(browser, tmp_path / "second.json").read_text())["marks"]] == ["c"]


def test_a_mark_that_contradicts_an_unseen_review_is_refused_and_named(
    browser: Browser, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    out = make_dataset(tmp_path / "out")
    browser.open(write_page(out))
    by_hand(out, a="drop", b="wrong depth")
    click(browser, "a", "keep")
    click(browser, "b", "wrong mask")

    expected = {"a": {"drop"}, "b": {"wrong depth", "wrong mask"}}
    assert curate(out, save(browser, tmp_path / "saved.json")) == expected
    assert "a: stays `drop`, not `keep`" in caplog.text
    browser.open(write_page(out))
    assert pressed(browser) == expected


@pytest.mark.parametrize("other", ["of the same name", "copy", "in the same place"])
def test_marks_belong_to_one_dataset(browser: Browser, tmp_path: Path, other: str) -> None:
    out = make_dataset(tmp_path / "one" / "out")
    browser.open(write_page(out))
    browser.key("x")
    saved = save(browser, tmp_path / "saved.json")

    if other == "copy":
        second = shutil.copytree(out, tmp_path / "two" / "out")
    elif other == "in the same place":
        shutil.rmtree(out)
        second = make_dataset(out)
    else:
        second = make_dataset(tmp_path / "two" / "out")
    browser.open(write_page(second))
    assert pressed(browser) == {}

    if other != "copy":
        with pytest.raises(InputError, match="another dataset"):
            curate(second, saved)


def test_keep_in_a_stale_page_does_not_approve_newer_labels(browser: Browser, tmp_path: Path) -> None:
    out = make_dataset(tmp_path / "out")
    browser.open(write_page(out))
    write(out, [row("a", work_key="redone"), row("b"), row("c")])
    curate(out)
    click(browser, "a", "keep")
    click(browser, "b", "keep")
    save(browser, tmp_path / "first.json")

    assert curate(out, save(browser, tmp_path / "second.json")) == {"b": {"keep"}}


def test_open_tabs_show_and_save_each_others_marks(browser: Browser, tmp_path: Path) -> None:
    out = make_dataset(tmp_path / "out")
    page = write_page(out)
    browser.open(page)
    browser.key("d")
    first_tab = browser.tab
    browser.new_tab()
    browser.open(page)
    click(browser, "b", "drop")

    browser.switch_to(first_tab)
    browser.wait("document.querySelector('[data-clip=b] [aria-pressed=true]')")
    browser.key("m")

    assert curate(out, save(browser, tmp_path / "saved.json")) == {"a": {"wrong depth", "wrong mask"}, "b": {"drop"}}


def test_a_browser_without_storage_still_saves_and_typing_marks_nothing(browser: Browser, tmp_path: Path) -> None:
    out = make_dataset(tmp_path / "out")
    browser.open(write_page(out))
    browser.run("void Object.defineProperty(window, 'localStorage', { get() { throw new Error('denied'); } })")
    for key in "kDcc":
        browser.key(key)
    browser.run("document.querySelector('input').focus()")
    browser.key("x")
    browser.run("document.querySelector('input').blur()")

    assert curate(out, save(browser, tmp_path / "saved.json")) == {"a": {"wrong depth"}}


def test_forgotten_reviews_come_back_only_with_their_files(browser: Browser, tmp_path: Path) -> None:
    out = make_dataset(tmp_path / "out")
    browser.open(write_page(out))
    browser.key("x")
    click(browser, "c", "wrong mask")
    first = save(browser, tmp_path / "first.json")
    curate(out, first)
    browser.open(write_page(out))
    browser.key("k")
    second = save(browser, tmp_path / "second.json")
    curate(out, second)
    by_hand(out, b="drop")

    for order in ((first, second), (second, first)):
        assert curate(out, fresh=True) == {}
        browser.open(write_page(out))
        assert pressed(browser) == {}
        assert [curate(out, file) for file in order][-1] == {"a": {"keep"}, "c": {"wrong mask"}}
        browser.open(write_page(out))
        assert pressed(browser) == {"a": {"keep"}, "c": {"wrong mask"}}
    click(browser, "b", "keep")
    assert curate(out, first, fresh=True) == {"a": {"drop"}, "c": {"wrong mask"}}
    browser.open(write_page(out))
    assert pressed(browser) == {"a": {"drop"}, "b": {"keep"}, "c": {"wrong mask"}}, "only the unsaved mark lasts"

    curate(out, save(browser, tmp_path / "third.json"))
    assert curate(out, second) == {"a": {"keep"}, "b": {"keep"}, "c": {"wrong mask"}}
    (out / "selection.reviews.json").unlink()
    assert curate(out)["b"] == {"keep"}, "a mark of an earlier round"

    for path in out.glob("selection.*"):
        path.unlink()
    assert curate(out, first) == {"a": {"drop"}, "c": {"wrong mask"}}


def test_a_tab_from_before_the_forgetting_loses_no_new_mark(browser: Browser, tmp_path: Path) -> None:
    out = make_dataset(tmp_path / "out")
    browser.open(write_page(out))
    browser.key("x")
    curate(out, save(browser, tmp_path / "first.json"))
    curate(out, fresh=True)
    click(browser, "b", "drop")
    stale = save(browser, tmp_path / "stale.json")

    browser.open(write_page(out))
    assert pressed(browser) == {"b": {"drop"}}
    assert curate(out, stale) == {"a": {"drop"}, "b": {"drop"}}


@pytest.mark.parametrize("is_written", [False, True])
def test_an_open_tab_can_take_back_a_mark_that_was_forgotten_and_restored(
    browser: Browser, tmp_path: Path, is_written: bool
) -> None:
    out = make_dataset(tmp_path / "out")
    first = tmp_path / "first.json"
    browser.open(write_page(out))
    if is_written:
        first.write_text('{"a": "drop"}')
    else:
        browser.key("x")
        save(browser, first)
    curate(out, first)
    browser.open(write_page(out))
    assert curate(out, first, fresh=True) == {"a": {"drop"}}

    browser.key("x")
    browser.open(write_page(out))
    assert curate(out, save(browser, tmp_path / "second.json")) == {}


def test_a_forgotten_withdrawal_does_not_hit_the_same_mark_when_it_is_written_again(
    browser: Browser, tmp_path: Path
) -> None:
    out = make_dataset(tmp_path / "out")
    by_hand(out, a="drop")
    browser.open(write_page(out))
    browser.key("x")
    withdrawal = save(browser, tmp_path / "withdrawal.json")
    assert curate(out, withdrawal) == curate(out, fresh=True) == {}

    by_hand(out, a="drop")
    browser.open(write_page(out))
    assert pressed(browser) == curate(out, withdrawal) == {"a": {"drop"}}


def test_a_lost_file_of_marks_costs_no_review_after_another_recipe(tmp_path: Path) -> None:
    out = make_dataset(tmp_path / "out")
    by_hand(out, a="keep")
    chosen = decisions.resolve(str(out), "default", [], None)
    select.curate(str(out), chosen.recipe, marks=chosen.marks)

    (out / "selection.reviews.json").unlink()
    assert curate(out) == {"a": {"keep"}}


def test_curate_says_whether_a_file_changes_anything(browser: Browser, tmp_path: Path) -> None:
    out = make_dataset(tmp_path / "out")
    browser.open(write_page(out))
    browser.key("d", "m")
    saved = save(browser, tmp_path / "saved.json")

    for expected in ("changes the reviews of 1 clip.", "changes no review."):
        assert any(expected in note for note in decisions.resolve(str(out), None, [], str(saved)).notes)
        curate(out, saved)


@pytest.mark.parametrize("is_applied", [False, True])
@pytest.mark.parametrize("keys", ["cm", "d", "x", "k"])
def test_a_second_press_undoes_the_first(browser: Browser, tmp_path: Path, keys: str, is_applied: bool) -> None:
    out = make_dataset(tmp_path / "out")
    browser.open(write_page(out))
    browser.key(*keys)
    before = pressed(browser)
    if is_applied:
        curate(out, save(browser, tmp_path / "first.json"))
        browser.open(write_page(out))

    for presses in ("kk", "xx", "dd", "cc", "mm", "xkkx", "dmdm"):
        browser.key(*presses)
        assert pressed(browser) == before, presses
        assert browser.run("document.getElementById('reviews').hidden") == is_applied, presses


def test_a_change_can_be_undone_after_it_was_saved(browser: Browser, tmp_path: Path) -> None:
    out = make_dataset(tmp_path / "out")
    before = by_hand(out, a=("wrong camera", "wrong mask"))
    page = write_page(out)
    browser.open(page)
    browser.key("x")
    assert curate(out, save(browser, tmp_path / "first.json")) == {"a": {"drop"}}

    browser.open(page)
    browser.key("x")
    assert curate(out, save(browser, tmp_path / "second.json")) == before


def test_a_second_press_renews_no_lapsed_keep(browser: Browser, tmp_path: Path) -> None:
    out = make_dataset(tmp_path / "out")
    by_hand(out, a="keep")
    browser.open(write_page(out))
    browser.key("x")
    write(out, [row("a", work_key="redone"), row("b"), row("c")])
    assert curate(out) == {}

    browser.open(write_page(out))
    browser.key("x")
    assert pressed(browser) == {}


def test_a_second_press_renews_no_keep_that_lapsed_before_it_was_applied(browser: Browser, tmp_path: Path) -> None:
    out = make_dataset(tmp_path / "out")
    browser.open(write_page(out))
    click(browser, "a", "keep")
    write(out, [row("a", work_key="redone"), row("b"), row("c")])
    curate(out)

    browser.open(write_page(out))
    browser.key("x")
    browser.key("x")
    click(browser, "b", "drop")
    assert curate(out, save(browser, tmp_path / "reviews.json")) == {"b": {"drop"}}


def test_a_second_press_restores_a_drop_beside_a_wrong_label(browser: Browser, tmp_path: Path) -> None:
    out = make_dataset(tmp_path / "out")
    before = by_hand(out, a=("drop", "wrong mask"))
    browser.open(write_page(out))
    browser.key(*"xxmm")
    assert pressed(browser) == before


@dataclass(eq=False)
class Opinion:
    """One press of a button, or one mark in a file written by hand."""

    clip: str
    mark: str
    earlier: tuple[set[str], ...] = ()
    """The reviews that come back when it is taken back, the latest last."""


@dataclass
class Knowledge:
    """What a dataset, a page, a browser or a file has heard of: the opinions, and which of them are over."""

    heard: list[Opinion] = field(default_factory=list)
    over: list[Opinion] = field(default_factory=list)

    def current(self, clip: str) -> list[Opinion]:
        return [opinion for opinion in self.heard if opinion.clip == clip and opinion not in self.over]

    def marks(self) -> dict[str, set[str]]:
        return {clip: {opinion.mark for opinion in self.current(clip)} for clip in CLIPS if self.current(clip)}

    def told(self, news: "Knowledge") -> "Knowledge":
        """Returns what is known after the news. What is known already wins over news that contradicts it."""
        known = Knowledge([*self.heard], [*self.over, *news.over])
        for opinion in sorted(news.heard, key=lambda opinion: opinion.mark == "keep"):
            if opinion not in known.heard:
                marks = {opinion.mark, *(other.mark for other in known.current(opinion.clip))}
                known.heard.append(opinion)
                if "keep" in marks and len(marks) > 1:
                    known.over.append(opinion)
        return known


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.release) for seed in range(2, 12))])
def test_pages_and_dataset_agree_with_a_model_over_any_history(browser: Browser, tmp_path: Path, seed: int) -> None:
    """A reviewer marks in new and stale pages, saves, and applies files of any age between files written by hand."""
    rng = random.Random(seed)
    out = make_dataset(tmp_path / "out")
    dataset, reviewer = Knowledge(), Knowledge()
    tabs = [(write_page(out, "0"), dataset)]
    downloads: list[tuple[Path, Knowledge]] = []
    remembered: dict[Opinion, tuple[set[str], ...]] = {}  # by the open page, for stored opinions that it restored
    unsaved: list[Opinion] = []  # those that were ended since the last download
    address, page = tabs[0]
    browser.open(address)

    for step in range(1, 100):
        (action,) = rng.choices(["mark", "save", "apply", "write", "open"], [10, 3, 2, 1, 2])
        clip, mark = rng.choice(CLIPS), rng.choice(["keep", "drop", *WRONG])
        if action == "mark":
            shown = page.told(reviewer).current(clip)
            marks, stored = {opinion.mark for opinion in shown}, page.marks().get(clip, ())
            memories = (remembered.get(one, () if one in page.heard else one.earlier) for one in shown)
            earlier = next(filter(None, memories), ())
            if marks == {mark} and earlier:
                wanted, earlier = earlier[-1], earlier[:-1]
            elif marks <= {mark} or mark in marks or any({mark, *marks} <= {*together} for together in (WRONG, stored)):
                wanted = marks ^ {mark}
            else:
                wanted, earlier = {mark}, (*earlier, marks)
            ended = [opinion for opinion in shown if opinion.mark not in wanted]
            ended += [opinion for opinion in reviewer.current(clip) if opinion not in shown + page.heard + page.over]
            restored = [
                opinion for opinion in page.current(clip) if opinion in unsaved and opinion.mark in wanted - marks
            ]
            new = [Opinion(clip, name, earlier) for name in sorted(wanted - marks - {one.mark for one in restored})]
            heard, over, unsaved = (
                [opinion for opinion in opinions if opinion not in restored]
                for opinions in (reviewer.heard + new, reviewer.over + ended, unsaved + ended)
            )
            reviewer = Knowledge(heard, over)
            remembered |= dict.fromkeys(restored, earlier)
            click(browser, clip, mark)
        elif action == "open":
            address, page = rng.choice(tabs[-3:])
            remembered.clear()
            browser.open(address)
        elif action == "save" and not browser.run("document.getElementById('reviews').hidden"):
            unknown = [opinion for opinion in reviewer.heard if opinion not in page.heard + page.over]
            ended = [opinion for opinion in reviewer.over if opinion not in page.over]
            unsaved = [opinion for opinion in unsaved if opinion not in ended]
            downloads.append((save(browser, tmp_path / f"{step}.json"), Knowledge(unknown, ended)))
        elif action == "apply" and downloads:
            file, news = rng.choice([downloads[-1], rng.choice(downloads)])
            dataset = dataset.told(news)
            assert curate(out, file) == dataset.marks()
            tabs.append((write_page(out, str(step)), dataset))
        elif action == "write":
            mark = rng.choice([mark, mark, "none"])
            before = dataset.current(clip)
            ended = [one for one in before if one.mark != mark and (mark not in WRONG or one.mark == "keep")]
            is_new = mark not in ("none", *(one.mark for one in before))
            dataset = dataset.told(Knowledge([Opinion(clip, mark)] * is_new, ended))
            assert by_hand(out, **{clip: mark}) == dataset.marks()
            tabs.append((write_page(out, str(step)), dataset))
        assert pressed(browser) == page.told(reviewer).marks()

    # The last file alone brings the dataset to what its newest page shows, and the selection follows every mark.
    browser.open(tabs[-1][0])
    shown_marks = pressed(browser)
    has_changes = not browser.run("document.getElementById('reviews').hidden")
    assert curate(out, save(browser, tmp_path / "last.json") if has_changes else None) == shown_marks
    for file, _ in downloads[-3:]:
        assert curate(out, file) == shown_marks
    for clip, verdict in selected(str(out)).items():
        rejections = shown_marks.get(clip, set()) - {"keep"}
        assert {reason.removeprefix("review: a person said ") for reason in verdict["reasons"]} == rejections
