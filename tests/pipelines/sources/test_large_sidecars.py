"""Of a text beside a video that is too large for a caption, only the start is looked at."""

import tracemalloc
from pathlib import Path

import pytest

from worldreel.pipelines import sources
from worldreel.shared import limits


def read_entry(folder: Path, text: str, encoding: str = "utf-8") -> sources.Entry:
    (folder / "walk.mp4").touch()
    (folder / "walk.txt").write_text(text, encoding)
    (entry,) = sources.entries(str(folder))
    return entry


def test_a_large_text_is_not_loaded(tmp_path: Path) -> None:
    read_entry(tmp_path, "A first call imports what it needs.")
    (tmp_path / "walk.txt").write_text("word " * 1_000_000)

    tracemalloc.start()
    try:
        (entry,) = sources.entries(str(tmp_path))
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert entry.caption == ""
    assert peak_bytes < 2_000_000


@pytest.mark.parametrize("encoding", ["utf-8", "utf-32"])
def test_the_longest_caption_is_read(encoding: str, tmp_path: Path) -> None:
    caption = "\N{DOG}" * limits.MAX_CELL
    assert read_entry(tmp_path, caption, encoding).caption == caption


def test_a_large_file_of_poses_is_still_the_label_file(tmp_path: Path) -> None:
    lines = (f"{33333 * number} 0.5 0.9 0.5 0.5 0 0 1 0 0 0 0 1 0 0 0 0 1 0\n" for number in range(10_000))
    entry = read_entry(tmp_path, "https://www.youtube.com/watch?v=x\n" + "".join(lines))
    assert entry.label_file == str(tmp_path / "walk.txt")


def test_a_large_trajectory_is_recognized_as_poses(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    read_entry(tmp_path, "".join(f"{number / 100} 1.35 0.63 1.63 0 0 0 1\n" for number in range(20_000)))
    assert "To import a TUM or KITTI trajectory" in caplog.text
