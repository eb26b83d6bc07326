"""The user's own decisions: filters on content, lists of clips, and edits of the selection."""

import re
import shutil
from collections.abc import Callable
from pathlib import Path

import pandas as pd
import pyarrow as pa
import pytest
from pyarrow import parquet

from tests.support.curation import ALL, curate_recipe, printed, row, write
from worldreel.curate import select
from worldreel.pipelines.curate import decisions
from worldreel.shared.errors import InputError
from worldreel.shared.shards import selection

pytestmark = pytest.mark.slow


@pytest.fixture
def out(tmp_path: Path) -> str:
    """Three clips. The third is partly usable."""
    turns = {"a": 1.0, "b": 2.0, "c": 99.0}
    rows = [
        row(name, annotators={"cameras": "x"}, score_pose_turn_deg=turn, score_parallax=turn)
        for name, turn in turns.items()
    ]
    return write(tmp_path / "out", rows)


def curate(out: str, *options: str) -> str:
    return "\n".join(printed(select.curate(out, decisions.resolve(out, None, options, None).recipe)))


def read_used_clip_ids(out: str) -> set[str]:
    rows = parquet.read_table(f"{out}/selection.parquet").to_pylist()
    return {row["clip_id"] for row in rows if row["weight"] or row["partial_weight"]}


@pytest.mark.parametrize(
    ("bound", "words", "left"),
    [
        ("parallax.fail_below", "The camera moves too little", "bc"),
        ("parallax.fail_above", "The camera moves too far", "a"),
        ("pose_turn_deg.fail_below", "The score pose_turn_deg is below its threshold", "bc"),
        ("pose_turn_deg.fail_above", "The camera rotates too fast to be tracked", "abc"),
    ],
)
def test_content_filter_drops_a_clip_while_a_label_error_leaves_it_partly_usable(
    out: str, bound: str, words: str, left: str
) -> None:
    verdict = "partly usable" if left == "abc" else "dropped"
    assert f"{verdict}: {words}" in curate(out, f"checks.camera_path.{bound}=1.5")
    assert read_used_clip_ids(out) == set(left)


@pytest.mark.parametrize(
    ("option", "text", "left"),
    [
        ("keep_list", "a\nc\n", "ac"),
        ("keep_list", "Clip ID;keep\na;FALSE\nb;True\n", "b"),
        ("drop_list", ",clip_id,keep\n0,a,True\n1,c,False\n", "b"),
        ("drop_list", "clip_id\n", "abc"),
        ("drop_list", "clip_id,drop\na,no\nb,yes\nc,\n", "ac"),
        ("keep_list", "clip_id,drop\na,no\nb,yes\n", "a"),
        ("keep_list", "clip_id,keep,weight,partial_weight\na,true,0,0\nb,true,1,0\nc,false,0,0\n", "b"),
        ("drop_list", "s3://b/a.mp4\nc\n", "b"),
        ("keep_list", "video,note\nb.mp4,good\n", "b"),
    ],
)
def test_keep_and_drop_lists_of_any_layout_also_apply_to_later_curate_runs(
    out: str, option: str, text: str, left: str, tmp_path: Path
) -> None:
    (tmp_path / "list.csv").write_text(text)

    curate(out, f"{option}={tmp_path}/list.csv")
    curate(out)
    assert read_used_clip_ids(out) == set(left)

    # A list that has disappeared is an error, and is not ignored.
    (tmp_path / "list.csv").unlink()
    with pytest.raises(InputError, match=f"--set {option}=null"):
        curate(out)


@pytest.mark.parametrize(
    ("text", "said"),
    [("x\n", "keeps no clip"), ("0,a\n", "line 1: has several cells"), ("clip_id,keep\na,\n", "true or false")],
)
def test_curate_rejects_a_keep_list_that_is_malformed_or_matches_no_clip(
    out: str, text: str, said: str, tmp_path: Path
) -> None:
    (tmp_path / "list.csv").write_text(text)
    with pytest.raises(InputError, match=said):
        curate(out, f"keep_list={tmp_path}/list.csv")


@pytest.mark.parametrize("option", ["drop_list", "keep_list"])
@pytest.mark.parametrize("entry", ["/elsewhere/a.mp4", "s3://b/", "*.mp4", "typo"])
def test_an_entry_that_fits_nothing_is_refused(out: str, option: str, entry: str, tmp_path: Path) -> None:
    (tmp_path / "list.txt").write_text(f"b\n{entry}\n")
    with pytest.raises(InputError, match=rf"does not have, such as {re.escape(entry)}.*{option}=null"):
        curate(out, f"{option}={tmp_path}/list.txt")


def test_a_partial_copy_only_warns_of_an_entry_that_fits_nothing(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    out = write(tmp_path, [row("a"), row("b")], [row("c")])
    (tmp_path / "shards/x-000001.tar").unlink()
    (tmp_path / "list.txt").write_text("a\ntypo\n")
    curate(out, f"drop_list={tmp_path}/list.txt")
    assert "does not have, such as typo" in caplog.text


@pytest.mark.parametrize("text", ['{"typo": "drop"}', '{"a": "keep", "typo": "drop"}'])
def test_a_drop_review_that_matches_nothing_is_refused(out: str, text: str, tmp_path: Path) -> None:
    (tmp_path / "reviews.json").write_text(text)
    with pytest.raises(InputError, match="does not have, such as typo"):
        select.curate(out, curate_recipe(ALL, [f"reviews={tmp_path}/reviews.json"]))


@pytest.mark.parametrize("option", ["drop_list", "keep_list"])
@pytest.mark.parametrize("has_hashes", [False, True])
def test_a_path_keeps_meaning_its_video_until_its_line_is_deleted(
    option: str, has_hashes: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A clip is named after its video, whose hash is that letter."""

    def find_listed(text: str, **paths: str) -> set[str]:
        rows = [
            row(clip, source=f"/videos/{path}.mp4", source_sha256=clip[0] if has_hashes else None)
            for clip, path in paths.items()
        ]
        (tmp_path / "list.txt").write_text(text)
        curate(write(tmp_path, rows), "duplicates=null", f"{option}={tmp_path}/list.txt")
        used = read_used_clip_ids(str(tmp_path))
        return used if option == "keep_list" else paths.keys() - used

    assert find_listed("one.mp4", a="one", b="two") == {"a"}
    assert find_listed("one.mp4", a="moved/x", a2="moved/x", b="two") == {"a", "a2"}
    if has_hashes:
        assert find_listed("one.mp4", a3="again", b="two") == {"a3"}

    # Another video takes the old name.
    assert find_listed("one.mp4", a="three", b="one") == {"a"}
    assert "one.mp4 still means the video that was last seen at /videos/three.mp4" in caplog.text
    assert find_listed("one.mp4\none.mp4", a="three", b="one") == {"a", "b"}

    assert find_listed("three.mp4", a="three", b="one") == {"a"}
    assert find_listed("one.mp4", a="three", b="one") == {"b"}

    # A corrected file replaces the video.
    assert find_listed("one.mp4", a="three", c="one") == {"c"}


@pytest.mark.parametrize(("option", "left"), [("drop_list", "b"), ("keep_list", "a")])
@pytest.mark.parametrize("meanwhile", ["null", "other.txt"])
def test_a_list_keeps_its_meaning_while_it_is_not_in_use(
    option: str, left: str, meanwhile: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("list.txt").write_text("one.mp4")
    Path("other.txt").write_text("b")
    curate(write(tmp_path, [row("a", source="/one.mp4"), row("b")]), f"{option}=list.txt")
    curate(write(tmp_path, [row("a", source="/moved.mp4"), row("b")]), f"{option}={meanwhile}")

    curate(str(tmp_path), f"{option}=list.txt")
    assert read_used_clip_ids(str(tmp_path)) == {left}


def test_a_path_does_not_come_to_mean_a_copy_of_its_file(tmp_path: Path) -> None:
    (tmp_path / "list.txt").write_text("listed.mp4")
    for clip in ("a", "a", "cut anew"):
        rows = [row(clip, source="/listed.mp4", source_sha256="same"), row("copy", source_sha256="same")]
        curate(write(tmp_path, rows), "duplicates=null", f"keep_list={tmp_path}/list.txt")
        assert read_used_clip_ids(str(tmp_path)) == {clip}


@pytest.mark.parametrize(("option", "left"), [("drop_list", "c"), ("keep_list", "b")])
def test_the_paths_of_another_list_are_read_anew_and_undo_no_drop(option: str, left: str, tmp_path: Path) -> None:
    out = write(tmp_path, [*(row(name, source=f"{tmp_path}/{name}/clip.mp4") for name in "ab"), row("c")])
    for name in "ab":
        (tmp_path / name).mkdir()
        (tmp_path / name / "list.txt").write_text("clip.mp4")
        curate(out, f"{option}={tmp_path}/{name}/list.txt")
    assert read_used_clip_ids(out) == set(left)


def test_drop_list_needs_a_longer_path_if_a_file_name_matches_two_videos(tmp_path: Path) -> None:
    out = write(tmp_path, [row(name, source=f"/videos/{name}/cafe\u0301.mp4") for name in "ab"])
    (tmp_path / "list.txt").write_text("café.mp4\n")
    with pytest.raises(InputError, match="fits both"):
        curate(out, f"drop_list={tmp_path}/list.txt")

    (tmp_path / "list.txt").write_text("a/café.mp4\n")
    curate(out, f"drop_list={tmp_path}/list.txt")
    assert read_used_clip_ids(out) == {"b"}


def test_the_column_keep_of_a_drop_list_is_reported(out: str, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "list.csv").write_text("clip_id,keep\na,true\n")
    curate(out, f"drop_list={tmp_path}/list.csv")
    assert "drops 1 row whose column keep is true" in caplog.text


@pytest.mark.parametrize(
    ("name", "save"),
    [
        ("copy.parquet", pd.DataFrame.to_parquet),
        ("copy.csv", pd.DataFrame.to_csv),
        ("copy.json", lambda table, file: table.to_json(file, orient="records", lines=True)),
        ("parts", lambda table, file: table.to_parquet(file, partition_cols=["split", "keep"])),
    ],
)
def test_using_a_copy_of_the_selection_as_keep_list_changes_nothing(
    out: str, name: str, save: Callable, tmp_path: Path
) -> None:
    curate(out)
    before = pd.read_parquet(f"{out}/selection.parquet")
    save(before, tmp_path / name)

    assert "newly" not in curate(out, f"keep_list={tmp_path / name}")
    pd.testing.assert_frame_equal(pd.read_parquet(f"{out}/selection.parquet"), before)


def test_comparison_with_the_previous_selection_counts_partly_usable_clips(out: str) -> None:
    curate(out)
    assert "0 newly kept, 1 newly dropped." in curate(out, "partial_weight=0")
    assert "1 newly partly usable, 0 newly dropped." in curate(out, "partial_weight=0.5")


@pytest.mark.parametrize("program", ["pandas", "arrow"])
def test_curate_refuses_to_overwrite_a_hand_edited_selection_but_accepts_a_copy_as_keep_list(
    out: str, program: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    curate(out, "pixels.min_confidence=0.5")
    file = f"{out}/selection.parquet"
    selection.drop_clips(out, ["other"])
    assert not selection.is_edited(out)

    if program == "pandas":
        pd.read_parquet(file).assign(keep=lambda table: table["clip_id"] == "a").to_parquet(file)
    else:
        parquet.write_table(parquet.read_table(file, filters=[("clip_id", "=", "a")]), file, compression="zstd")
    selection.drop_clips(out, ["other"])
    selection.check_current(out)
    assert "was edited" in caplog.text
    assert ("dropped its pixel filter" in caplog.text) == (program == "pandas")

    with pytest.raises(InputError, match="would overwrite the edit"):
        curate(out)
    with pytest.raises(InputError, match="Copy it"):
        curate(out, f"keep_list={file}")

    curate(out, f"keep_list={shutil.copy(file, tmp_path)}")
    assert read_used_clip_ids(out) == ({"a", "c"} if program == "pandas" else {"a"})  # the row of c was not touched
    assert not selection.is_edited(out)


def _without_metadata(table: pa.Table, footer: dict[bytes, bytes]) -> pa.Table:
    return table.replace_schema_metadata()


def _with_the_whole_footer(table: pa.Table, footer: dict[bytes, bytes]) -> pa.Table:
    return table.replace_schema_metadata({key: value for key, value in footer.items() if key != b"ARROW:schema"})


@pytest.mark.parametrize("restore", [_without_metadata, _with_the_whole_footer])
@pytest.mark.parametrize(("column", "value"), [("keep", False), ("split", "test"), ("shard_version", "x")])
def test_hand_edited_selection_is_detected_with_or_without_its_parquet_metadata(
    out: str, restore: Callable[..., pa.Table], column: str, value: object, caplog: pytest.LogCaptureFixture
) -> None:
    curate(out)
    file = f"{out}/selection.parquet"
    table = parquet.read_table(file)
    values = pa.array([value] * len(table), table[column].type)
    table = table.set_column(table.column_names.index(column), column, values)
    parquet.write_table(restore(table, parquet.read_metadata(file).metadata), file, compression="zstd")

    for _ in range(2):
        with pytest.raises(InputError, match="would overwrite the edit"):
            curate(out)
        selection.drop_clips(out, ["other"])
    selection.check_current(out)
    assert "was edited" in caplog.text
