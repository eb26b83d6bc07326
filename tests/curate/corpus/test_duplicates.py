"""Clips that look alike are duplicates only if their frames show the same recording."""

from pathlib import Path

import cv2
import numpy as np
import pytest
from pyarrow import parquet

from tests.support.curation import ALL, row, selected
from worldreel.curate import select
from worldreel.curate.corpus.duplicates.same_footage import Footage, find_overlap
from worldreel.shared import shards
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.shards import codecs, sketch
from worldreel.shared.shards.selection import drop_clips, read_split_keys
from worldreel.shared.source_map import SourceMap

HEIGHT, WIDTH = 96, 144
_NOISE = np.random.default_rng(0).integers(30, 220, (16, 24, 3), np.uint8)
ROOM = cv2.resize(_NOISE, (WIDTH, HEIGHT), interpolation=cv2.INTER_CUBIC)


def fixed_camera_take(angle: float, count: int = 9, still: int = 0) -> np.ndarray:
    """Renders a small box that rests for `still` frames, and then leaves the image center in the direction `angle`."""
    frames = np.repeat(ROOM[None], count, axis=0)
    for number, frame in enumerate(frames):
        distance = 4 * max(number - still, 0)
        x, y = round(66 + distance * np.cos(angle)), round(42 + distance * np.sin(angle))
        frame[y : y + 12, x : x + 12] = (200, 60, 50)
    return frames


def resized(frames: np.ndarray, height: int = HEIGHT, width: int = WIDTH) -> np.ndarray:
    return np.stack([cv2.resize(frame, (width, height), interpolation=cv2.INTER_AREA) for frame in frames])


def reencoded(frames: np.ndarray) -> np.ndarray:
    return codecs.decode_rgb(codecs.encode_rgb(frames, 8, crf=26))


def write(out: Path, clips: dict[str, np.ndarray], **columns: object) -> str:
    items = []
    for name, rgb in clips.items():
        clip = AnnotatedClip(id=name, rgb=rgb, fps=8, source=name, frames=np.arange(len(rgb)))
        items.append(
            (
                name,
                shards.encode(clip, shards.Store()),
                row(name, num_frames=len(rgb), height=rgb.shape[1], width=rgb.shape[2], **columns),
            )
        )
    shards.write_shard(str(out / "shards"), next(iter(clips)), items)
    return str(out)


def curate_and_list_dropped(out: str) -> dict[str, list[str]]:
    select.curate(out, ALL)
    return {name: clip["reasons"] for name, clip in selected(out).items() if not clip["keep"]}


@pytest.mark.slow
def test_deduplication_keeps_different_takes_of_a_fixed_camera_and_drops_their_copies(tmp_path: Path) -> None:
    clips = {f"take{number}": fixed_camera_take(number * np.pi / 4) for number in range(8)}
    clips |= {f"copy{number}": reencoded(resized(clips[f"take{number}"], 80, 120)) for number in (1, 4, 6)}
    expected = {f"copy{number}": [f"duplicates: looks like take{number}"] for number in (1, 4, 6)}
    assert curate_and_list_dropped(write(tmp_path, clips, phash=7)) == expected
    assert len(set(split_keys(tmp_path).values())) == 8


def panning_video(seed: int, count: int = 36) -> np.ndarray:
    """Renders a camera pan over a random landscape."""
    noise = np.random.default_rng(seed).integers(30, 220, (6, 24, 3), np.uint8)
    landscape = cv2.resize(noise, (4 * HEIGHT, HEIGHT), interpolation=cv2.INTER_CUBIC)
    return np.stack([landscape[:, 5 * number : 5 * number + WIDTH] for number in range(count)])


def write_video(out: Path, name: str, frames: np.ndarray, *, scale: int = 1, has_sketch: bool = True) -> None:
    """Cuts clips of 12 frames from a source that is `scale` times as large. Their perceptual hashes are unrelated."""
    mapping = SourceMap.centered((scale * HEIGHT, scale * WIDTH), (HEIGHT, WIDTH))
    hashes = np.random.default_rng(list(name.encode()))
    items = []
    for first in range(0, len(frames) - 11, 12):
        numbers = np.arange(first, first + 12)
        clip = AnnotatedClip(
            id=f"{name}-{first}", rgb=frames[numbers], fps=8, source=name, frames=numbers, source_map=mapping
        )
        columns = row(clip.id, source=name, num_frames=12, phash=int(hashes.integers(2**63)))
        items.append(
            (clip.id, shards.encode(clip, shards.Store()), columns | (sketch.columns(clip) if has_sketch else {}))
        )
    shards.write_shard(str(out / "shards"), name, items)


def split_keys(out: Path) -> dict[str, int]:
    return {clip["source"]: clip["split_key"] for clip in read_split_keys(str(out)).to_pylist()}


@pytest.mark.slow
@pytest.mark.parametrize(("start", "has_sketch"), [(1, True), (6, True), (8, False)])
def test_deduplication_drops_a_trimmed_copy_at_any_start_frame(start: int, has_sketch: bool, tmp_path: Path) -> None:
    for name, frames in (
        ("original", panning_video(0)),
        ("copy", reencoded(panning_video(0)[start:])),
        ("other", panning_video(1, 12)),
    ):
        write_video(tmp_path, name, frames, has_sketch=has_sketch)

    assert set(curate_and_list_dropped(str(tmp_path))) == {"copy-0", "copy-12"}
    keys = split_keys(tmp_path)
    assert keys["original"] == keys["copy"] != keys["other"]


def test_videos_that_share_a_few_frames_both_stay_and_are_split_independently(tmp_path: Path) -> None:
    write_video(tmp_path, "early", panning_video(0)[:12])
    write_video(tmp_path, "late", panning_video(0)[8:20])
    assert curate_and_list_dropped(str(tmp_path)) == {}
    assert len(set(split_keys(tmp_path).values())) == 2


def with_logo(frames: np.ndarray) -> np.ndarray:
    marked = frames.copy()
    marked[:, 4:10, 128:138] = 255
    return marked


def graded(frames: np.ndarray) -> np.ndarray:
    """Tints the top of each frame."""
    tint = np.where(np.arange(HEIGHT)[:, None, None] < HEIGHT // 4, (60, -20, -60), 0)
    return (frames + tint).clip(0, 255).astype(np.uint8)


@pytest.mark.parametrize("edit", [with_logo, graded])
def test_copy_with_a_logo_or_tint_is_kept_in_the_split_of_its_original(edit, tmp_path: Path) -> None:
    write_video(tmp_path, "original", fixed_camera_take(0, 12))
    write_video(tmp_path, "edited", edit(fixed_camera_take(0, 14)[2:]))
    write_video(tmp_path, "other take", edit(fixed_camera_take(3, 12)))

    assert curate_and_list_dropped(str(tmp_path)) == {}
    keys = split_keys(tmp_path)
    assert keys["original"] == keys["edited"] != keys["other take"]


def test_takes_under_the_same_changing_light_do_not_share_a_split(tmp_path: Path) -> None:
    light = np.linspace(0, 1, 12)[:, None, None, None] * np.linspace(-100, 100, WIDTH)[:, None]
    for name, angle in (("right", 0), ("left", 3)):
        write_video(tmp_path, name, (fixed_camera_take(angle, 12) / 4 + 96 + light * 0.9).astype(np.uint8))
    curate_and_list_dropped(str(tmp_path))
    assert len(set(split_keys(tmp_path).values())) == 2


@pytest.mark.parametrize(("large", "small"), ["ab", "ba"])
def test_deduplication_keeps_the_copy_with_the_higher_source_resolution(large: str, small: str, tmp_path: Path) -> None:
    write_video(tmp_path, large, panning_video(0, 12), scale=2)
    write_video(tmp_path, small, panning_video(0, 12))
    assert set(curate_and_list_dropped(str(tmp_path))) == {f"{small}-0"}


@pytest.mark.slow
@pytest.mark.parametrize(("original", "enlarged"), ["ab", "ba"])
def test_deduplication_prefers_the_original_to_an_upscaled_copy(original: str, enlarged: str, tmp_path: Path) -> None:
    grain = np.random.default_rng(0).integers(0, 30, (HEIGHT, WIDTH, 1), np.uint8)
    frames = fixed_camera_take(0, 12) // 2 + grain
    write_video(tmp_path, original, frames)
    write_video(tmp_path, enlarged, resized(resized(frames, 64, 96)), scale=2)

    assert curate_and_list_dropped(str(tmp_path)) == {f"{enlarged}-0": [f"duplicates: looks like {original}-0"]}


@pytest.mark.slow
@pytest.mark.parametrize("amount", [0.3, 1.0])
def test_deduplication_prefers_the_original_to_a_smaller_sharpened_copy(amount: float, tmp_path: Path) -> None:
    tiles = np.random.default_rng(0).integers(0, 50, (12, 18, 1), np.uint8).repeat(3, axis=2)
    frames = panning_video(0, 12) // 4 * 3 + cv2.resize(tiles, (WIDTH, HEIGHT), interpolation=cv2.INTER_NEAREST)
    blurred = (cv2.GaussianBlur(frame, (0, 0), 0.6) for frame in frames)
    sharpened = np.stack([cv2.addWeighted(frame, 1 + amount, soft, -amount, 0) for frame, soft in zip(frames, blurred)])
    write_video(tmp_path, "original", frames, scale=2)
    write_video(tmp_path, "sharpened", sharpened)

    assert set(curate_and_list_dropped(str(tmp_path))) == {"sharpened-0"}


@pytest.mark.slow
def test_deduplication_does_not_mistake_compression_artifacts_for_detail(tmp_path: Path) -> None:
    write_video(tmp_path, "original", panning_video(0, 12), scale=2)
    write_video(tmp_path, "compressed", reencoded(panning_video(0, 12)))
    assert set(curate_and_list_dropped(str(tmp_path))) == {"compressed-0"}


@pytest.mark.slow
def test_one_of_many_duplicates_stays(tmp_path: Path) -> None:
    for number in range(16):
        write_video(tmp_path, f"upload{number}", panning_video(0, 12 + number % 3)[number % 3 :])
    assert len(curate_and_list_dropped(str(tmp_path))) == 15


@pytest.mark.slow
def test_duplicate_search_rebuilds_a_damaged_cache_and_then_reads_no_frames(tmp_path: Path) -> None:
    write_video(tmp_path, "original", panning_video(0, 24), has_sketch=False)
    write_video(tmp_path, "copy", panning_video(0, 24)[5:], has_sketch=False)
    assert set(curate_and_list_dropped(str(tmp_path))) == {"copy-0"}

    for path in tmp_path.glob(".worldreel/copies/*/*"):
        path.write_bytes(b"torn")
    assert set(curate_and_list_dropped(str(tmp_path))) == {"copy-0"}

    # With the shards zeroed, the result can only come from the cache.
    for tar in tmp_path.glob("shards/*.tar"):
        tar.write_bytes(bytes(tar.stat().st_size))
    assert set(curate_and_list_dropped(str(tmp_path))) == {"copy-0"}


def test_removing_a_clip_deletes_it_from_the_duplicate_search_cache(tmp_path: Path) -> None:
    for name in ("stays", "removed"):
        write_video(tmp_path, name, panning_video(0, 12), has_sketch=False)
    curate_and_list_dropped(str(tmp_path))

    drop_clips(str(tmp_path), ["removed-0"])

    remembered = str([parquet.read_table(path).to_pylist() for path in tmp_path.glob(".worldreel/copies/*/*")])
    assert "stays-0" in remembered
    assert "removed-0" not in remembered


def test_overlap_is_found_between_the_even_and_odd_frames_of_a_video() -> None:
    overlap = find_overlap(
        Footage.from_frames(panning_video(0)[:24:2], 8), Footage.from_frames(panning_video(0)[13::2], 8)
    )
    assert np.allclose(overlap, [(0.54, 1), (0, 0.46)], atol=0.05)


def test_clips_that_differ_by_a_small_object_are_not_duplicates() -> None:
    with_box = panning_video(0, 12)
    with_box[:, 40:50, 60:70] = 255
    assert not find_overlap(Footage.from_frames(panning_video(0, 12), 8), Footage.from_frames(with_box, 8))


def slider_take(row: int, start: int) -> Footage:
    """Every second frame of a pan, in which a pale box crosses the frame, partly before a pale wall."""
    noise = np.random.default_rng(0).integers(30, 220, (12, 30, 3), np.uint8)
    room = cv2.resize(noise, (240, HEIGHT), interpolation=cv2.INTER_CUBIC)
    room[:, 90:130] = 200
    frames = np.stack([room[:, 2 * number : 2 * number + WIDTH] for number in range(24)])
    for number, frame in enumerate(frames):
        frame[row : row + 12, 20 + 3 * number : 32 + 3 * number] = 210
    return Footage.from_frames(reencoded(frames[start::2]), 8)


@pytest.mark.slow
def test_clips_with_one_camera_path_but_different_object_paths_are_not_duplicates() -> None:
    first = slider_take(row=20, start=0)
    assert find_overlap(first, slider_take(row=20, start=1))
    assert not find_overlap(first, slider_take(row=60, start=1))


def test_embeddings_propose_mirrored_and_cropped_duplicates_but_do_not_decide(tmp_path: Path) -> None:
    clips = {
        "left": fixed_camera_take(3),
        "right": fixed_camera_take(0),
        "copy": resized(fixed_camera_take(0)[:, 6:-6, -10:8:-1], 84, 126),
    }
    assert curate_and_list_dropped(write(tmp_path, clips, embedding=[1.0, 0.0])) == {
        "copy": ["duplicates: looks like right"]
    }


def test_duplicates_may_be_trimmed_brightened_or_of_another_rate() -> None:
    whole = fixed_camera_take(0, 13)
    original = Footage.from_frames(whole[:11], 8)
    assert find_overlap(original, Footage.from_frames(whole[2:], 8))
    assert find_overlap(original, Footage.from_frames((whole[:11] * 0.8 + 30).astype(np.uint8), 8))
    assert find_overlap(original, Footage.from_frames(whole[:11:2], 4))


@pytest.mark.parametrize(
    "other", [fixed_camera_take(3, still=5), fixed_camera_take(0, still=5)[::-1], fixed_camera_take(0, still=9)]
)
def test_clips_that_share_only_still_frames_are_not_duplicates(other: np.ndarray) -> None:
    assert not find_overlap(Footage.from_frames(fixed_camera_take(0, still=5), 8), Footage.from_frames(other, 8))


def test_deduplication_keeps_unreadable_clips_and_warns(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    out = write(tmp_path, {"a": fixed_camera_take(0), "b": fixed_camera_take(0)}, phash=7)
    assert select.curate(out, ALL, dry_run=True).kept == 1
    tar = tmp_path / "shards" / "a.tar"
    tar.write_bytes(bytes(tar.stat().st_size))
    assert curate_and_list_dropped(out) == {}
    assert "Could not check 2 unreadable clips for duplicates" in caplog.text
