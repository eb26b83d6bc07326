"""`worldreel remove`."""

import os
import subprocess
from collections import defaultdict
from pathlib import Path
from unittest.mock import patch

import pytest

from tests.support import living
from tests.support.command import refusal, terminal_output, worldreel
from tests.support.workers import quick
from tests.support.workers.threads import run_annotate
from worldreel.annotate.ingest import cut
from worldreel.pipelines.export.publish.clips import publish
from worldreel.pipelines.export.run import export_all
from worldreel.pipelines.maintain.remove import remove
from worldreel.shared import shards
from worldreel.shared.files import temporary
from worldreel.shared.shards import replaced, selection

pytestmark = pytest.mark.usefixtures("with_cached_work")


@pytest.fixture
def source(tmp_path: Path) -> Path:
    living.put(tmp_path / "in", a=0, b=1, c=2)
    return tmp_path / "in"


@pytest.fixture
def out(source: Path, tmp_path: Path) -> Path:
    """One shard of two tars."""
    run_annotate(source, tmp_path / "out")
    living.curate(tmp_path / "out")
    return tmp_path / "out"


def without(clips: dict, *keys: tuple[str, int]) -> dict:
    assert set(keys) <= set(clips)
    return {key: clip for key, clip in clips.items() if key not in keys}


@pytest.mark.slow
def test_remove_deletes_a_videos_clips_from_shards_selection_report_and_publication(
    source: Path, out: Path, tmp_path: Path
) -> None:
    worldreel("curate", out)
    export_all(str(out), str(tmp_path / "x"), "npz", workers=1)
    publish(str(out), str(out / "published" / "me--set"))
    clips = living.clips(out)
    selected = living.selected(out)
    clip_id = clips["a", 0][0]
    assert any(name.startswith("report/clips/") for name in living.files_with(clip_id, out))

    assert "1 video and 2 clips would be removed" in worldreel("remove", out, source / "a.mp4", "--dry-run")
    assert living.clips(out) == clips

    printed = terminal_output("remove", out, source / "a.mp4")
    assert "1 video and 2 clips removed" in printed
    assert f"exported to {tmp_path}/x" in printed
    assert living.files_with(clip_id, out) == {"removed.jsonl", "journal.jsonl"}
    assert living.clips(out) == without(clips, ("a", 0), ("a", 5))
    assert living.selected(out) == without(selected, ("a", 0), ("a", 5))
    assert "2 found" in worldreel("status", out)
    assert (source / "a.mp4").exists()


@pytest.mark.slow
def test_annotate_skips_a_removed_video_by_content_until_removed_jsonl_is_cleared(source: Path, out: Path) -> None:
    remove(str(out), [str(source / "a.mp4")])
    remaining_clips = living.clips(out)

    living.put(source, a=0, renamed=0)
    assert run_annotate(source, out, retry="failed").videos == 2
    assert living.clips(out) == remaining_clips

    living.put(source, a=7)  # another video under the same name
    assert run_annotate(source, out).videos == 3

    (out / "removed.jsonl").write_text("")
    assert run_annotate(source, out).videos == 4


@pytest.mark.slow
def test_removed_clip_stays_removed_after_its_video_is_renamed_and_cut_at_another_size(source: Path, out: Path) -> None:
    clips = living.clips(out)
    assert "0 videos and 1 clip removed" in worldreel("remove", out, clips["a", 0][0])
    assert living.clips(out) == without(clips, ("a", 0))

    (source / "a.mp4").rename(source / "z.mp4")
    recipe = quick.recipe()
    run_annotate(source, out, recipe.changed(cut=recipe.cut.changed(height=32)), redo=True)

    assert set(living.clips(out)) == {("z", 5), ("b", 0), ("b", 5), ("c", 0), ("c", 5)}


@pytest.mark.slow
@pytest.mark.parametrize("is_earlier", [False, True], ids=["today", "earlier release"])
def test_removed_video_stays_out_if_its_deleted_file_returns(source: Path, out: Path, is_earlier: bool) -> None:
    if is_earlier:
        living.as_earlier_release(out)
    for name in "ab":
        (source / f"{name}.mp4").unlink()
    run_annotate(source, out)

    assert "--copies keep" in refusal("remove", out, source / "a.mp4")  # a converted file may follow
    worldreel("remove", out, source / "a.mp4", source / "b.mp4", "--copies=drop")

    living.put(source, a=0)
    assert run_annotate(source, out).videos == 1
    assert {name for name, _ in living.clips(out)} == {"c"}


@pytest.mark.slow
@pytest.mark.parametrize("copies", ["keep", "drop"])
def test_remove_asks_whether_a_converted_video_is_cleared_away_or_taken_down(
    source: Path, out: Path, tmp_path: Path, copies: str
) -> None:
    (source / "converted.mp4").write_bytes(living.footage(0)[:-1] + b"x")
    (source / "a.mp4").unlink()
    run_annotate(source, out)
    living.curate(out)
    worldreel("publish", out, tmp_path / "public", "--all", "--workers=1")
    clips = living.clips(out)

    assert "--copies keep" in refusal("remove", out, source / "a.mp4")
    assert living.clips(out) == clips
    worldreel("remove", out, source / "a.mp4", f"--copies={copies}")

    living.curate(out)
    rows = selection.read_selection(out, ["source", "allowed"]).to_pylist()
    assert {Path(row["source"]).stem for row in rows if row["allowed"]} - {"b", "c"} == (
        {"converted"} if copies == "keep" else set()
    )
    cleared_ids = {clips["a", 0][0], clips["a", 5][0]}
    assert replaced.list_ids(str(out), "cleared") == (cleared_ids if copies == "keep" else set())
    worldreel("publish", out, tmp_path / "public", "--all", "--workers=1")
    assert cleared_ids.isdisjoint(living.ids_in_tars(tmp_path / "public"))


def test_remove_rejects_invalid_arguments_and_removes_nothing(source: Path, out: Path, tmp_path: Path) -> None:
    clips = living.clips(out)
    assert "d.mp4: is neither a video nor a clip" in refusal("remove", out, source / "a.mp4", source / "d.mp4")
    assert "expected keep or drop" in refusal("remove", out, source / "a.mp4", "--copies=yes")
    assert "expected only videos" in refusal("remove", out, clips["a", 0][0], "--copies=keep")
    assert "there is nothing to remove" in refusal("remove", out)
    assert "was not written by worldreel annotate" in refusal("remove", tmp_path / "nowhere", "a.mp4")
    assert living.clips(out) == clips


def test_remove_also_deletes_clips_that_were_labeled_but_not_yet_packed(source: Path, tmp_path: Path) -> None:
    out = tmp_path / "out"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(shards, "write_shard", lambda *_: (_ for _ in ()).throw(KeyboardInterrupt))
        with pytest.raises(KeyboardInterrupt):
            run_annotate(source, out)
    rows = [shards.read_artifact(path)[2] for path in (out / "artifacts").rglob("*.clip")]
    ids = {(Path(row["source"]).stem, row["first_frame"]): row["clip_id"] for row in rows}

    remove(str(out), [str(source / "a.mp4"), ids["b", 5]])
    assert (
        living.files_with(ids["a", 0], out / "artifacts") | living.files_with(ids["b", 5], out / "artifacts") == set()
    )

    run_annotate(source, out)
    assert set(living.clips(out)) == {("b", 0), ("c", 0), ("c", 5)}


@pytest.mark.slow
def test_remove_accepts_an_abbreviated_clip_id_and_is_idempotent(out: Path) -> None:
    clips = living.clips(out)
    clip_id = clips["a", 0][0]

    assert f"is clip {clip_id}" in worldreel("remove", out, clip_id[:20])
    assert "had already been removed" in worldreel("remove", out, clip_id[:20])
    assert living.clips(out) == without(clips, ("a", 0))


@pytest.mark.slow
def test_remove_does_not_expand_a_clip_id_prefix_from_a_list_file_or_an_existing_path(
    out: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(out.parent)
    prefix = living.clips(out)["a", 0][0][:20]

    Path("list.txt").write_text(prefix)
    assert "nothing was removed" in worldreel("remove", out, "--list=list.txt", code=1)

    Path(prefix).mkdir()
    assert "nothing was removed" in worldreel("remove", out, prefix, code=1)


def test_remove_does_not_expand_a_name_that_could_be_a_videos(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each name begins a clip's ID. It is short, a number, a labeled video, or a video in the working directory."""
    names = ["a001bcd", "20240501", "cafe0001", "beef0001"]
    clip_ids = iter(name.ljust(32, "f") for name in names)
    ids_by_clip = defaultdict(lambda: next(clip_ids))
    monkeypatch.setattr(cut, "clip_id", lambda video, frames, *_: ids_by_clip[video.uri, frames[0]])
    monkeypatch.chdir(tmp_path)
    living.put("in", a=0, cafe0001=1)
    living.put(".", beef0001=2)
    run_annotate("in", "out")

    for name in names:
        assert "could be the name of a video" in refusal("remove", "out", name)
    assert len(living.clips("out")) == 4

    assert "1 clip removed" in worldreel("remove", "out", "a001bcdf")


def test_list_may_be_utf16_with_quoted_paths_and_comments(source: Path, out: Path, tmp_path: Path) -> None:
    listed = tmp_path / "takedown.txt"
    listed.write_text(f'# asked for in May\r\n"{source}/a.mp4"\r\n{source}/b.mp4\r\n', encoding="utf-16", newline="")

    worldreel("remove", out, "--list", listed)

    assert {name for name, _ in living.clips(out)} == {"c"}


def test_remove_that_is_refused_because_curate_is_running_removes_nothing(source: Path, out: Path) -> None:
    clips = living.clips(out)

    with selection.write(out):
        assert "another command" in refusal("remove", out, source / "a.mp4")

    assert living.clips(out) == clips
    assert not (out / "removed.jsonl").exists()


def test_dry_run_writes_nothing_not_even_a_lock(source: Path, out: Path) -> None:
    """Permissions would not stop root, so the test looks at the times, which a short-lived file changes too."""
    paths = [out, *out.rglob("*")]
    for path in paths:
        os.utime(path, (0, 0))

    assert "2 clips would be removed" in worldreel("remove", out, source / "a.mp4", "--dry-run")

    assert [path for path in paths if path.stat().st_mtime] == []


def test_remove_deletes_the_temporary_file_of_a_killed_one_but_not_that_of_a_running_process(
    source: Path, out: Path
) -> None:
    with subprocess.Popen(["true"]) as ended, patch("os.getpid", return_value=ended.pid):
        abandoned = out / temporary.name_for("selection.parquet")
    in_use = out / temporary.name_for("notes.txt")
    abandoned.touch()
    in_use.touch()

    remove(str(out), [str(source / "a.mp4")])

    assert list(out.glob(".*.tmp-*")) == [in_use]
