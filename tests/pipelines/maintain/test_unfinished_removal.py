"""A removal holds for every reader from the moment that `worldreel remove` has logged it."""

import os
import shutil
from pathlib import Path
from unittest.mock import patch

import pyarrow as pa
import pytest

import worldreel as api
from tests.support import curation, living
from tests.support.command import refusal, terminal_output, worldreel
from tests.support.workers.threads import run_annotate
from worldreel.pipelines.export.look import find_clip
from worldreel.shared import shards
from worldreel.shared.errors import InputError
from worldreel.shared.shards import selection
from worldreel.train.data.clips import Selection, load_clips

pytestmark = pytest.mark.slow

SPLITS = ("train", "validation", "test")


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = tmp_path_factory.mktemp("unfinished")
    living.put(root / "in", a=0, b=1)
    run_annotate(root / "in", root / "out")
    living.curate(root / "out", min_frames=5, duplicates=None)
    return root / "out"


@pytest.fixture
def out(original: Path, tmp_path: Path) -> Path:
    """A curated dataset of four clips in one tar."""
    return shutil.copytree(original, tmp_path / "out")


def ids_of(rows) -> set[str]:
    return set(rows["clip_id"].to_pylist())


def curate_again(out: Path) -> set[str]:
    living.curate(out)
    (out / "removed.jsonl").unlink()
    return ids_of(selection.read_selection(out))


def train_on(folder: Path, **options) -> set[str]:
    table = Selection(folder, **options)
    return {table.row(int(number))["clip_id"] for number in load_clips(table, SPLITS).row}


def export(source: Path, to: Path, *options: str) -> set[str]:
    worldreel("export", source, "--to", to, "--format=realestate10k", "--size=stored", "--workers=1", *options)
    return {path.stem for path in to.glob("video_clips/*")}


def publish(out: Path) -> set[str]:
    worldreel("publish", out, out.with_name("to"))
    return living.ids_in_tars(out.with_name("to"))


READERS = {
    "shards": lambda out: {clip.id for clip in shards.read_clips(out / "shards", ())},
    "selection": lambda out: ids_of(selection.read_selection(out, ["clip_id"])),
    "read_clips": lambda out: {clip.id for clip in api.read_clips(out, labels=["cameras"])},
    "ClipDataset": lambda out: {item["id"] for item in api.ClipDataset(out, labels=["cameras"])},
    "stream_clips": lambda out: {item["id"] for item in api.stream_clips(out, labels=["cameras"])},
    "clips": lambda out: {line.split()[0] for line in worldreel("clips", out).splitlines()},
    "curate": curate_again,
    "train": train_on,
    "export": lambda out: export(out, out.with_name("to")),
    "export --kept": lambda out: export(out, out.with_name("to"), "--kept"),
    "export of a tar": lambda out: export(next(out.glob("shards/*.tar")), out.with_name("to")),
    "publish": publish,
}


@pytest.mark.parametrize("reader", READERS)
def test_reader_leaves_out_a_video_and_a_clip_whose_removal_was_killed(original: Path, out: Path, reader: str) -> None:
    clips = living.clips(out)

    living.remove_until_logged(out, original.with_name("in") / "a.mp4", clips["b", 0][0])

    assert READERS[reader](out) == {clips["b", 5][0]}


def test_removal_holds_and_is_reported_after_a_truncated_clip_has_stopped_it(out: Path, tmp_path: Path) -> None:
    first, *others, last = shards.read_index(out).to_pylist()
    os.truncate(out / "shards" / last["shard"], last["parts"][1]["offset"])
    assert "truncated" in refusal("remove", out, first["clip_id"])

    printed = terminal_output("publish", out, tmp_path / "to", code=1)

    assert "`worldreel remove` has not finished" in printed
    assert living.ids_in_tars(tmp_path / "to") == {row["clip_id"] for row in others}
    assert "holds no clip" in refusal("look", out, first["clip_id"], "--to", tmp_path / "page")


def test_repeating_a_killed_removal_deletes_the_clip_from_all_files(out: Path) -> None:
    clip_id = living.clips(out)["a", 0][0]
    living.remove_until_logged(out, clip_id)

    assert "1 clip removed" in worldreel("remove", out, clip_id)

    assert living.files_with(clip_id, out) == {"removed.jsonl", "journal.jsonl"}


@pytest.mark.parametrize("is_relative", [False, True])
def test_selection_in_another_folder_follows_the_removals_of_its_shards(out: Path, tmp_path: Path, is_relative) -> None:
    folder = Path("../out") if is_relative else out
    rows = [row | {"shard": str(folder / row["shard"])} for row in selection.read_selection(out).to_pylist()]
    selection.write_selection(tmp_path / "own", [pa.Table.from_pylist(rows, selection.SELECTION)])

    living.remove_until_logged(out, rows[0]["clip_id"])

    assert train_on(tmp_path / "own", shards_elsewhere=True) == {row["clip_id"] for row in rows[1:]}


def test_stream_that_was_created_before_a_removal_asks_to_be_created_again(out: Path) -> None:
    stream = api.stream_clips(out)
    living.remove_until_logged(out, living.clips(out)["a", 0][0])

    with pytest.raises(InputError, match="Create the object again"):
        list(stream)


def test_duplicate_of_a_clip_whose_removal_was_killed_stays_dropped(tmp_path: Path) -> None:
    out = curation.write(tmp_path, [curation.row("large", phash=1, height=480), curation.row("small", phash=1)])
    living.curate(out)
    Path(out, "removed.jsonl").write_text('{"video": "large.mp4", "clip": "large"}')

    living.curate(out)

    assert selection.read_selection(out)["reasons"].to_pylist() == [["removed: looks like large"]]


def test_look_does_not_show_a_removed_clip_that_waits_for_its_shard(original: Path, tmp_path: Path) -> None:
    with patch.object(shards, "write_shard", side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
        run_annotate(original.with_name("in"), tmp_path)
    clip_id = find_clip(str(tmp_path), None)[1].id

    living.remove_until_logged(tmp_path, clip_id)

    assert find_clip(str(tmp_path), None)[1].id != clip_id


def test_unreadable_file_is_reported_although_an_earlier_one_at_its_path_was_removed(
    source: Path, tmp_path: Path
) -> None:
    out = tmp_path / "out"
    (source / "bad.mp4").write_text("first")
    run_annotate(source, out)
    worldreel("remove", out, source / "bad.mp4")
    (source / "bad.mp4").write_text("second")

    run_annotate(source, out)

    assert "bad.mp4" in worldreel("clips", out)


def test_repeating_a_killed_removal_finds_a_video_that_was_renamed_meanwhile(source: Path, tmp_path: Path) -> None:
    out = tmp_path / "out"
    run_annotate(source, out)
    living.remove_until_logged(out, source / "a.mp4")
    (source / "a.mp4").rename(source / "z.mp4")
    run_annotate(source, out)

    worldreel("remove", out, source / "a.mp4")

    assert len(living.ids_in_tars(out)) == 2
