"""Repeating `annotate` updates a dataset whose source videos were added, changed, moved, copied or deleted."""

import json
import os
import shutil
import tarfile
from pathlib import Path

import cv2
import numpy as np
import pytest

from tests.support import living
from tests.support.disturbances import panning
from tests.support.workers import quick
from tests.support.workers.threads import failing, run_annotate
from worldreel.pipelines.export.run import export_all
from worldreel.shared import files, privacy, shards, video
from worldreel.shared.errors import InputError
from worldreel.shared.files import buckets, stamps
from worldreel.shared.shards import selection
from worldreel.shared.source_map import load_frames

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("with_cached_work")]

Capture = pytest.CaptureFixture[str]


@pytest.fixture
def out(source: Path, tmp_path: Path) -> Path:
    run_annotate(source, tmp_path / "out")
    return tmp_path / "out"


def annotate_expecting_no_labeling(source: Path | str, out: Path | str) -> None:
    run_annotate(source, out, start_pool=lambda: pytest.fail("something is labeled again"))


def assert_clips_match_their_sources(out: Path) -> None:
    """The source that each clip names must show its frames."""
    errors = [
        np.abs(load_frames(clip, clip.shape[1:]).astype(int) - clip.rgb).mean() for clip in shards.read_clips(out)
    ]
    assert max(errors) < 20  # compression gives 9, another video 80


@pytest.mark.parametrize("is_earlier", [False, True], ids=["today", "earlier release"])
def test_annotate_relabels_an_overwritten_video_with_the_same_size_and_mtime(
    source: Path, out: Path, tmp_path: Path, capsys: Capture, is_earlier: bool
) -> None:
    if is_earlier:
        living.as_earlier_release(out)
    living.curate(out)
    before = living.clips(out)

    times = (source / "a.mp4").stat()
    (source / "a.mp4").write_bytes(living.footage(2))
    os.utime(source / "a.mp4", ns=(times.st_atime_ns, times.st_mtime_ns))

    assert run_annotate(source, out, changed="replace").videos == 2
    assert f"1 video changed since labeling ({source}/a.mp4)" in capsys.readouterr().err

    run_annotate(source, tmp_path / "fresh")
    assert living.clips(out) == living.clips(tmp_path / "fresh") != before
    assert living.ids_in_tars(out) == {clip_id for clip_id, _ in living.clips(out).values()}
    with pytest.raises(InputError, match=r"out of date.*worldreel curate"):
        selection.check_current(out)


def test_changing_a_video_and_its_licence_together_replaces_the_old_clips(source: Path, tmp_path: Path) -> None:
    """The new licence must never be applied to clips of the old footage."""
    out = tmp_path / "out"
    listed = source / "metadata.csv"
    listed.write_text("file_name,licence\na.mp4,CC-BY-NC-4.0\n")
    run_annotate(source, out)
    old_clip_id = living.clips(out)["a", 0][0]

    listed.write_text("file_name,licence\na.mp4,CC0-1.0\n")
    living.put(source, a=2)
    run_annotate(source, out, changed="replace")

    cc0_clips = [clip for clip in shards.read_clips(out) if clip.licence == "CC0-1.0"]
    assert len(cc0_clips) == 2
    assert old_clip_id not in living.ids_in_tars(out)


@pytest.mark.parametrize("is_earlier", [False, True], ids=["today", "earlier release"])
def test_annotate_does_not_relabel_rewritten_or_copied_videos_with_identical_bytes(
    source: Path, out: Path, capsys: Capture, is_earlier: bool
) -> None:
    if is_earlier:
        living.as_earlier_release(out)
    before = living.clips(out)

    living.put(source, a=0, copy=1)
    annotate_expecting_no_labeling(source, out)
    assert living.clips(out) == before
    assert f"{source}/copy.mp4). The dataset already has an identical file" in capsys.readouterr().err

    # Once the original is deleted, its duplicate inherits the clips.
    (source / "b.mp4").unlink()
    annotate_expecting_no_labeling(source, out)
    assert living.clips(out)["copy", 0] == before["b", 0]


def test_copy_in_a_test_folder_holds_out_the_footage_of_a_labeled_video(source: Path, out: Path) -> None:
    living.put(source / "test", copy=1)
    run_annotate(source, out)
    living.curate(out)

    rows = selection.read_selection(out, ["source", "split", "allowed"]).to_pylist()
    assert {Path(row["source"]).stem for row in rows if row["allowed"] and row["split"] == "train"} == {"a"}


def test_annotate_opens_no_video_if_the_source_folder_is_unchanged_or_only_renamed(
    source: Path, out: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    living.put(source, a=0, copy=1)
    annotate_expecting_no_labeling(source, out)

    opened = []
    open_input = files.open_input
    for module in (files, files.reading):
        monkeypatch.setattr(module, "open_input", lambda uri: opened.append(str(uri)) or open_input(uri))

    annotate_expecting_no_labeling(source, out)
    (source / "copy.mp4").unlink()
    annotate_expecting_no_labeling(source.rename(source.with_name("renamed")), out)

    assert [uri for uri in opened if uri.endswith(".mp4")] == []


@pytest.mark.parametrize("is_earlier", [False, True], ids=["today", "earlier release"])
def test_renamed_videos_keep_their_clips_even_if_one_takes_the_name_of_another(
    source: Path, out: Path, is_earlier: bool
) -> None:
    if is_earlier:
        living.as_earlier_release(out)
    before = living.clips(out)

    (source / "b.mp4").rename(source / "c.mp4")
    (source / "a.mp4").rename(source / "b.mp4")
    annotate_expecting_no_labeling(source, out)

    assert living.clips(out) == {({"a": "b", "b": "c"}[name], first): clip for (name, first), clip in before.items()}
    assert_clips_match_their_sources(out)


def test_export_warns_about_moved_source_videos_until_annotate_records_their_new_path(
    source: Path, out: Path, tmp_path: Path, capsys: Capture
) -> None:
    def export() -> str:
        export_all(str(out), str(tmp_path / "x"), "npz", workers=1)
        return "".join(capsys.readouterr())

    elsewhere = source.rename(tmp_path / "elsewhere")
    assert "no such file" in export()
    assert "4 already there" in export()

    # Once the videos are back, the clips are exported again.
    elsewhere.rename(source)
    assert "Exported 4 clips" in export()

    # This time, `annotate` records the move.
    annotate_expecting_no_labeling(source.rename(elsewhere), out)
    assert "no such file" not in export()
    records = [json.loads(path.read_text())["sequences"][0] for path in (tmp_path / "x" / "exported").iterdir()]
    assert {(record["source"], *record["notes"]) for record in records} == {
        (privacy.public_name(str(path)),) for path in elsewhere.glob("*.mp4")
    }


@pytest.mark.parametrize("rows", [None, "a.mp4\n", "a.mp4\nb.mp4\n"], ids=["folder", "row deleted", "row left"])
def test_annotate_reports_a_deleted_video_and_keeps_its_clips(
    source: Path, out: Path, capsys: Capture, rows: str
) -> None:
    before = living.clips(out)
    listed = source / "list.txt"
    (source / "b.mp4").unlink()
    listed.write_text(rows or "")

    for _ in range(2):
        annotate_expecting_no_labeling(listed if rows else source, out)
        assert f"1 video missing ({source}/b.mp4); the clips are kept" in capsys.readouterr().err
    assert living.clips(out) == before

    # Restoring the video ends the report.
    living.put(source, b=1)
    annotate_expecting_no_labeling(source, out)
    assert "video missing" not in capsys.readouterr().err


def test_videos_of_another_source_are_not_missing(out: Path, tmp_path: Path, capsys: Capture) -> None:
    living.put(tmp_path / "tuesday", c=2)
    (out / "missing.txt").write_text("a note of the user")

    assert run_annotate(tmp_path / "tuesday", out).annotated == 6

    printed = capsys.readouterr().err
    assert "2 videos of the dataset not in this source" in printed
    assert "missing (" not in printed
    assert "worldreel remove" not in printed
    assert (out / "missing.txt").read_text() == "a note of the user"


@pytest.mark.parametrize("gone", ["file", "row", "listed file", "file with a failed clip"])
def test_failure_whose_input_has_left_the_source_no_longer_counts(
    source: Path, tmp_path: Path, gone: str, capsys: Capture
) -> None:
    out = tmp_path / "out"
    (listed := source / "list.txt").write_text("a.mp4\nb.mp4\n")
    if gone == "file with a failed clip":
        summary = run_annotate(listed, out, start_pool=failing(quick.recipe(), "annotate", 1))
    else:
        (source / "a.mp4").write_bytes(b"no video")
        summary = run_annotate(listed, out)
    for unchanged in (summary, run_annotate(listed, out)):
        with pytest.raises(InputError, match="1 of"):
            unchanged.refuse_many_failures()

    if gone != "listed file":
        listed.write_text("b.mp4\n")
    if gone != "row":
        (source / "a.mp4").unlink()
    summary = run_annotate(listed, out, retry="failed")

    summary.refuse_many_failures()
    assert summary.failed == (gone != "file")
    capsys.readouterr()
    summary.report()
    assert "--retry" not in capsys.readouterr().err


def test_redo_and_retry_do_not_lose_the_clips_of_a_missing_video(source: Path, tmp_path: Path, capsys: Capture) -> None:
    out = tmp_path / "out"
    recipe = quick.recipe()
    (source / "broken.mp4").write_bytes(b"no video")
    run_annotate(source, out, start_pool=failing(recipe, "annotate", 1))
    before = living.clips(out)
    (source / "a.mp4").unlink()

    with pytest.raises(InputError, match=r"a\.mp4: cannot be read, so --redo would lose its clips"):
        run_annotate(source, out, recipe.changed(cut=recipe.cut.changed(height=32)), redo=True)

    run_annotate(source, out, retry="failed")
    assert "a.mp4: cannot be read, so it is not retried" in capsys.readouterr().err
    assert living.clips(out) == before


def test_annotate_labels_a_corrupt_video_once_its_file_is_replaced(source: Path, tmp_path: Path) -> None:
    (source / "b.mp4").write_bytes(b"no video")
    assert run_annotate(source, tmp_path / "out").failed == 1

    living.put(source, b=1)
    summary = run_annotate(source, tmp_path / "out")

    assert (summary.videos, summary.annotated, summary.failed) == (2, 4, 0)
    assert not list((tmp_path / "out" / "failures").rglob("*.json"))


def test_annotate_relabels_a_frame_folder_whose_images_change_but_keep_their_file_sizes(tmp_path: Path) -> None:
    """The file sizes stay the same, so only the content hash shows the change."""
    folder = tmp_path / "in" / "walk"
    out = tmp_path / "out"
    keys = set()
    folder.mkdir(parents=True)

    for frames in (panning(5, 48, 64), panning(5, 48, 64)[::-1]):
        for number, rgb in enumerate(frames):
            cv2.imwrite(str(folder / f"{number}.bmp"), rgb[..., ::-1])
        run_annotate(folder.parent, out, changed="replace")
        (row,) = shards.read_index(out).to_pylist()
        assert row["source_sha256"] == video.hash_content(str(folder))
        keys.add(row["work_key"])

    assert len(keys) == 2


def test_reordering_the_videos_in_a_source_tar_causes_no_relabeling(source: Path, tmp_path: Path) -> None:
    def pack(*names: str) -> None:
        with tarfile.open(tmp_path / "set.tar", "w") as tar:
            for name in names:
                tar.add(source / f"{name}.mp4", f"{name}.mp4")

    pack("a", "b")
    run_annotate(tmp_path / "set.tar", tmp_path / "out")

    pack("b", "a")
    annotate_expecting_no_labeling(tmp_path / "set.tar", tmp_path / "out")
    assert_clips_match_their_sources(tmp_path / "out")


def test_annotate_recovers_from_a_kill_at_any_write_while_recording_swapped_videos(
    source: Path, out: Path, tmp_path: Path
) -> None:
    """Two videos swap their file names. The resumed command must not apply the swap a second time."""
    before = living.clips(out)
    living.put(source, a=1, b=0)

    for num_writes in range(100):
        copy = shutil.copytree(out, tmp_path / str(num_writes))
        with living.killed_after(num_writes) as kills:
            annotate_expecting_no_labeling(source, copy)
        annotate_expecting_no_labeling(source, copy)
        assert living.clips(copy) == {
            ({"a": "b", "b": "a"}[name], first): clip for (name, first), clip in before.items()
        }
        if not kills:
            break
    assert 5 < num_writes < 99


def test_annotate_lists_an_unchanged_bucket_once_and_requests_no_video(
    bucket: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(buckets, "_COARSE_NS", 0)  # as if the videos were old
    living.put(f"{bucket}/in", a=0, b=1)
    run_annotate(f"{bucket}/in", tmp_path / "out")

    listed = []
    list_remote = files.listing._list_remote
    monkeypatch.setattr(files.listing, "_list_remote", lambda uri, **how: listed.append(uri) or list_remote(uri, **how))
    monkeypatch.setattr(files.reading, "_open_remote", lambda uri: pytest.fail(f"{uri} is read"))
    monkeypatch.setattr(stamps, "read", lambda uri: pytest.fail(f"{uri} costs a request"))

    annotate_expecting_no_labeling(f"{bucket}/in", tmp_path / "out")

    assert listed == [f"{bucket}/in"]
