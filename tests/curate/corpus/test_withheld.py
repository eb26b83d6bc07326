"""What a user drops or holds out does not come back through another video that shows it."""

import json
import random
import shutil
from pathlib import Path

import cv2
import numpy as np
import pyarrow as pa
import pytest

from tests.curate.corpus.test_duplicates import ROOM, fixed_camera_take, panning_video, resized, with_logo
from tests.support.curation import ALL, curate_recipe, row, selected, write
from worldreel.curate import select
from worldreel.curate.corpus.footage.datasets import (
    find_copies,
    find_copies_of_removed,
    find_copies_within,
    find_withheld,
    find_withheld_in_mixture,
)
from worldreel.curate.verdicts import reviews
from worldreel.pipelines.maintain import removed
from worldreel.shared import shards
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.shards import removal_searches, replaced, sketch
from worldreel.shared.shards.fingerprints import read_fingerprints
from worldreel.shared.shards.selection import CURATED, drop_clips, read_selection, write_selection
from worldreel.shared.shards.stored_frames import COLUMNS


def curate_and_list_kept(out: Path | str, *options: str, **marks: str) -> set[str]:
    select.curate(str(out), curate_recipe(ALL, ["splits.validation=0", "splits.test=0", *options]), marks=marks)
    return {name for name, clip in selected(str(out)).items() if clip["keep"]}


@pytest.mark.parametrize("seed", range(4))
def test_train_split_has_all_usable_footage_except_copies_of_dropped_or_held_out_clips(
    seed: int, tmp_path: Path
) -> None:
    """Clips without frames are duplicates if their hashes are equal."""
    rng = random.Random(seed)
    hashes = [rng.getrandbits(63) for _ in range(30)]
    footage = {f"clip{number}": rng.choice(hashes) for number in range(90)}
    given_splits = {name: rng.choice([None, None, "train", "train", "train", "validation", "test"]) for name in footage}
    listed, reviewed, failing = (set(rng.sample(sorted(footage), 6)) for _ in range(3))
    rows = [
        row(name, phash=bits, split=given_splits[name], height=rng.choice([96, 240]), fps=8.0 + 16 * (name in failing))
        for name, bits in footage.items()
    ]
    (tmp_path / "drop.txt").write_text("\n".join(listed))
    out = write(tmp_path, rows)

    kept = curate_and_list_kept(out, f"drop_list={tmp_path}/drop.txt", "fps=8", **dict.fromkeys(reviewed, "drop"))

    dropped = {footage[name] for name in listed | reviewed}
    held_out = {footage[name] for name in footage if given_splits[name] in ("validation", "test")}
    in_test = {footage[name] for name in footage if given_splits[name] == "test" and name not in failing}
    by_split = {
        split: sorted(footage[name] for name in kept if selected(out)[name]["split"] == split)
        for split in ("train", "test")
    }
    assert dropped.isdisjoint(footage[name] for name in kept)
    assert by_split["train"] == sorted({footage[name] for name in footage.keys() - failing} - dropped - held_out)
    assert in_test - dropped <= {footage[name] for name in kept if given_splits[name] == "test"}


def write_video(out: Path, name: str, frames: np.ndarray, split: str | None = None) -> None:
    """Clips of 12 frames, which only their sketches propose as duplicates."""
    hashes = np.random.default_rng(list(name.encode()))
    items = []
    for first in range(0, len(frames) - 11, 12):
        numbers = np.arange(first, first + 12)
        clip = AnnotatedClip(id=f"{name}-{first}", rgb=frames[numbers], fps=8, source=name, frames=numbers)
        columns = row(clip.id, source=name, num_frames=12, phash=int(hashes.integers(2**63)), split=split)
        columns |= {"first_frame": first, "last_frame": first + 11}
        items.append((clip.id, shards.encode(clip, shards.Store()), columns | sketch.columns(clip)))
    shards.write_shard(str(out / "shards"), name, items)


@pytest.mark.slow
def test_dropping_a_clip_also_drops_its_trimmed_and_watermarked_copies(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    write_video(tmp_path, "original", panning_video(0)[12:24])
    write_video(tmp_path, "trimmed", panning_video(0)[6:30])
    write_video(tmp_path, "marked", with_logo(panning_video(0)[12:24]))
    write_video(tmp_path, "other", panning_video(1, 12))

    assert curate_and_list_kept(tmp_path, **{"original-0": "drop"}) == {"other-0"}
    assert "Also dropped 3 clips" in caplog.text
    assert selected(str(tmp_path))["marked-0"]["reasons"] == ["dropped: shows footage of original-0"]

    # A review of `keep` restores no copy.
    assert curate_and_list_kept(tmp_path, **{"original-0": "drop", "marked-0": "keep"}) == {"other-0"}
    select.curate(str(tmp_path), ALL, not_copies=["marked-0"])
    assert {name for name, clip in selected(str(tmp_path)).items() if clip["keep"]} == {"other-0", "marked-0"}


@pytest.mark.parametrize("later", ["dropped", "removed", "held out"])
def test_not_a_copy_denies_all_present_matches_and_no_later_one(later: str, tmp_path: Path) -> None:
    def is_kept(*dropped: str, not_copies: tuple[str, ...] = ()) -> bool:
        (tmp_path / "drop.txt").write_text("\n".join(dropped))
        select.curate(out, ALL.changed(drop_list=f"{tmp_path}/drop.txt"), not_copies=not_copies)
        return selected(out)["alike"]["keep"]

    out = write(tmp_path, [row(name, phash=1, source_sha256=name, split="train") for name in ("a", "b", "alike")])
    assert not is_kept("a", "b")
    assert is_kept("a", "b", not_copies=("alike",))
    assert is_kept("a", "b")

    if later == "removed":
        Path(out, "removed.jsonl").write_text(json.dumps({"video": "v.mp4", "sha256": "alike", "clips": ["c"]}))
    else:
        write(tmp_path, [row("c", phash=1, split="test" if later == "held out" else "train")], names="y")
    assert not is_kept("a", "b", *["c"] * (later == "dropped"))


def test_not_a_copy_holds_for_both_clips(tmp_path: Path) -> None:
    out = write(tmp_path, [row("large", phash=1, height=480), row("small", phash=1)])
    select.curate(out, ALL, not_copies=["small"])
    select.curate(out, ALL, marks=reviews.read_stored(out).with_written({"small": "drop"}))
    assert selected(out)["large"]["keep"]


def test_a_clip_that_is_not_a_copy_inherits_no_drop_from_a_replaced_clip(tmp_path: Path) -> None:
    out = write(tmp_path, [row("old", phash=1)])
    select.curate(out, ALL, marks={"old": "drop"})
    replaced.record(out, f"{out}/shards/x-000000.tar", ["old"], "cleared")
    write(tmp_path, [row("alike", phash=1)])

    for not_copies in ([], ["alike"]):
        select.curate(out, ALL, not_copies=not_copies)
        assert selected(out)["alike"]["keep"] == bool(not_copies)


def test_a_denied_match_does_not_hide_a_later_one(tmp_path: Path) -> None:
    """Of the dropped clips that overlap a clip in its video, the search gives only the first."""
    ranges = {"early": (0, 48), "late": (48, 96), "between": (24, 72)}
    rows = [row(name, source="walk.mp4", first_frame=first, last_frame=last) for name, (first, last) in ranges.items()]
    out = write(tmp_path, rows)
    select.curate(out, ALL, marks={"early": "drop"}, not_copies=["between"])
    assert selected(out)["between"]["keep"]

    select.curate(out, ALL, marks=reviews.read_stored(out).with_written({"late": "drop"}))
    assert selected(out)["between"]["reasons"] == ["dropped: shows footage of late"]


def test_keep_does_not_restore_the_duplicate_of_a_removed_clip_but_not_a_copy_does(tmp_path: Path) -> None:
    rows = [row("large", phash=1, height=480), row("small", phash=1)]
    out = write(tmp_path, rows)
    curate_and_list_kept(out, small="keep")
    drop_clips(out, ["large"], {"small": "large"})
    write(tmp_path, rows[1:])

    assert curate_and_list_kept(out, small="keep") == set()
    select.curate(out, ALL, not_copies=["small"])
    assert selected(out)["small"]["keep"]


@pytest.mark.slow
def test_a_training_video_loses_only_the_held_out_footage(tmp_path: Path) -> None:
    write_video(tmp_path, "long", panning_video(0), "train")
    write_video(tmp_path, "short", panning_video(0)[:12], "test")
    assert curate_and_list_kept(tmp_path) == {"short-0", "long-12", "long-24"}


def test_rejecting_a_clip_for_its_labels_or_by_a_keep_list_keeps_its_duplicate(tmp_path: Path) -> None:
    out = write(tmp_path, [row("large", phash=1, height=480), row("small", phash=1)])
    (tmp_path / "keep.json").write_text(json.dumps({"clip_id": "small"}))
    assert (
        curate_and_list_kept(out, large="wrong depth")
        == curate_and_list_kept(out, f"keep_list={tmp_path}/keep.json")
        == {"small"}
    )


def test_the_duplicate_of_a_clip_with_a_refused_licence_is_reported(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    out = write(tmp_path, [row("closed", phash=1, licence="CC-BY-NC-4.0"), row("repost", phash=1)])
    assert curate_and_list_kept(out, "licences.commercial_ok=true") == {"repost"}
    assert "such as repost (matches closed)" in caplog.text


def test_duplicate_of_a_removed_clip_is_rejected_until_the_original_is_added_again(tmp_path: Path) -> None:
    """Here only the selection knows of the removal, as in a folder of an earlier release."""
    rows = [row("large", phash=1, height=480), row("small", phash=1)]
    out = write(tmp_path, rows)
    assert curate_and_list_kept(out) == {"large"}

    drop_clips(out, ["large"], {"small": "large"})
    write(tmp_path, rows[1:])
    assert curate_and_list_kept(out) == curate_and_list_kept(out) == set()
    assert selected(out)["small"]["reasons"] == ["removed: looks like large"]

    write(tmp_path, rows)
    assert curate_and_list_kept(out, "duplicates=null") == {"large", "small"}


def cropped(frames: np.ndarray) -> np.ndarray:
    return resized(frames[:, 9:-9, 14:-14])


def mirrored(frames: np.ndarray) -> np.ndarray:
    return frames[:, :, ::-1].copy()


def subtitled(frames: np.ndarray) -> np.ndarray:
    frames = frames.copy()
    for frame in frames:
        frame[78:] = 0
        cv2.putText(frame, "Hello there", (8, 92), cv2.FONT_HERSHEY_SIMPLEX, 0.55, (255, 255, 255))
    return frames


def write_edited_copies(out: Path) -> set[str]:
    """Writes copies of the start of `panning_video(0)` and one unrelated video, and returns the copies' clip IDs."""
    frames = panning_video(0)[2:14]
    copies = {"mirrored": mirrored(frames), "cropped": cropped(frames), "subtitled": subtitled(frames)}
    for name, copy in (copies | {"both": mirrored(cropped(frames)), "other": panning_video(1, 12)}).items():
        write_video(out, name, copy, "train")
    return {f"{name}-0" for name in (*copies, "both")}


@pytest.mark.slow
@pytest.mark.parametrize(("split", "mark", "reason"), [("test", "keep", "splits"), (None, "drop", "dropped")])
def test_edited_copies_of_withheld_footage_are_dropped(tmp_path: Path, split: str, mark: str, reason: str) -> None:
    copies = write_edited_copies(tmp_path)
    write_video(tmp_path, "original", panning_video(0, 12), split)

    assert curate_and_list_kept(tmp_path, **{"original-0": mark}) - {"original-0"} == {"other-0"}
    assert {selected(str(tmp_path))[copy]["reasons"][0].partition(":")[0] for copy in copies} == {reason}


@pytest.mark.slow
def test_fingerprints_find_edited_copies_without_the_original_frames(tmp_path: Path) -> None:
    copies = write_edited_copies(tmp_path / "new")
    write_video(tmp_path / "old", "original", panning_video(0, 12))
    fingerprints = read_fingerprints(str(tmp_path / "old"), ["original-0"])

    found = find_copies(str(tmp_path / "new"), {*copies, "other-0"}, fingerprints)

    assert found == dict.fromkeys(copies, "original-0")
    assert find_copies(str(tmp_path / "new"), copies, pa.table({"clip_id": ["both-0"]})) == {"both-0": "both-0"}


@pytest.mark.slow
def test_other_takes_of_a_fixed_camera_are_not_copies_with_or_without_frames(tmp_path: Path) -> None:
    for angle in range(6):
        write_video(tmp_path, f"take{angle}", fixed_camera_take(angle, 12), "train" if angle else "test")
    others = {f"take{angle}-0" for angle in range(1, 6)}

    assert curate_and_list_kept(tmp_path) == {"take0-0", *others}
    assert find_copies(str(tmp_path), others, read_fingerprints(str(tmp_path), ["take0-0"])) == {}


@pytest.mark.slow
def test_fingerprints_tell_apart_small_events_before_a_fixed_camera(tmp_path: Path) -> None:
    def event(direction: int) -> np.ndarray:
        frames = np.repeat(ROOM[None], 12, axis=0)
        for number, frame in enumerate(frames):
            x = 66 + 2 * direction * number
            frame[42:46, x : x + 4] = (200, 60, 50)
        return frames

    for name, direction in {"left": -1, "left again": -1, "right": 1, "still": 0, "still again": 0}.items():
        write_video(tmp_path, name, event(direction))
    write_video(tmp_path, "mirrored", event(-1)[:, :, ::-1].copy())
    fingerprints = read_fingerprints(str(tmp_path), ["left-0", "still-0"])

    found = find_copies(str(tmp_path), ["left again-0", "mirrored-0", "right-0", "still again-0"], fingerprints)

    assert found == {"left again-0": "left-0", "mirrored-0": "left-0", "still again-0": "still-0"}


def write_misleading_clip(out: Path, name: str, frames: np.ndarray, sketched: np.ndarray, split: str = "train") -> None:
    """Writes a clip whose sketch is that of other frames, so that frames and fingerprints disagree about it."""
    clip = AnnotatedClip(id=name, rgb=frames, fps=8, source=name, frames=np.arange(12))
    columns = row(name, num_frames=12, last_frame=11, phash=1, split=split, source_sha256=name.split("-")[0])
    columns |= sketch.columns(clip.with_(rgb=sketched))
    shards.write_shard(str(out / "shards"), name, [(name, shards.encode(clip, shards.Store()), columns)])


def delete_clip(out: Path, name: str) -> None:
    for path in out.glob(f"shards/{name}.*"):
        path.unlink()


@pytest.mark.slow
def test_what_remove_found_with_frames_holds_and_fingerprints_judge_later_clips(tmp_path: Path) -> None:
    out, gone, other = tmp_path / "out", panning_video(0, 12), panning_video(1, 12)
    for name, frames in {"gone": gone, "copy": gone, "alike": other, "damaged": other}.items():
        write_misleading_clip(out, name, frames, gone)
    (out / "shards/damaged.tar").write_bytes(bytes((out / "shards/damaged.tar").stat().st_size))

    originals = shards.read_stored_index(out / "shards/gone.tar", COLUMNS)
    copies, search = find_copies_within(str(out), originals)
    assert copies == {"copy": "gone", "damaged": "gone"}
    removal_searches.add(str(out), search)
    removed.add(
        str(out), [removed.Removal(video="v", clip="gone").with_fingerprints({"gone": originals.to_pylist()[0]})]
    )
    delete_clip(out, "gone")

    # New IDs change nothing, nor does a sketch that no longer finds the copy.
    for name, frames, sketched in ("copy", gone, other), ("alike", other, gone):
        delete_clip(out, name)
        write_misleading_clip(out, f"{name}-new", frames, sketched)
        write_misleading_clip(tmp_path / "mixed", f"{name}-mixed", frames, sketched)
    write_misleading_clip(out, "later", other, gone)

    assert set(find_copies_of_removed(str(out))) == {"copy-new", "damaged", "later"}
    assert set(find_withheld_in_mixture([str(out), str(tmp_path / "mixed")])[1]) == {"copy-mixed"}
    assert curate_and_list_kept(out, "duplicates=null") == {"alike-new"}


@pytest.mark.slow
def test_frames_of_the_originals_decide_while_they_are_stored(tmp_path: Path) -> None:
    old, new, seen = tmp_path / "old", tmp_path / "new", panning_video(0, 12)
    write_misleading_clip(old, "seen", seen, seen)
    write_misleading_clip(new, "copy", seen, seen)
    write_misleading_clip(new, "alike", panning_video(1, 12), seen)
    arguments = str(new), ["copy", "alike"], read_fingerprints(str(old), ["seen"]), [f"{old}/shards"]

    assert set(find_copies(*arguments)) == {"copy"}
    shutil.rmtree(old)
    assert set(find_copies(*arguments)) == {"copy", "alike"}


def test_another_folder_withholds_what_it_holds_out_drops_and_removes(tmp_path: Path) -> None:
    splits = {"held": "test", "checked": "validation", "dropped": "train", "trained": "train"}
    other = write(tmp_path / "other", [row(name, source_sha256=name, split=split) for name, split in splits.items()])
    curate_and_list_kept(other, dropped="drop")
    Path(other, "removed.jsonl").write_text(json.dumps({"video": "v.mp4", "sha256": "removed", "clips": ["gone"]}))
    names = [*splits, "removed"]
    out = write(tmp_path / "out", [row(f"like {name}", source_sha256=name) for name in names])
    clip_ids = [f"like {name}" for name in names]

    assert find_withheld(out, clip_ids, other) == {
        "like held": f"shows footage of held, which is in the split test of {other}",
        "like checked": f"shows footage of checked, which is in the split validation of {other}",
        "like dropped": f"shows footage of dropped, which you dropped from {other}",
        "like removed": f"shows footage of gone, which was removed from {other}",
    }
    assert set(find_withheld(out, clip_ids, other, held_out=())) == {"like dropped", "like removed"}


def test_a_selection_of_shards_elsewhere_is_searched_like_its_dataset(tmp_path: Path) -> None:
    out = write(tmp_path / "out", [row("held", source_sha256="a", split="test"), row("own", source_sha256="b")])
    curate_and_list_kept(out)
    rows = [clip | {"shard": f"{out}/{clip['shard']}"} for clip in read_selection(out, CURATED.names).to_pylist()]
    elsewhere = str(tmp_path / "elsewhere")
    write_selection(elsewhere, [pa.Table.from_pylist(rows, CURATED)], CURATED)
    other = write(tmp_path / "other", [row("like held", source_sha256="a")])

    assert find_copies(elsewhere, ["held", "own"], read_fingerprints(other, ["like held"])) == {"held": "like held"}
    assert set(find_withheld(other, ["like held"], elsewhere)) == {"like held"}


def test_rows_of_one_file_share_footage_if_more_than_a_boundary_frame_overlaps(tmp_path: Path) -> None:
    ranges = {"before": (0, 48), "early": (2, 50), "held": (48, 96), "inside": (60, 70), "after": (96, 144)}
    rows = [
        row(name, source="walk.mp4", first_frame=first, last_frame=last, split="test" if name == "held" else "train")
        for name, (first, last) in ranges.items()
    ]
    assert curate_and_list_kept(write(tmp_path, rows)) == {"before", "held", "after"}


def test_a_shared_intro_is_held_out_without_the_other_episodes(tmp_path: Path) -> None:
    def episode(number: int) -> list[dict]:
        facts = {"source": f"{number}.mp4", "split": None if number else "test"}
        own = row(f"own{number}", phash=255 << 8 * (number + 1), first_frame=49, last_frame=97, **facts)
        return [row(f"intro{number}", phash=1, **facts), own]

    out = write(tmp_path, [clip for number in range(3) for clip in episode(number)])
    kept = curate_and_list_kept(out)
    splits = {name: selected(out)[name]["split"] for name in kept}
    assert splits == {"intro0": "test", "own0": "test", "own1": "train", "own2": "train"}

    # An earlier release gave all episodes one key and one split, in which they stay.
    table = read_selection(out, CURATED.names).to_pylist()
    write_selection(
        out, [pa.Table.from_pylist([r | {"split": "test", "split_key": 7} for r in table], CURATED)], CURATED
    )
    for _ in range(2):
        curate_and_list_kept(out)
        assert {clip["split"] for clip in selected(out).values()} == {"test"}


def test_a_random_split_bars_overlaps_too(tmp_path: Path) -> None:
    rows = [
        row(f"{kind}{number}", source=f"{number}.mp4", phash=phash, first_frame=first, last_frame=first + 48)
        for number in range(12)
        for kind, phash, first in (("intro", 1, 0), ("own", 31 << 5 * number + 1, 49))
    ]
    out = write(tmp_path, rows)

    kept = curate_and_list_kept(out, "splits.test=0.4")

    splits = {name: selected(out)[name]["split"] for name in kept}
    assert [split for name, split in splits.items() if name.startswith("intro")] == ["test"]
    assert {splits[f"own{number}"] for number in range(12)} == {"train", "test"}


def test_a_clip_that_fails_a_check_is_allowed_unless_it_shows_withheld_footage(tmp_path: Path) -> None:
    failing = {"score_static_cover": 0.1, "split": "train"}
    rows = [row("held", phash=1, split="test"), row("like held", phash=1, **failing), row("alone", **failing)]
    rows += [row("nsfw", phash=-1, score_nsfw=0.9), row("like nsfw", phash=-1)]
    out = write(tmp_path, [{"score.nsfw": 0.0} | clip for clip in rows])

    assert curate_and_list_kept(out, "checks.image.nsfw.fail_above=0.5") == {"held"}
    table = read_selection(out, ["clip_id", "allowed"])
    assert set(table.filter(table["allowed"])["clip_id"].to_pylist()) == {"held", "alone"}
