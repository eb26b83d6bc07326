"""A source that states no value changes none."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

import worldreel
from tests.support import living
from tests.support.workers.threads import run_annotate
from worldreel.pipelines.curate import search
from worldreel.pipelines.maintain import comparison, stated
from worldreel.pipelines.maintain.remove import remove
from worldreel.pipelines.sources import Entry, origins
from worldreel.shared import shards
from worldreel.shared.errors import InputError
from worldreel.shared.files import stamps

pytestmark = pytest.mark.usefixtures("with_cached_work")

TABLE = "video,caption,licence,split,dataset,aesthetic,fx\na.mp4,A fence.,MIT,test,own,5.5,100\n"


def read_values(out: Path) -> set[tuple]:
    names = ["caption", "licence", "split", "dataset", "score.aesthetic"]
    return {tuple(row.values()) for row in shards.read_index(out).select(names).to_pylist()}


@pytest.mark.slow
def test_values_survive_every_way_to_name_a_video_until_others_are_stated(tmp_path: Path) -> None:
    def annotate(source: Path) -> None:
        run_annotate(source, out, start_pool=lambda: pytest.fail("something is labeled again"))
        assert read_values(out) == {("A fence.", "MIT", "test", "own", 5.5)}, source

    folder = tmp_path / "in"
    living.put(folder, a=0)
    (folder / "metadata.csv").write_text(TABLE)
    (folder / "a.txt").write_text("The table overrides this caption.")
    run_annotate(folder, out := tmp_path / "out")

    annotate(folder / "*.mp4")
    annotate(folder / "a.mp4")
    (listed := tmp_path / "list.csv").write_text("video,caption,split\nin/a.mp4,,\n")
    annotate(listed)
    (tmp_path / "moved").mkdir()
    (folder / "a.mp4").rename(tmp_path / "moved/b.mp4")
    annotate(tmp_path / "moved")

    listed.write_text("video,caption,split\nmoved/b.mp4,A wall.,train\n")
    run_annotate(listed, out)
    assert read_values(out) == {("A wall.", "MIT", "train", "own", 5.5)}


@pytest.mark.slow
def test_changed_file_stays_in_its_split_but_takes_no_licence_from_other_content(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    living.put(tmp_path, a=0)
    (tmp_path / "list.csv").write_text("video,licence,split\na.mp4,MIT,test\n")
    run_annotate(tmp_path / "list.csv", out := tmp_path / "out")

    living.put(tmp_path, a=1)
    run_annotate(tmp_path / "a.mp4", out, changed="replace")

    assert {(row["licence"], row["split"]) for row in shards.read_index(out).to_pylist()} == {("", "test")}
    assert "a.mp4 has no licence)" in caplog.text


@pytest.mark.slow
def test_changed_file_stays_held_out_although_it_lies_in_train(tmp_path: Path) -> None:
    living.put(tmp_path / "train", a=0)
    (tmp_path / "list.csv").write_text("video,split\ntrain/a.mp4,test\n")
    run_annotate(tmp_path / "list.csv", out := tmp_path / "out")

    living.put(tmp_path / "train", a=1)
    run_annotate(tmp_path / "train", out, changed="keep")

    assert shards.read_index(out)["split"].to_pylist() == ["test"] * 4


@pytest.mark.slow
def test_copy_in_another_source_does_not_take_a_video_out_of_its_split(tmp_path: Path) -> None:
    for split in ("test", "train"):
        living.put(tmp_path / split, a=0)
        run_annotate(tmp_path / split, out := tmp_path / "out")

    assert shards.read_index(out)["split"].to_pylist() == ["test", "test"]


@pytest.mark.slow
@pytest.mark.parametrize("cells", [",", "0.625,", ",100"], ids=["whole", "range", "calibration"])
def test_copy_without_a_split_does_not_carry_a_video_out_of_its_split(cells: str, tmp_path: Path) -> None:
    for folder in ("held", "pool"):
        living.put(tmp_path / folder, a=0)
    (tmp_path / "list.csv").write_text(f"video,end,fx,split\nheld/a.mp4,{cells},test\n")
    run_annotate(tmp_path / "list.csv", out := tmp_path / "out")
    held_out = shards.read_index(out)["clip_id"].to_pylist()

    run_annotate(tmp_path / "pool", out)
    run_annotate(tmp_path / "pool", out, split="train")

    rows = shards.read_index(out).to_pylist()
    assert [(row["clip_id"], row["split"]) for row in rows] == [(clip_id, "test") for clip_id in held_out]


@pytest.mark.slow
def test_held_out_copy_holds_out_a_time_range_and_a_listed_range_of_a_copy_is_another_video(tmp_path: Path) -> None:
    for folder in ("pool", "test", "other"):
        living.put(tmp_path / folder, a=0)
    (listed := tmp_path / "list.csv").write_text("video,end,split\npool/a.mp4,0.625,train\n")
    run_annotate(listed, out := tmp_path / "out")

    run_annotate(tmp_path / "test", out)
    run_annotate(listed, out)
    assert shards.read_index(out)["split"].to_pylist() == ["test"]

    listed.write_text("video,start,split\nother/a.mp4,0.625,train\n")
    run_annotate(listed, out, changed="replace")
    assert sorted(shards.read_index(out)["split"].to_pylist()) == ["test", "train"]


@pytest.mark.slow
@pytest.mark.parametrize("source", ["new", "new.csv"])
def test_ranges_of_one_file_stay_together_until_it_is_gone(source: str, tmp_path: Path) -> None:
    def annotate(source: str) -> set[tuple[str, str]]:
        run_annotate(tmp_path / source, tmp_path / "out")
        rows = shards.read_index(tmp_path / "out").to_pylist()
        return {(Path(row["source"]).parent.name, row["split"]) for row in rows}

    for folder in ("old", "new"):
        living.put(tmp_path / folder, a=0)
    (tmp_path / "old.csv").write_text("video,start,end,split\nold/a.mp4,0,0.625,train\nold/a.mp4,0.625,,test\n")
    (tmp_path / "new.csv").write_text("video,start,end\nnew/a.mp4,0,0.625\nnew/a.mp4,0.625,\n")
    assert annotate("old.csv") == annotate(source) == {("old", "train"), ("old", "test")}

    (tmp_path / "old/a.mp4").unlink()
    assert annotate(source) == {("new", "train"), ("new", "test")}


@pytest.mark.slow
@pytest.mark.parametrize("listed", ["old", "new"])
@pytest.mark.parametrize("rows", [["0,0.625"], ["0,0.625", "0.625,"]], ids=["one range", "both ranges"])
def test_drop_of_either_copy_covers_all_ranges_and_nothing_else(rows: list[str], listed: str, tmp_path: Path) -> None:
    for folder in ("old", "new"):
        living.put(tmp_path / folder, a=0, b=1)
    source = tmp_path / "list.csv"
    source.write_text("video,start,end,split\nold/a.mp4,0,0.625,train\nold/a.mp4,0.625,,test\nold/b.mp4,,,train\n")
    run_annotate(source, out := tmp_path / "out")
    source.write_text("video,start,end\n" + "".join(f"new/a.mp4,{row}\n" for row in rows))
    run_annotate(source, out, changed="keep")

    (tmp_path / "drop.txt").write_text(f"{listed}/a.mp4\n")
    if listed == "new" and len(rows) == 2:  # the copy was skipped
        with pytest.raises(InputError, match=r"such as new/a\.mp4, which is a copy of \S+/old/a\.mp4"):
            living.curate(out, drop_list=str(tmp_path / "drop.txt"))
        (tmp_path / "drop.txt").write_text("old/a.mp4\n")
    living.curate(out, drop_list=str(tmp_path / "drop.txt"))

    assert {Path(clip.source).name for clip in worldreel.read_clips(out, kept=False)} == {"b.mp4"}


@pytest.mark.slow
def test_only_a_drop_list_reaches_other_ranges_and_it_reports_identical_clips(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    living.put(tmp_path, a=0, b=0, c=0)
    (tmp_path / "list.csv").write_text("video,start,end\na.mp4,0,0.625\nb.mp4,0.625,\nc.mp4,0,0.625\n")
    run_annotate(tmp_path / "list.csv", out := tmp_path / "out")
    (listed := tmp_path / "names.txt").write_text("a.mp4\n")

    living.curate(out, keep_list=str(listed))
    assert [Path(clip.source).name for clip in worldreel.read_clips(out, kept=False)] == ["a.mp4"]

    living.curate(out, keep_list=None, drop_list=str(listed))
    assert "Also dropped 1 clip" in caplog.text


@pytest.mark.slow
def test_file_with_other_bytes_is_no_skipped_copy(tmp_path: Path) -> None:
    living.put(tmp_path / "in", a=0)
    run_annotate(tmp_path / "in", out := tmp_path / "out")
    (other := tmp_path / "a.mkv").write_bytes((tmp_path / "in/a.mp4").read_bytes()[::-1])
    (tmp_path / "drop.txt").write_text("a.mkv\n")

    with pytest.raises(InputError, match=r"does not have, such as a\.mkv\. "):
        living.curate(out, drop_list=str(tmp_path / "drop.txt"))
    with pytest.raises(InputError, match="neither a video nor a clip"):
        remove(str(out), [str(other)])


@pytest.mark.slow
def test_most_held_out_of_several_copies_decides_the_split_and_licence_of_a_range(tmp_path: Path) -> None:
    for folder in ("pool", "copies/train", "copies/val"):
        living.put(tmp_path / folder, a=0)
    (tmp_path / "copies/val/a.json").write_text('{"licence": "MIT"}')
    (tmp_path / "list.csv").write_text("video,end,split\npool/a.mp4,0.625,train\n")
    run_annotate(tmp_path / "list.csv", out := tmp_path / "out")

    run_annotate(tmp_path / "copies", out)

    assert [(row["split"], row["licence"]) for row in shards.read_index(out).to_pylist()] == [("validation", "MIT")]


@pytest.mark.slow
@pytest.mark.parametrize(("changed", "folders"), [("replace", {"new"}), ("keep", {"old", "new"})])
def test_corrected_range_of_a_copy_stays_held_out(changed: str, folders: set[str], tmp_path: Path) -> None:
    for folder in ("old", "new"):
        living.put(tmp_path / folder, a=0)
    (listed := tmp_path / "list.csv").write_text("video,end,split\nold/a.mp4,0.625,test\n")
    run_annotate(listed, out := tmp_path / "out")

    listed.write_text("video,start\nnew/a.mp4,0.625\n")
    run_annotate(listed, out, changed=changed)

    rows = shards.read_index(out).to_pylist()
    assert {(Path(row["source"]).parent.name, row["split"]) for row in rows} == {(name, "test") for name in folders}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "second", "split", "licence"),
    [
        ("train,MIT", "test,MIT", "test", "MIT"),
        ("test,MIT", "val,CC0-1.0", "test", ""),
        ("train,MIT", ",", "train", ""),
    ],
)
def test_corrected_range_takes_the_most_held_out_split_and_only_a_common_licence(
    first: str, second: str, split: str, licence: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    living.put(tmp_path, a=0)
    listed = tmp_path / "list.csv"
    listed.write_text(f"video,start,end,split,licence\na.mp4,0,0.625,{first}\na.mp4,0.625,,{second}\n")
    run_annotate(listed, out := tmp_path / "out")

    listed.write_text("video,start\na.mp4,0.5\n")
    run_annotate(listed, out, changed="replace")

    assert {(row["split"], row["licence"]) for row in shards.read_index(out).to_pylist()} == {(split, licence)}
    assert ("had time ranges in several splits" in caplog.text) == (split == "test")
    assert ("a.mp4 has no licence" in caplog.text) == (not licence)


@pytest.mark.slow
def test_copy_with_another_calibration_is_labeled(tmp_path: Path) -> None:
    living.put(tmp_path, a=0, b=0)
    for rows in ("a.mp4,100", "a.mp4,100\nb.mp4,60"):
        (tmp_path / "list.csv").write_text(f"video,fx\n{rows}\n")
        run_annotate(tmp_path / "list.csv", tmp_path / "out")

    assert len(shards.read_index(tmp_path / "out")) == 4


def test_json_file_corrects_its_own_split() -> None:
    old_entry = Entry(uri="/a.mp4", split="test", origins={"split": "*.json"})

    assert stated.keep_split(old_entry, replace(old_entry, split="train")).split == "train"


def test_training_video_follows_a_copy_without_a_split(tmp_path: Path) -> None:
    (path := tmp_path / "a.mp4").touch()
    old_entry = Entry(uri=str(path), split="train", stamp=stamps.read(str(path)))

    assert not comparison.is_copy(old_entry, Entry(uri="/b.mp4"))
    assert comparison.is_copy(replace(old_entry, split="test"), Entry(uri="/b.mp4"))


def test_copy_corrects_the_caption_and_the_dataset() -> None:
    copy = Entry(uri="/b.mp4", caption="new", dataset_name="new")

    corrected = stated.add_values_of_copy(Entry(uri="/a.mp4", caption="old", dataset_name="old"), copy)

    assert corrected == replace(copy, uri="/a.mp4")


@pytest.mark.slow
@pytest.mark.parametrize("splits", [("test", ""), ("", "test"), ("train", "test")])
def test_copy_on_another_disk_corrects_the_licence_and_later_the_split(
    splits: tuple, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    for disk, split, licence in zip(("old", "new"), splits, ("MIT", "CC-BY-NC-4.0")):
        living.put(tmp_path / disk, a=0)
        (tmp_path / f"{disk}.csv").write_text(
            f"video,split,licence,aesthetic\n{disk}/a.mp4,{split},{licence},{len(licence)}\n"
        )
        run_annotate(tmp_path / f"{disk}.csv", out := tmp_path / "out")

    assert {values[1:3] + values[4:] for values in read_values(out)} == {("CC-BY-NC-4.0", "test", 12)}

    (tmp_path / "old/a.mp4").unlink()
    run_annotate(tmp_path / "new.csv", out)
    assert "no longer held out" not in caplog.text

    (tmp_path / "new.csv").write_text("video,split\nnew/a.mp4,train\n")
    run_annotate(tmp_path / "new.csv", out)
    assert set(shards.read_index(out)["split"].to_pylist()) == {"train"}
    assert "1 video no longer held out" in caplog.text


@pytest.mark.slow
def test_split_of_a_mistaken_copy_is_undone_as_advised_but_not_by_a_repeated_command(tmp_path: Path) -> None:
    def annotate(source: Path, split: str | None = None) -> set[str]:
        run_annotate(source, tmp_path / "out", split=split)
        return set(shards.read_index(tmp_path / "out")["split"].to_pylist())

    living.put(folder := tmp_path / "in", a=0)
    annotate(folder, "train")
    living.put(tmp_path / "val", a=0)
    annotate(tmp_path / "val")
    (tmp_path / "val/a.mp4").unlink()
    assert annotate(folder, "train") == {"validation"}
    folder = folder.rename(tmp_path / "moved")
    assert annotate(folder, "train") == {"validation"}

    annotate(folder, "validation")
    assert annotate(folder, "train") == annotate(folder) == {"train"}


@pytest.mark.slow
def test_table_beside_a_pattern_holds_out_a_labeled_video_and_its_new_range_is_refused(tmp_path: Path) -> None:
    living.put(folder := tmp_path / "in", a=0)
    for split in ("train", "test"):
        (folder / "metadata.csv").write_text(f"video,split\na.mp4,{split}\n")
        run_annotate(folder / "*.mp4", out := tmp_path / "out")
    assert shards.read_index(out)["split"].to_pylist() == ["test", "test"]

    (folder / "metadata.csv").write_text("video,end\na.mp4,1\n")
    with pytest.raises(InputError, match="a time range"):
        run_annotate(folder / "*.mp4", out)


@pytest.mark.parametrize(
    ("stored", "in_file", "expected"),
    [
        ("train", "test", "test"),
        ("validation", "test", "test"),
        ("test", "train", "test"),
        ("test", "validation", "test"),
    ],
)
@pytest.mark.parametrize(
    ("file", "keep"), [("metadata.csv", stated.keep_values_of_table), ("metas/*.json", stated.keep_split)]
)
def test_file_beside_a_pattern_can_hold_out_a_video_but_not_release_it(
    stored: str, in_file: str, expected: str, file: str, keep: Callable
) -> None:
    listed = Entry(uri="/in/a.mp4", split=in_file, origins={"split": file})

    assert keep(Entry(uri="/in/a.mp4", split=stored), listed).split == expected


@pytest.mark.slow
def test_clips_are_listed_with_the_new_path_of_a_renamed_video(tmp_path: Path) -> None:
    living.put(folder := tmp_path / "in", a=0)
    run_annotate(folder, out := tmp_path / "out")
    living.curate(out)

    (folder / "a.mp4").rename(folder / "b.mp4")
    run_annotate(folder, out)

    assert [Path(clip["source"]).name for clip in search.list_clips(str(out))] == ["b.mp4"] * 2


@pytest.mark.slow
def test_copy_holds_out_its_original_which_still_gets_corrections(tmp_path: Path) -> None:
    def annotate(source: Path, licence: str) -> None:
        run_annotate(source, out, start_pool=lambda: pytest.fail("something is labeled again"))
        rows = shards.read_index(out).to_pylist()
        values = [(Path(row["source"]).stem, row["split"], row["licence"]) for row in rows]
        assert values == [("a", "test", licence)] * 2

    living.put(folder := tmp_path / "in", a=0)
    (folder / "metadata.csv").write_text("video,split,licence\na.mp4,train,MIT\n")
    run_annotate(folder, out := tmp_path / "out")

    living.put(tmp_path / "test", copy=0)
    for _ in range(2):
        annotate(tmp_path / "test", "MIT")
    (tmp_path / "test/copy.mp4").unlink()
    (folder / "metadata.csv").write_text("video,split,licence\na.mp4,train,CC0-1.0\n")
    annotate(folder, "CC0-1.0")


@pytest.mark.slow
def test_original_that_is_labeled_again_stays_held_out_by_its_new_copy(tmp_path: Path) -> None:
    living.put(folder := tmp_path / "in", a=0)
    (folder / "metadata.csv").write_text("video,fx\na.mp4,100\n")
    run_annotate(folder, out := tmp_path / "out")

    living.put(folder / "test", copy=0)
    (folder / "metadata.csv").write_text("video,fx\na.mp4,60\ntest/copy.mp4,100\n")
    run_annotate(folder, out)

    assert shards.read_index(out)["split"].to_pylist() == ["test", "test"]


@pytest.mark.slow
def test_changed_file_that_a_pattern_names_gets_its_licence_from_the_table_beside_it(tmp_path: Path) -> None:
    for seed, licence in enumerate(("MIT", "CC0-1.0")):
        living.put(folder := tmp_path / "in", a=seed)
        (folder / "metadata.csv").write_text(f"video,licence\na.mp4,{licence}\n")
        run_annotate(folder / "*.mp4", out := tmp_path / "out", changed="keep")

    assert sorted(shards.read_index(out)["licence"].to_pylist()) == ["CC0-1.0"] * 2 + ["MIT"] * 2


@pytest.mark.slow
def test_table_beside_a_pattern_undoes_no_correction_of_a_moved_video(tmp_path: Path) -> None:
    living.put(folder := tmp_path / "in", a=0)
    (folder / "metadata.csv").write_text("video,licence\na.mp4,MIT\n")
    run_annotate(folder / "*.mp4", out := tmp_path / "out")
    (tmp_path / "list.csv").write_text("video,licence\nin/a.mp4,CC-BY-NC-4.0\n")
    run_annotate(tmp_path / "list.csv", out)

    run_annotate(folder.rename(tmp_path / "moved") / "*.mp4", out)

    assert set(shards.read_index(out)["licence"].to_pylist()) == {"CC-BY-NC-4.0"}


@pytest.mark.slow
@pytest.mark.parametrize(("columns", "cells"), [("fx,cx", "100,1"), ("fps", "30")])
def test_value_that_made_a_video_fail_can_be_taken_out(source: Path, tmp_path: Path, columns: str, cells: str) -> None:
    (listed := source / "list.csv").write_text(f"video,{columns}\na.mp4,{cells}\nb.mp4{',' * len(cells.split(','))}\n")
    assert run_annotate(listed, tmp_path / "out").failed

    listed.write_text("video\na.mp4\nb.mp4\n")

    assert run_annotate(listed, tmp_path / "out").failed == 0


@pytest.mark.parametrize(
    ("old_folder", "new_folder", "expected"),
    [
        ("old/train", "new/train", "validation"),
        ("videos/train", "videos/train", "validation"),
        ("new/val", "new/train", "train"),
        ("training/videos/val", "training/videos/train", "train"),
        ("training/videos/val", "videos/train", "train"),
    ],
)
def test_folder_changes_a_split_only_if_the_video_was_moved_into_it(
    old_folder: str, new_folder: str, expected: str
) -> None:
    old_entry = Entry(uri=f"/{old_folder}/a.mp4", split="validation")
    listed = Entry(uri=f"/{new_folder}/b.mp4", split="train")

    assert stated.keep_values(old_entry, replace(listed, origins={"split": origins.FOLDER})).split == expected
    assert stated.keep_values(old_entry, replace(listed, origins={"split": origins.REMEMBERED})).split == "validation"
    assert stated.keep_values(old_entry, listed).split == "train"


@pytest.mark.parametrize("old_folder", ["train", "train/val"])
def test_video_leaves_train_wherever_the_project_lies(old_folder: str) -> None:
    of_folder = {"split": origins.FOLDER}
    old_entry = Entry(uri=f"/dev/videos/{old_folder}/a.mp4", split="train", origins=of_folder)
    listed = Entry(uri="/dev/videos/val/a.mp4", split="validation", origins=of_folder)

    assert stated.keep_values(old_entry, listed).split == "validation"
