"""What a user drops or holds out does not come back through another video that shows it."""

import json
import random
from pathlib import Path

import numpy as np
import pytest

from tests.curate.corpus.test_duplicates import panning_video, with_logo
from tests.support.curation import ALL, curate_recipe, row, selected, write
from worldreel.curate import select
from worldreel.shared import shards
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.shards import sketch
from worldreel.shared.shards.selection import drop_clips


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

    # A review of `keep` restores a copy.
    assert curate_and_list_kept(tmp_path, **{"original-0": "drop", "marked-0": "keep"}) == {"other-0", "marked-0"}
    assert "Kept 1 clip with the same footage" in caplog.text


@pytest.mark.slow
def test_a_training_video_loses_only_the_held_out_footage(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    write_video(tmp_path, "long", panning_video(0), "train")
    write_video(tmp_path, "short", panning_video(0)[:12], "test")
    assert curate_and_list_kept(tmp_path) == {"short-0", "long-12", "long-24"}
    assert "long in train, like short in test" in caplog.text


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


def test_duplicate_of_a_removed_clip_is_rejected_until_the_original_is_added_again(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    rows = [row("large", phash=1, height=480), row("small", phash=1), row("tiny", phash=1, height=48)]
    out = write(tmp_path, rows)
    assert curate_and_list_kept(out) == {"large"}

    drop_clips(out, ["tiny"])
    assert "also in 1 clip of other videos, such as large" in caplog.text

    drop_clips(out, ["large"])
    write(tmp_path, rows[1:2])
    assert curate_and_list_kept(out) == curate_and_list_kept(out) == set()
    assert selected(out)["small"]["reasons"] == ["removed: looks like large"]

    write(tmp_path, rows[:2])
    assert curate_and_list_kept(out, "duplicates=null") == {"large", "small"}
