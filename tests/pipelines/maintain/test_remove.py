"""`worldreel remove`."""

from pathlib import Path

import pytest

from tests.support import living
from tests.support.command import refusal, terminal_output, worldreel
from tests.support.workers import quick
from tests.support.workers.threads import run_annotate
from worldreel.pipelines.export.publish.clips import publish
from worldreel.pipelines.export.run import export_all
from worldreel.pipelines.maintain.remove import remove
from worldreel.shared import shards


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
def test_nothing_of_a_removed_video_is_left(source: Path, out: Path, tmp_path: Path) -> None:
    worldreel("curate", out)
    export_all(str(out), str(tmp_path / "x"), "npz", workers=1)
    publish(str(out), str(out / "published" / "me--set"))
    clips = living.clips(out)
    selected = living.selected(out)
    clip_id = clips["a", 0][0]
    assert any(name.startswith("report/clips/") for name in living.files_with(clip_id, out))

    assert "1 video and 2 clips would be removed" in worldreel("remove", out, source / "a.mp4", "--dry-run")
    assert living.clips(out) == clips
    said = terminal_output("remove", out, source / "a.mp4")
    assert "1 video and 2 clips removed" in said
    assert f"exported to {tmp_path}/x" in said
    assert living.files_with(clip_id, out) == {"removed.jsonl", "journal.jsonl"}
    assert living.clips(out) == without(clips, ("a", 0), ("a", 5))
    assert living.selected(out) == without(selected, ("a", 0), ("a", 5))
    assert "2 found" in worldreel("status", out)
    assert (source / "a.mp4").exists()


@pytest.mark.slow
def test_a_removed_video_does_not_come_back_until_that_is_revoked(source: Path, out: Path) -> None:
    remove(str(out), [str(source / "a.mp4")])
    left = living.clips(out)
    living.put(source, a=0, renamed=0)
    assert run_annotate(source, out, retry="failed").videos == 2
    assert living.clips(out) == left

    living.put(source, a=7)  # another video under the same name
    assert run_annotate(source, out).videos == 3
    (out / "removed.jsonl").write_text("")
    assert run_annotate(source, out).videos == 4


def test_a_removed_clip_does_not_come_back_under_another_name_or_recipe(source: Path, out: Path) -> None:
    clips = living.clips(out)
    assert "0 videos and 1 clip removed" in worldreel("remove", out, clips["a", 0][0])
    assert living.clips(out) == without(clips, ("a", 0))
    (source / "a.mp4").rename(source / "z.mp4")
    recipe = quick.recipe()
    run_annotate(source, out, recipe.changed(cut=recipe.cut.changed(height=32)), redo=True)
    assert set(living.clips(out)) == {("z", 5), ("b", 0), ("b", 5), ("c", 0), ("c", 5)}


@pytest.mark.slow
@pytest.mark.parametrize("is_earlier", [False, True], ids=["today", "earlier release"])
def test_missing_videos_are_removed_by_their_list(source: Path, out: Path, is_earlier: bool) -> None:
    if is_earlier:
        living.as_earlier_release(out)
    for name in "ab":
        (source / f"{name}.mp4").unlink()
    run_annotate(source, out)
    worldreel("remove", out, "--list", out / "missing.txt")
    living.put(source, a=0)
    assert run_annotate(source, out).videos == 1
    assert {name for name, _ in living.clips(out)} == {"c"}


def test_a_name_that_the_run_never_had_removes_nothing(source: Path, out: Path, tmp_path: Path) -> None:
    clips = living.clips(out)
    assert "d.mp4: is neither a video nor a clip" in refusal("remove", out, source / "a.mp4", source / "d.mp4")
    assert "there is nothing to remove" in refusal("remove", out)
    assert "was not written by worldreel annotate" in refusal("remove", tmp_path / "nowhere", "a.mp4")
    assert living.clips(out) == clips


def test_clips_that_wait_for_their_shard_are_removed_too(source: Path, tmp_path: Path) -> None:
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
def test_a_prefix_removes_its_clip_and_can_be_repeated(out: Path) -> None:
    clips = living.clips(out)
    clip_id = clips["a", 0][0]

    assert f"is clip {clip_id}" in worldreel("remove", out, clip_id[:6])
    assert "had already been removed" in worldreel("remove", out, clip_id[:6])
    assert living.clips(out) == without(clips, ("a", 0))


@pytest.mark.slow
def test_a_line_of_a_list_or_the_name_of_a_file_is_no_prefix(out: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(out.parent)
    prefix = living.clips(out)["a", 0][0][:6]

    Path("list.txt").write_text(prefix)
    assert "nothing was removed" in worldreel("remove", out, "--list=list.txt", code=1)

    Path(prefix).mkdir()
    assert "nothing was removed" in worldreel("remove", out, prefix, code=1)
