"""The clips of a changed video stay stored, and reach nobody until the user keeps or replaces them."""

import json
import shutil
from pathlib import Path

import cv2
import numpy as np
import pytest

import worldreel
from tests.support import living, scene
from tests.support.command import terminal_output
from tests.support.disturbances import panning
from tests.support.workers import quick
from tests.support.workers.threads import failing, run_annotate
from worldreel.pipelines.export.source import SourceReader
from worldreel.pipelines.maintain.remove import remove
from worldreel.shared import shards
from worldreel.shared.errors import InputError
from worldreel.shared.shards import selection
from worldreel.shared.shards.kept import sampling_weights
from worldreel.train.data.clips import Selection

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("with_cached_work")]

QUESTION = r"a\.mp4\).*--changed keep.*--changed replace"
RECUT = quick.recipe().changed(cut=quick.recipe().cut.changed(height=32))


@pytest.fixture
def out(source: Path, tmp_path: Path) -> Path:
    run_annotate(source, tmp_path / "out")
    return tmp_path / "out"


@pytest.fixture
def old_ids(out: Path) -> set[str]:
    return ids_of(out, "a.mp4")


def ids_of(out: Path, name: str = "") -> set[str]:
    return {clip.id for clip in shards.read_clips(out, ()) if clip.source.endswith(name)}


def change(source: Path, out: Path, seed: int = 2, **options) -> None:
    living.put(source, a=seed)
    with pytest.raises(InputError, match=QUESTION):
        run_annotate(source, out, **options)


def earlier_name(out: Path) -> str:
    (name,) = json.loads((out / "undecided.json").read_text())
    return name


def keep_all(out: Path, **options) -> None:
    """Curates the dataset, and keeps every clip by a review."""
    reviews = out.with_name("reviews.json")
    reviews.write_text(json.dumps(dict.fromkeys(living.ids_in_tars(out), "keep")))
    living.curate(out, reviews=str(reviews), **options)


def test_earlier_clips_stay_stored_until_they_are_kept(source: Path, out: Path, old_ids: set[str]) -> None:
    change(source, out)
    with pytest.raises(InputError, match=QUESTION):
        run_annotate(source, out, start_pool=lambda: pytest.fail("something is labeled again"))
    with pytest.raises(InputError, match=QUESTION):
        run_annotate(source, out, RECUT, redo=True)
    assert living.ids_in_tars(out) - ids_of(out) == old_ids
    assert "--changed keep" in terminal_output("status", out)
    new_ids = ids_of(out, "a.mp4")

    assert run_annotate(source, out, changed="keep").annotated == 6
    run_annotate(source, out)
    assert old_ids | new_ids < {clip.id for clip in worldreel.read_clips(out)}
    assert "--changed" not in terminal_output("status", out)
    with pytest.raises(InputError, match="--redo would lose its clips"):
        run_annotate(source, out, RECUT, redo=True, changed="replace")

    # A third card asks again, and replacing the second leaves the first alone.
    change(source, out, 3)
    run_annotate(source, out, changed="replace")
    assert old_ids < ids_of(out) == living.ids_in_tars(out)
    assert new_ids.isdisjoint(ids_of(out))


@pytest.mark.parametrize("curated", ["never", "before", "after"])
def test_no_consumer_gets_undecided_clips(source: Path, out: Path, old_ids: set[str], curated: str) -> None:
    def exported_ids() -> set[str]:
        terminal_output("export", out, "--format=npz", "--size=stored", "--workers=1", "--to", out.with_name("npz"))
        return {path.stem for path in out.with_name("npz").glob("exported/*.json")}

    def published_ids() -> set[str]:
        terminal_output("publish", out, out.with_name("published"), "--workers=1")
        return living.ids_in_tars(out.with_name("published"))

    def sampled_ids() -> set[str]:
        batches = Selection(out / "selection.parquet").batches(["clip_id"])
        return {name for rows in batches for name in rows["clip_id"].filter(sampling_weights(rows) > 0).to_pylist()}

    def dataset_ids() -> set[str]:
        return {item["id"] for item in worldreel.ClipDataset(out, split="all", labels=["rgb"])}

    consumers = [exported_ids, published_ids, lambda: {clip.id for clip in worldreel.read_clips(out)}]
    consumers.append(lambda: {clip.id for shot in worldreel.read_shots(out) for clip in shot.clips()})
    if curated != "never":
        keep_all(out)
        consumers += [sampled_ids, dataset_ids]
    assert all(old_ids < consume() for consume in consumers)
    other_ids = ids_of(out, "b.mp4")

    change(source, out)
    if curated == "after":
        keep_all(out)
    for consume in consumers:
        assert consume() & (old_ids | other_ids) == other_ids, consume
    assert "is left out" in terminal_output("export", out, min(old_ids), "--to", out.with_name("one"), code=1)

    run_annotate(source, out, changed="keep")
    assert all(old_ids < consume() for consume in consumers)


def test_open_stream_stops_when_its_clips_become_undecided(source: Path, out: Path) -> None:
    keep_all(out)
    stream = worldreel.stream_clips(out, split="all", labels=["rgb"])
    assert len(list(stream)) == 4

    change(source, out)
    with pytest.raises(InputError, match="lost clips"):
        list(stream)


def test_report_shows_no_undecided_clip(source: Path, out: Path, old_ids: set[str]) -> None:
    def shown_ids() -> set[str]:
        return {clip_id for clip_id in living.ids_in_tars(out) if living.files_with(clip_id, out / "report")}

    terminal_output("curate", out)
    assert old_ids < shown_ids()

    change(source, out)
    assert shown_ids() == ids_of(out, "b.mp4")
    terminal_output("curate", out)
    assert shown_ids() == living.ids_in_tars(out) - old_ids


def test_export_never_takes_the_frames_of_the_new_file(source: Path, out: Path, old_ids: set[str]) -> None:
    """The new file differs only in its padding, so no comparison of pixels could tell."""

    def read_source_frames() -> None:
        clip = next(clip for clip in shards.read_clips(out) if clip.id in old_ids)
        SourceReader(str(out)).frames(clip, clip.shape[1:])

    living.put(source, a=0)
    read_source_frames()

    (source / "a.mp4").write_bytes(living.footage(0)[:-1] + b"x")
    with pytest.raises(InputError, match="has changed"):
        read_source_frames()
    run_annotate(source, out, changed="keep")
    with pytest.raises(InputError, match="no such file"):
        read_source_frames()


def test_earlier_file_is_recognized_wherever_it_returns(source: Path, out: Path, old_ids: set[str]) -> None:
    change(source, out)
    second_ids = ids_of(out, "a.mp4")

    change(source, out, 0, start_pool=lambda: pytest.fail("something is labeled again"))
    assert ids_of(out, "a.mp4") == old_ids
    assert living.ids_in_tars(out) - ids_of(out) == second_ids

    living.put(source, second=2)
    run_annotate(source, out, start_pool=lambda: pytest.fail("something is labeled again"))
    assert ids_of(out, "second.mp4") == second_ids


def test_video_that_another_one_has_overwritten_keeps_its_clips(source: Path, out: Path, old_ids: set[str]) -> None:
    (source / "b.mp4").rename(source / "a.mp4")
    with pytest.raises(InputError, match=QUESTION):
        run_annotate(source, out)
    assert old_ids < living.ids_in_tars(out)

    run_annotate(source, out, changed="replace")
    assert old_ids.isdisjoint(living.ids_in_tars(out))


@pytest.mark.parametrize("old_is_moved", [False, True])
def test_frame_folder_with_the_same_file_sizes_gets_other_ids(tmp_path: Path, old_is_moved: bool) -> None:
    folder = tmp_path / "in" / "walk"
    out = tmp_path / "out"
    frames = panning(5, 48, 64)
    pixels_by_id = {}
    for card, images in enumerate((frames, frames[::-1], 255 - frames)):
        if card and old_is_moved:
            folder.rename(folder.with_name(f"card{card}"))
        folder.mkdir(parents=True, exist_ok=True)
        for number, rgb in enumerate(images):
            cv2.imwrite(str(folder / f"{number}.bmp"), rgb)

        run_annotate(folder.parent, out, changed=None if old_is_moved else "keep")

        previous, pixels_by_id = pixels_by_id, {clip.id: clip.rgb.tobytes() for clip in shards.read_clips(out)}
        assert previous.items() < pixels_by_id.items()


def test_npz_file_with_the_same_frames_is_relabeled_without_a_question(tmp_path: Path) -> None:
    path = tmp_path / "in" / "a.npz"
    path.parent.mkdir()
    out = tmp_path / "out"
    clip = scene.clip("lateral", frames=5, height=48, width=64, focal=60.0)
    cameras = {"poses": clip.cameras.world_from_cam, "intrinsics": clip.cameras.intrinsics}
    clips = []
    for scale in (1.0, 1.01):
        np.savez(path, video=clip.rgb, fps=8.0, depth=clip.depth.z * scale, **cameras)
        run_annotate(f"npz:{path.parent}", out)
        clips += shards.read_index(out).select(["clip_id", "source_sha256"]).to_pylist()

    assert clips[0]["clip_id"] == clips[1]["clip_id"]
    assert clips[0]["source_sha256"] != clips[1]["source_sha256"]


def test_changed_video_is_noticed_although_the_list_has_other_time_ranges(source: Path, tmp_path: Path) -> None:
    out = tmp_path / "out"
    (listed := source / "list.csv").write_text("video,start,end\na.mp4,0,0.75\n")
    run_annotate(listed, out)
    old_ids = ids_of(out)

    listed.write_text("video,start,end\na.mp4,0.25,1\n")
    living.put(source, a=2)
    with pytest.raises(InputError, match=QUESTION):
        run_annotate(listed, out)
    assert living.ids_in_tars(out) - ids_of(out) == old_ids


def test_earlier_clips_stay_withheld_until_their_replacement_is_sound(
    source: Path, out: Path, old_ids: set[str]
) -> None:
    living.put(source, a=2)
    with pytest.raises(InputError, match="its old clips are kept"):
        run_annotate(source, out, changed="replace", start_pool=failing(quick.recipe(), "annotate", 1))
    assert living.ids_in_tars(out) - ids_of(out) == old_ids

    with pytest.raises(InputError, match=QUESTION):
        run_annotate(source, out, retry="failed")
    summary = run_annotate(source, out, RECUT, changed="replace", redo=True)
    assert (summary.videos, summary.annotated, summary.failed) == (2, 4, 0)
    assert old_ids.isdisjoint(living.ids_in_tars(out))


def test_shorter_copy_does_not_replace_a_video_that_was_already_partly_usable(source: Path, tmp_path: Path) -> None:
    out = tmp_path / "out"
    quick.video(source / "a.mp4", 0, frames=30)
    (listed := source / "list.csv").write_text("video,start,end\na.mp4,0,10\n")
    run_annotate(listed, out)
    old_ids = ids_of(out)

    quick.video(source / "a.mp4", 0, frames=12)  # the beginning of a stream can be read, and looks complete
    with pytest.raises(InputError, match="its old clips are kept"):
        run_annotate(listed, out, changed="replace")
    assert old_ids < living.ids_in_tars(out)


def test_removed_video_is_no_replacement(source: Path, out: Path, old_ids: set[str]) -> None:
    remove(str(out), [str(source / "b.mp4")])
    (source / "b.mp4").replace(source / "a.mp4")
    with pytest.raises(InputError, match="its old clips are kept"):
        run_annotate(source, out, changed="replace")
    assert (living.ids_in_tars(out), ids_of(out)) == (old_ids, set())


def test_remove_does_not_guess_which_video_a_changed_path_means(source: Path, out: Path, old_ids: set[str]) -> None:
    change(source, out)
    path, name = str(source / "a.mp4"), earlier_name(out)
    with pytest.raises(InputError, match="could mean two videos"):
        remove(str(out), [path])

    both = shutil.copytree(out, out.with_name("both"))
    remove(str(both), [path, name], decision="drop")
    assert living.ids_in_tars(both) == ids_of(out, "b.mp4")

    remove(str(out), [name], decision="drop")
    assert run_annotate(source, out).annotated == 4
    assert old_ids.isdisjoint(living.ids_in_tars(out))


def list_earlier_names(out: Path) -> list[str]:
    return sorted({clip.source for clip in shards.read_clips(out, ()) if "~earlier" in clip.source})


def allowed_ids(out: Path, **options) -> set[str]:
    living.curate(out, **options)
    return {
        row["clip_id"] for row in selection.read_selection(out, ["clip_id", "allowed"]).to_pylist() if row["allowed"]
    }


def test_removing_earlier_versions_leaves_the_corrected_one_usable_with_their_drops(
    source: Path, out: Path, old_ids: set[str]
) -> None:
    (drop_list := out.with_name("drop.txt")).write_text(living.clips(out)["a", 0][0])
    for correction in (b"x", b"y"):
        (source / "a.mp4").write_bytes(living.footage(0)[:-1] + correction)
        run_annotate(source, out, changed="keep")
    run_annotate(source, out)
    living.curate(out)

    with pytest.raises(InputError, match=r"--copies keep.*--copies drop"):
        remove(str(out), list_earlier_names(out))
    remove(str(out), list_earlier_names(out), decision="keep")

    assert old_ids.isdisjoint(living.ids_in_tars(out))
    assert allowed_ids(out) == living.ids_in_tars(out) == ids_of(out, "a.mp4") | ids_of(out, "b.mp4")
    assert allowed_ids(out, drop_list=str(drop_list)) == ids_of(out) - {living.clips(out)["a", 0][0]}


def test_removing_an_earlier_card_bars_its_copies(source: Path, out: Path) -> None:
    (source / "copy.mp4").write_bytes(living.footage(0)[:-1] + b"x")
    change(source, out)

    remove(str(out), [earlier_name(out)], decision="drop")

    assert allowed_ids(out) == ids_of(out, "a.mp4") | ids_of(out, "b.mp4")


def test_clearing_away_undecided_clips_decides_about_them(source: Path, out: Path) -> None:
    change(source, out)

    remove(str(out), [earlier_name(out)], decision="keep")

    assert not (out / "undecided.json").exists()


def test_lost_index_is_not_rebuilt_from_a_changed_video(source: Path, out: Path, old_ids: set[str]) -> None:
    next(out.glob("shards/*.parquet")).unlink()
    living.put(source, a=2)
    with pytest.raises(InputError, match=r"a\.mp4 has changed"):
        run_annotate(source, out)
    assert old_ids < living.ids_in_tars(out)

    living.put(source, a=0)
    assert run_annotate(source, out).annotated == 4


@pytest.mark.parametrize("changed", ["keep", "replace"])
def test_both_versions_keep_the_split_and_the_drop_of_their_path(source: Path, out: Path, changed: str) -> None:
    """The split of this video was itself inherited, so the hash of its content could not restore it."""

    def read_splits() -> set[str]:
        return {row["split"] for row in read_rows()}

    def read_rows() -> list[dict]:
        rows = selection.read_selection(out, ["source", "split", "allowed"]).to_pylist()
        return [row for row in rows if "a.mp4" in row["source"]]

    (drop_list := out.with_name("drop.txt")).write_text("a.mp4\n")
    options = {"splits": {"validation": 0.45, "test": 0.45}, "drop_list": str(drop_list)}
    living.curate(out, **options)
    splits = read_splits()
    for seed in (2, 3, 4):
        change(source, out, seed)
        living.curate(out, **options)
        run_annotate(source, out, changed=changed)
        living.curate(out, **options)
        assert read_splits() == splits
        assert not any(row["allowed"] for row in read_rows())
