"""Writes the lists of videos that both versions label.

A list lies in a folder that is named after its content, so its path identifies the videos in a cache key.
"""

import csv
import hashlib
import tempfile
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

from tests.benchmarks import bench_filmed
from tests.benchmarks.bench_stability import SEARCHED_IMAGES
from tests.benchmarks.comparison.runner import move_into_cache
from worldreel.pipelines.demo import footage
from worldreel.pipelines.evaluate.ground_truth.filmed import RealSequence

SECONDS = 10.0
"""How much of the beginning of a user's video is labeled."""


def list_demo_videos(cache: Path) -> Path:
    for shot in footage.SHOTS:
        shot.video.locate()  # the demo itself would continue without a missing video
    return _store(footage.write_video_list, cache)


def list_sequences(sequences: Mapping[str, RealSequence], cache: Path) -> Path:
    return _store(partial(_write_list, sequences), cache)


def _write_list(sequences: Mapping[str, RealSequence], path: Path) -> None:
    videos = [bench_filmed.write_video(sequence, path.parent, SEARCHED_IMAGES) for sequence in sequences.values()]
    with path.open("w", newline="") as file:
        csv.writer(file).writerows([("video", "start", "end"), *((video.name, 0, SECONDS) for video in videos)])


def _store(write_list: Callable[[Path], None], cache: Path) -> Path:
    with tempfile.TemporaryDirectory(dir=cache) as temporary:
        folder = Path(temporary, "videos")
        folder.mkdir()
        write_list(folder / footage.LIST)
        entry = cache / f"videos-{_hash_folder(folder)}"
        move_into_cache(folder, entry)
    return entry / footage.LIST


def _hash_folder(folder: Path) -> str:
    digest = hashlib.sha256()
    for path in sorted(folder.iterdir()):
        target = path.readlink() if path.is_symlink() else ""
        digest.update(f"{path.name} {target}".encode())
        with path.open("rb") as file:
            digest.update(hashlib.file_digest(file, "sha256").digest())
    return digest.hexdigest()[:20]
