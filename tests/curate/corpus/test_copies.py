"""Clips that look alike are copies only if their frames show the same recording."""

from pathlib import Path

import cv2
import numpy as np
import pytest

from tests.support.curation import ALL, row, selected
from worldreel.curate import select
from worldreel.curate.corpus.same_footage import Footage, is_same
from worldreel.shared import shards
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.shards import codecs
from worldreel.shared.shards.selection import read_split_keys

HEIGHT, WIDTH = 96, 144
_NOISE = np.random.default_rng(0).integers(30, 220, (16, 24, 3), np.uint8)
ROOM = cv2.resize(_NOISE, (WIDTH, HEIGHT), interpolation=cv2.INTER_CUBIC)


def take(angle: float, count: int = 9, still: int = 0) -> np.ndarray:
    """A fixed camera sees a box, a hundredth of the frame, rest for `still` frames and then leave the center in one direction."""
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
            (name, shards.encode(clip, shards.Store()), row(name, height=rgb.shape[1], width=rgb.shape[2], **columns))
        )
    shards.write_shard(str(out / "shards"), next(iter(clips)), items)
    return str(out)


def dropped(out: str) -> dict[str, list[str]]:
    select.curate(out, ALL)
    return {name: clip["reasons"] for name, clip in selected(out).items() if not clip["keep"]}


@pytest.mark.slow
def test_takes_of_one_camera_stay_and_a_copy_of_any_of_them_goes(tmp_path: Path) -> None:
    clips = {f"take{number}": take(number * np.pi / 4) for number in range(8)}
    clips |= {f"copy{number}": reencoded(resized(clips[f"take{number}"], 80, 120)) for number in (1, 4, 6)}
    expected = {f"copy{number}": [f"duplicates: looks like take{number}"] for number in (1, 4, 6)}
    assert dropped(write(tmp_path, clips, phash=7)) == expected


def test_a_trimmed_copy_with_another_hash_stays_and_shares_its_split(tmp_path: Path) -> None:
    whole = take(0, 13)
    for name, rgb, phash in (
        ("original", whole[:11], 0),
        ("trimmed", whole[2:], 0b111111),
        ("other", take(3), 0b1111 << 9),
    ):
        write(tmp_path, {name: rgb}, phash=phash)
    assert dropped(str(tmp_path)) == {}
    keys = {clip["clip_id"]: clip["split_key"] for clip in read_split_keys(str(tmp_path)).to_pylist()}
    assert keys["original"] == keys["trimmed"] != keys["other"]


def test_embeddings_propose_mirrored_and_cropped_copies_but_do_not_decide(tmp_path: Path) -> None:
    clips = {"left": take(3), "right": take(0), "copy": resized(take(0)[:, 6:-6, -10:8:-1], 84, 126)}
    assert dropped(write(tmp_path, clips, embedding=[1.0, 0.0])) == {"copy": ["duplicates: looks like right"]}


def test_copies_may_be_trimmed_brightened_or_of_another_rate() -> None:
    whole = take(0, 13)
    original = Footage.of(whole[:11], 8)
    assert is_same(original, Footage.of(whole[2:], 8))
    assert is_same(original, Footage.of((whole[:11] * 0.8 + 30).astype(np.uint8), 8))
    assert is_same(original, Footage.of(whole[:11:2], 4))


@pytest.mark.parametrize("other", [take(3, still=5), take(0, still=5)[::-1], take(0, still=9)])
def test_takes_that_share_a_still_beginning_differ(other: np.ndarray) -> None:
    assert not is_same(Footage.of(take(0, still=5), 8), Footage.of(other, 8))


def test_clips_that_cannot_be_read_are_no_copies(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    out = write(tmp_path, {"a": take(0), "b": take(0)}, phash=7)
    assert len(dropped(out)) == 1
    tar = tmp_path / "shards" / "a.tar"
    tar.write_bytes(bytes(tar.stat().st_size))
    assert dropped(out) == {}
    assert "2 clips look like others, but stay because they cannot be read" in caplog.text
