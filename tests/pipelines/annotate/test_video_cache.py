"""A video is read whole only once for its hash, and once for its timestamps, however many rows of a list name it."""

import hashlib
import os
import time
from collections import Counter
from dataclasses import asdict
from pathlib import Path

import numpy as np
import pytest

from tests.support.workers import quick
from tests.support.workers.threads import run_annotate
from worldreel.pipelines.dataset.video_cache import VideoCache
from worldreel.pipelines.sources import Entry
from worldreel.shared import shards, video


@pytest.fixture
def passes(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Counts the passes over whole files. Each lasts long enough for other threads to begin their own."""
    counts = Counter[str]()

    def count(owner: object, name: str) -> None:
        function = getattr(owner, name)

        def counted(*arguments: object, **options: object) -> object:
            counts[name] += 1
            time.sleep(0.05)
            return function(*arguments, **options)

        monkeypatch.setattr(owner, name, counted)

    count(Entry, "hash_content")
    count(video, "probe")
    return counts


@pytest.mark.slow
@pytest.mark.parametrize("first_row", ["", "film.mp4,900,905,beyond the end\n"], ids=["all valid", "first fails"])
def test_workers_share_one_pass_among_the_ranges_of_all_batches(
    first_row: str, passes: Counter[str], tmp_path: Path
) -> None:
    film = quick.video(tmp_path / "film.mp4", 0, frames=30)
    rows = (f"film.mp4,{start},{start + 5},from {start}\n" for start in range(0, 30, 5))
    (tmp_path / "list.csv").write_text(f"video,start_frame,end_frame,caption\n{first_row}{''.join(rows)}")
    out = tmp_path / "out"

    assert run_annotate(tmp_path / "list.csv", out, workers=4).failed == bool(first_row)

    assert passes == {"hash_content": 1, "probe": 1}
    labeled = [row for row in shards.read_index(out).to_pylist() if row["status"] == "annotated"]
    assert {row["first_frame"]: row["caption"] for row in labeled} == {n: f"from {n}" for n in range(0, 30, 5)}
    assert {row["source_sha256"] for row in labeled} == {hashlib.sha256(film.read_bytes()).hexdigest()}
    assert not (out / "artifacts").exists()

    # A new change time makes the next command compare the content.
    passes.clear()
    os.utime(film)
    run_annotate(tmp_path / "list.csv", out, workers=4)
    assert passes == {"hash_content": 1}


def test_the_cache_gives_what_reading_gives_also_after_the_file_has_changed(tmp_path: Path) -> None:
    entry = Entry(uri=str(tmp_path / "film.mp4"), start=0.5)
    for seed, frames in enumerate((12, 20)):
        quick.video(Path(entry.uri), seed, frames=frames)
        for caption, known_as in (("a", ""), ("b", ""), ("b", "elsewhere.mp4")):
            cache = VideoCache(entry, str(tmp_path / "cache"))
            options = {"caption": caption, "licence": "CC0-1.0", "known_as": known_as}

            assert cache.hash_content() == entry.hash_content()
            np.testing.assert_equal(asdict(cache.probe(**options)), asdict(video.probe(entry.uri, **options)))


def test_videos_with_the_same_size_and_time_share_nothing(tmp_path: Path) -> None:
    film = quick.video(tmp_path / "film.mp4", 0, frames=5)
    os.link(film, tmp_path / "link.mp4")

    for uri in (str(film), str(tmp_path / "link.mp4")):
        cache = VideoCache(Entry(uri=uri), str(tmp_path / "cache"))
        assert cache.probe(caption="", licence="").identity == video.probe(uri).identity
