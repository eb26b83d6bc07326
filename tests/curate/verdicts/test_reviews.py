"""Manual reviews override the thresholds, and can be used to fit better ones."""

import json
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import parquet

from tests.support import scene
from tests.support.curation import ALL, curate_recipe, row, selected, write
from worldreel.curate import select
from worldreel.curate.config import CurateRecipe
from worldreel.curate.verdicts import reviews, rules
from worldreel.pipelines.curate import decisions
from worldreel.pipelines.evaluate.thresholds import report, run
from worldreel.shared import shards
from worldreel.shared.errors import InputError
from worldreel.shared.shards.selection import DUPLICATE_OF


def test_manual_reviews_override_score_thresholds_but_not_the_length_filter(tmp_path: Path) -> None:
    file = tmp_path / "reviews.json"
    file.write_text(json.dumps({"wrong": "keep", "good": "wrong mask", "short": "keep"}))
    rows = [row("wrong", score_rigid_flow_px=9.0), row("good"), row("short", num_frames=3), row("unseen")]
    out = write(tmp_path, rows)

    select.curate(out, CurateRecipe(reviews=str(file), min_frames=9))

    clips = selected(out)
    assert {name for name, clip in clips.items() if clip["keep"]} == {"wrong", "unseen"}
    assert clips["good"]["reasons"] == ["review: a person said wrong mask"]


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("{", "not JSON"),
        ("[]", "expected a JSON object"),
        ('{"a": "nice"}', "'nice'"),
        ('{"a": ["drop", true]}', "says True of a"),
        ('{"a": "wrong depth", "a": "wrong mask"}', "reviews a twice"),
        ('{"a": ["keep", "wrong mask"]}', "combines 'keep'"),
        ('{"dataset": "d", "marks": [{"clip": "a", "mark": "drop"}], "withdrawn": []}', "marks.0.id"),
        ('{"dataset": "d", "marks": [{"id": "1", "clip": "a", "mark": "nice"}], "withdrawn": []}', "'nice'"),
    ],
)
def test_malformed_reviews_file_is_rejected(tmp_path: Path, text: str, said: str) -> None:
    (tmp_path / "reviews.json").write_text(text)
    with pytest.raises(InputError, match=said):
        reviews.read(str(tmp_path / "reviews.json"))


def test_threshold_calibration_recovers_the_cutoff_behind_noisy_manual_reviews() -> None:
    """The reviewer rejects errors above 0.5 px, while the default threshold is 2. One review in twenty is wrong."""
    rng = np.random.default_rng(0)
    values = rng.uniform(0, 1.5, 300)
    wrong = rng.random(300) < 0.05
    noise = rng.uniform(0.8, 1, 300).tolist()
    rows = [row(f"c{i}", score_rigid_flow_px=v, score_fb_ok=n) for i, (v, n) in enumerate(zip(values.tolist(), noise))]
    table = pa.Table.from_pylist(rows).drop_columns("annotators")
    table = table.append_column("annotators", pa.array([{}] * 300, pa.map_(pa.string(), pa.string())))
    marks = {f"c{i}": "wrong depth" if (v > 0.5) != s else "keep" for i, (v, s) in enumerate(zip(values, wrong))}
    reference = report.ReferenceVerdicts(name="the person", marks=np.array(list(marks.values())))

    page = report.format_report(rules.judge(table, CurateRecipe()), reference, CurateRecipe(), "x")

    threshold = float(page.partition("checks.rigid_flow.rigid_flow_px.fail_above=")[2].split()[0])
    assert threshold == pytest.approx(0.5, abs=0.05)
    assert "flow_cycle" not in page.partition("agree best")[2]  # noise teaches no threshold
    assert "they agree with the person on 9" in page
    assert f"of the {list(marks.values()).count('keep')} right ones" in page

    # Calibration needs several videos and enough clips.
    single_video = table.set_column(table.column_names.index("source"), "source", pa.array(["one.mp4"] * 300))
    assert "at least two sources" in report.format_report(
        rules.judge(single_video, CurateRecipe()), reference, CurateRecipe(), "x"
    )
    few = report.ReferenceVerdicts(name="the person", marks=reference.marks[:10])
    judged = rules.judge(table.slice(0, 10), CurateRecipe())
    assert "at least 20 clips" in report.format_report(judged, few, CurateRecipe(), "x")


def apply(out: str, content: object, name: str = "new") -> reviews.MarksByClip:
    """Curates with a file of reviews that has this content, and returns the marks that the dataset then stores."""
    file = Path(out) / f"{name}.json"
    file.write_text(json.dumps(content))
    select.curate(out, CurateRecipe(reviews=str(file)))
    return reviews.read_stored(out).by_clip


def as_saved(out: str, *marks: tuple[str, ...]) -> dict[str, object]:
    """Returns the content of a file in which a page of this dataset has saved new marks."""
    listed = [reviews.Mark(*mark)._asdict() for mark in marks]
    return {"dataset": reviews.read_stored(out).dataset, "marks": listed, "withdrawn": []}


def test_wrong_labels_add_up_until_a_list_or_another_mark_replaces_them(tmp_path: Path) -> None:
    annotators = dict.fromkeys(("flow", "cameras", "depth", "motion"), "test")
    out = write(tmp_path, [row("a", annotators=annotators, score_mask_detected=1.0), row("b")])

    def usable_after(review: object) -> set[str]:
        apply(out, {"a": review})
        rows = parquet.read_table(tmp_path / "selection.parquet").to_pylist()
        return {"depth", "dynamic"}.intersection(next(one for one in rows if one["clip_id"] == "a")["trusted"])

    assert usable_after("wrong depth") == {"dynamic"}
    assert usable_after("wrong mask") == set()
    assert json.loads((tmp_path / reviews.STORED).read_text()) == {"a": ["wrong depth", "wrong mask"]}

    assert usable_after(["wrong mask"]) == {"depth"}
    assert apply(out, {"a": "drop"}) == {"a": ("drop",)}
    assert apply(out, {"a": "wrong camera"}) == {"a": ("drop", "wrong camera")}
    assert apply(out, {"a": ["wrong depth"]}) == {"a": ("drop", "wrong depth")}
    assert usable_after("none") == {"depth", "dynamic"}


def test_keep_on_a_duplicate_is_reported_and_its_advice_works(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    clip = scene.tiny("lateral")
    index_row = row("", phash=7, num_frames=len(clip.rgb), height=clip.rgb.shape[1], width=clip.rgb.shape[2])
    items = [
        (name, shards.encode(clip.with_(id=name), shards.Store()), index_row | {"clip_id": name, "source": name})
        for name in "ab"
    ]
    shards.write_shard(tmp_path / "shards", "x-000000", items)
    out = str(tmp_path)
    apply(out, {})
    duplicate, original = sorted("ab", key=lambda name: selected(out)[name]["keep"])

    apply(out, {duplicate: "keep"})
    assert "Dropped 1 clip that you marked `keep`" in caplog.text
    assert f"{duplicate}: {DUPLICATE_OF}{original}" in caplog.text
    assert "--not-a-copy CLIP_ID" in caplog.text

    caplog.clear()
    select.curate(out, CurateRecipe(), not_copies=[duplicate])
    assert selected(out)[duplicate]["keep"]
    assert "marked `keep`" not in caplog.text


@pytest.mark.parametrize(
    ("option", "is_kept"),
    [
        ("image.nsfw.fail_above=0.5", False),
        ("image.aesthetic.fail_below=5", False),
        ("motion.dyn_ratio.fail_below=0.02", False),
        ("rigid_flow.rigid_flow_px.fail_above=0.1", True),
    ],
)
def test_keep_overrules_a_threshold_on_labels_but_no_filter(
    option: str, is_kept: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    scores = {"score_nsfw": 0.9, "score_aesthetic": 3.0, "score_dyn_ratio": 0.0, "score_rigid_flow_px": 9.0}
    out = write(tmp_path, [row("a", **scores)])
    select.curate(out, curate_recipe(ALL, [f"checks.{option}"]), marks={"a": "keep"})
    assert selected(out)["a"]["keep"] == is_kept
    assert "--not-a-copy" not in caplog.text


def test_keep_does_not_overrule_the_flag_of_a_supplied_score(tmp_path: Path) -> None:
    out = write(tmp_path, [row("a", score_aesthetic=3.0)])
    select.curate(out, curate_recipe(ALL, ["checks.image.aesthetic.flag_below=5"]), marks={"a": "keep"})
    assert selected(out)["a"]["outcome"] == "flag"


@pytest.mark.parametrize("given", ["before", "by an earlier release", "in the last report", "in an older report"])
def test_keep_lapses_when_the_labels_change(given: str, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    def label(work_key: str) -> str:
        return write(tmp_path, [row("a", work_key=work_key, score_rigid_flow_px=9.0), row("b")])

    out = label("seen")
    marks = {"a": "keep", "b": "keep"}
    apply(out, {})
    if given == "in an older report":
        shown = reviews.for_page(out, marks)["labels"]
        marks = as_saved(out, *((clip, clip, "keep", shown[clip]) for clip in marks))
        apply(label("redone"), {})
    elif given != "in the last report":
        apply(out, marks)
        marks = {}
    if given == "by an earlier release":
        record = json.loads((tmp_path / reviews.RECORD).read_text())
        record["marks"] = [{name: mark[name] for name in ("id", "clip", "mark")} for mark in record["marks"]]
        (tmp_path / reviews.RECORD).write_text(json.dumps(record))

    assert apply(label("redone"), marks) == {"b": ("keep",)}
    assert "`keep` of 1 clip has lapsed" in caplog.text
    assert not selected(out)["a"]["keep"]

    apply(out, as_saved(out, ("again", "a", "keep")))
    assert selected(out)["a"]["keep"]


@pytest.mark.parametrize("is_saved", [False, True], ids=["written", "saved by a page"])
def test_the_same_file_renews_no_lapsed_keep(is_saved: bool, tmp_path: Path) -> None:
    def calibrate() -> str:
        return run.compare_with_reviews(out, f"{out}/new.json", CurateRecipe(), None)

    out = write(tmp_path, [row("a"), row("b"), row("c")])
    apply(out, {})
    marks = {"a": "keep", "b": "keep", "c": "drop"}
    content = as_saved(out, *((clip, clip, mark) for clip, mark in marks.items())) if is_saved else marks
    apply(out, content)
    assert "Of 3 clips" in calibrate()

    write(tmp_path, [row("a", work_key="redone"), row("b"), row("c")])
    for _ in range(2):
        assert "Of 2 clips" in calibrate()
        assert apply(out, content) == {"b": ("keep",), "c": ("drop",)}

    assert "a" not in apply(out, content, "moved")


@pytest.mark.parametrize(
    ("first", "name"),
    [
        *(("keep", name) for name in ("new", "moved", "later")),
        *((first, "moved") for first in (["Keep"], "none", "by a page", "by an earlier release")),
    ],
)
def test_a_changed_or_moved_file_undoes_no_later_drop(first: object, name: str, tmp_path: Path) -> None:
    out = write(tmp_path, [row("a"), row("b")])
    apply(out, {})
    if first == "by an earlier release":
        (tmp_path / reviews.STORED).write_text('{"a": "keep"}')
    else:
        apply(out, as_saved(out, ("1", "a", "keep")) if first == "by a page" else {"a": first})
    apply(out, {"a": "drop"}, "later")

    changed = {"a": "none" if first == "none" else "keep", "b": "drop"}
    for _ in range(2):
        assert apply(out, changed, name) == {"a": ("drop",), "b": ("drop",)}


@pytest.mark.parametrize("between", ["keep", "none"])
def test_editing_the_file_of_a_review_goes_back_to_a_drop(between: str, tmp_path: Path) -> None:
    out = write(tmp_path, [row("a"), row("b")])
    for mark in ("drop", between, "drop"):
        assert apply(out, {"a": mark}).get("a", ("none",)) == (mark,)
        apply(out, {"b": "keep"})


@pytest.mark.parametrize("name", ["new", "moved"])
@pytest.mark.parametrize("mark", ["drop", "wrong depth"])
def test_an_overruled_rejection_is_refused_and_the_advice_works(mark: str, name: str, tmp_path: Path) -> None:
    out = write(tmp_path, [row("a")])
    apply(out, {"a": mark})
    assert apply(out, {"a": mark}, name) == {"a": (mark,)}
    apply(out, {"a": "keep"}, "later")

    with pytest.raises(InputError, match=f"marks a `{mark}`, which is now `keep`.*edit the dataset's {reviews.STORED}"):
        apply(out, {"a": mark}, name)
    assert selected(out)["a"]["keep"]

    (tmp_path / reviews.STORED).write_text(json.dumps({"a": mark}))
    assert apply(out, {"a": mark}, name) == apply(out, {"a": "keep"}, "later") == {"a": (mark,)}


@pytest.mark.parametrize("mark", ["keep", "none"])
def test_a_file_lifts_no_drop_of_an_earlier_release(
    mark: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    out = write(tmp_path, [row("old"), row("recent")])
    apply(out, {"old": "drop"})
    record = json.loads((tmp_path / reviews.RECORD).read_text())
    as_earlier = {name: record[name] for name in ("dataset", "marks", "withdrawn")}
    (tmp_path / reviews.RECORD).write_text(json.dumps(as_earlier))
    apply(out, {"recent": "drop"})

    marks = apply(out, {"old": mark, "recent": "keep"}, "monday")

    assert marks == {"old": ("drop",), "recent": ("keep",)}
    assert "old: stays `drop`" in caplog.text
    (tmp_path / reviews.STORED).write_text("{}")
    assert apply(out, {}) == {}


def test_a_kill_before_the_ids_are_recorded_loses_no_mark(tmp_path: Path) -> None:
    out = write(tmp_path, [row("a"), row("b")])
    apply(out, {"b": "drop"})
    record = (tmp_path / reviews.RECORD).read_bytes()
    saved = as_saved(out, ("1", "a", "drop"))
    apply(out, saved)

    (tmp_path / reviews.RECORD).write_bytes(record)
    assert apply(out, saved) == {"a": ("drop",), "b": ("drop",)}
    apply(out, {"a": "none"})
    assert apply(out, saved) == {"b": ("drop",)}


def test_an_edit_of_the_stored_marks_counts_and_outlasts_an_old_file(tmp_path: Path) -> None:
    out = write(tmp_path, [row("a"), row("b")])
    apply(out, {})
    saved = as_saved(out, ("1", "a", "drop"))
    apply(out, saved)

    (tmp_path / reviews.STORED).write_text('{"b": "wrong mask"}')
    assert apply(out, saved) == {"b": ("wrong mask",)}


def test_another_datasets_download_in_the_place_of_the_last_file_is_not_applied(tmp_path: Path) -> None:
    out = write(tmp_path, [row("a"), row("b")])
    apply(out, {"a": "drop"})
    (tmp_path / "new.json").write_text(json.dumps(as_saved(out, ("1", "b", "drop")) | {"dataset": "other"}))

    assert decisions.resolve(out, None, [], None).marks.by_clip == {"a": ("drop",)}
    with pytest.raises(InputError, match="another dataset"):
        decisions.resolve(out, None, [], str(tmp_path / "new.json"))


def test_calibration_reads_a_saved_file_together_with_the_stored_reviews(tmp_path: Path) -> None:
    out = write(tmp_path, [row("a"), row("b"), row("c")])
    apply(out, {"a": "keep", "b": "wrong depth"})
    (tmp_path / "saved.json").write_text(json.dumps(as_saved(out, ("1", "b", "wrong mask"))))

    page = run.compare_with_reviews(out, str(tmp_path / "saved.json"), CurateRecipe(), None)

    assert "Of 2 clips" in page
    assert "wrong depth and wrong mask" in page
    assert reviews.read_stored(out).by_clip["b"] == ("wrong depth",)
