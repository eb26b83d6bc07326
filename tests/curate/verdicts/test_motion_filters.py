"""The filters `camera_motion` and `object_classes`."""

from pathlib import Path

import pytest
from pyarrow import parquet

from tests.support.curation import printed, row, write
from worldreel.curate import select
from worldreel.pipelines.curate import decisions
from worldreel.shared.errors import InputError
from worldreel.shared.shards import selection


def objects(*classes: str) -> list[dict]:
    return [{"instance": number, "class": name, "direction": "left"} for number, name in enumerate(classes, 1)]


@pytest.fixture
def out(tmp_path: Path) -> str:
    """Clip c is partly usable, d was labeled without a detector, and the index of e is older than the motion words."""
    bad_cameras = {"annotators": {"cameras": "x"}, "score_pose_turn_deg": 99.0}
    rows = [
        row("a", camera_motion=["dolly_in", "pan_left", "slow", "steady"], object_motion=objects("person", "", "dog")),
        row("b", camera_motion=["static", "steady"], object_motion=[]),
        row("c", camera_motion=["pan_left", "fast", "shaky"], object_motion=objects("sports ball"), **bad_cameras),
        row("d", camera_motion=["orbit_left", "truck_left", "slow", "shaky"], object_motion=objects("")),
        row("unlabeled", status="failed"),
    ]
    write(tmp_path, rows, [row("e")])
    old_index = tmp_path / "shards/x-000001.parquet"
    parquet.write_table(parquet.read_table(old_index).drop_columns(["camera_motion", "object_motion"]), old_index)
    return str(tmp_path)


def curate(out: str, *options: str) -> str:
    return "\n".join(printed(select.curate(out, decisions.resolve(out, None, options, None).recipe)))


def read_used_ids(out: str) -> set[str]:
    rows = parquet.read_table(f"{out}/selection.parquet").to_pylist()
    return {row["clip_id"] for row in rows if row["keep"] or row["partial_weight"] or row["kept_frames"]}


@pytest.mark.parametrize(
    ("options", "used"),
    [
        (["camera_motion=pan_left"], "ac"),
        (["camera_motion=[static, orbit_left]"], "bd"),
        (["camera_motion=[pan_left, static, steady]"], "ab"),
        (["camera_motion=[slow, moderate, shaky]"], "d"),
        (["camera_motion=[static, slow]"], "abd"),
        (["camera_motion=[static, pan_left, slow]"], "ab"),
        (["object_classes=dog"], "a"),
        (["object_classes=[dog, sports ball]"], "ac"),
        (["object_classes=[dog, sports ball]", "camera_motion=[shaky]"], "c"),
    ],
)
def test_filter_drops_all_other_clips_entirely(out: str, options: list[str], used: str, monkeypatch):
    monkeypatch.setattr(select, "BATCH", 2)
    curate(out, *options)
    assert read_used_ids(out) == set(used)


@pytest.mark.parametrize("off", ["null", "[]"])
def test_filter_is_remembered_until_it_is_switched_off(out: str, off: str):
    curate(out, "camera_motion=[static]")
    assert "4 dropped: It lacks the requested camera motion" in curate(out)
    curate(out, f"camera_motion={off}")
    assert read_used_ids(out) == set("abcde")


@pytest.mark.parametrize(("option", "clips"), [("camera_motion=[slow]", "1 clip"), ("object_classes=[dog]", "2 clips")])
def test_filter_warns_about_the_clips_that_it_cannot_judge(out: str, option: str, clips: str, caplog):
    curate(out, option)
    assert f"dropped {clips} whose" in caplog.text


@pytest.mark.parametrize(
    ("option", "message"),
    [
        ("camera_motion=[static, doly_in]", r"doly_in.*did you mean dolly_in\?"),
        ("object_classes=[persn]", r"persn.*did you mean person\?.*dog, person, sports ball"),
    ],
)
def test_misspelled_word_is_refused_before_anything_is_written(out: str, option: str, message: str):
    with pytest.raises(InputError, match=message):
        curate(out, option)
    assert not selection.has_selection(out)


def test_absent_class_causes_only_a_warning_if_another_one_occurs(out: str, caplog):
    curate(out, "object_classes=[dog, cat, persn]")
    assert read_used_ids(out) == {"a"}
    assert "the class cat or persn (did you mean person?)" in caplog.text


def test_class_filter_is_refused_if_no_object_has_a_class(tmp_path: Path):
    out = write(tmp_path, [row("a"), row("b", object_motion=objects(""))])
    with pytest.raises(InputError, match="object detector"):
        curate(out, "object_classes=[dog]")
