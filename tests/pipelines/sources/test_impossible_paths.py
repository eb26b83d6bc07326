"""A path that can lead to no file costs only its own row of a list, and never counts as trouble with storage."""

import contextlib
import errno
import json
import os
import socket
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.workers import quick
from tests.support.workers.threads import run_annotate
from worldreel.pipelines import sources
from worldreel.shared import files, shards
from worldreel.shared.errors import StorageError

RECIPE = quick.recipe(storage_patience_s=0.1, videos_per_shard=64)


def link(name: str, target: str) -> str:
    os.symlink(target, name)
    return name


def unix_socket(name: str) -> str:
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(name)
    return name


PATHS: dict[str, Callable[[str], str]] = {
    "long name": lambda suffix: "A person walks. " * 20 + suffix,
    "long name in bytes": lambda suffix: "я" * 256 + suffix,
    "long folder": lambda suffix: f"{'a' * 256}/b{suffix}",
    "long path": lambda suffix: f"{'a/' * 2100}b{suffix}",
    "null byte": lambda suffix: f"a\0b{suffix}",
    "loop": lambda suffix: link(f"loop{suffix}", f"loop{suffix}"),
    "loop as a folder": lambda suffix: f"{link(f'circle{suffix}', f'circle{suffix}')}/b{suffix}",
    "link to a long name": lambda suffix: link(f"far{suffix}", "a" * 300),
    "file as a folder": lambda suffix: f"good.mp4/b{suffix}",
    "socket": lambda suffix: unix_socket(f"socket{suffix}"),
}
"""Each function prepares an unusable path with a suffix in the working directory, and returns it."""


def check_that_only_bad_rows_are_lost(folder: Path, column: str, paths: list[str], num_overlong: int) -> None:
    quick.video(folder / "good.mp4", 0, frames=5)
    rows = [{"video": path} for path in paths]
    if column == "poses":
        videos = (quick.video(folder / f"{seed}.mp4", seed, frames=5) for seed in range(1, len(paths) + 1))
        rows = [{"video": video.name, "poses": path, "fx": 50} for video, path in zip(videos, paths)]
    (folder / "list.jsonl").write_text("\n".join(map(json.dumps, [*rows, {"video": "good.mp4"}])))

    for _ in range(2):
        summary = run_annotate(folder / "list.jsonl", folder / "out", RECIPE)

        assert [Path(clip.source).name for clip in shards.read_clips(folder / "out")] == ["good.mp4"]
        left_out = (folder / "out/left_out.csv").read_text().splitlines()[1:]
        assert summary.failed + len(left_out) == len(paths)
        assert sum("such a long name" in line for line in left_out) == num_overlong


@pytest.mark.slow
@pytest.mark.parametrize(("column", "suffixes"), [("video", (".mp4", ".npz", "")), ("poses", (".npz", ".txt"))])
def test_unusable_paths_on_a_disk(column: str, suffixes: tuple[str, ...], tmp_path: Path) -> None:
    with contextlib.chdir(tmp_path):
        paths = [make(suffix) for suffix in suffixes for make in PATHS.values()]
    check_that_only_bad_rows_are_lost(tmp_path, column, paths, num_overlong=4 * len(suffixes))


@pytest.mark.parametrize(("column", "suffix"), [("video", ".mp4"), ("poses", ".npz")])
def test_overlong_keys_in_a_bucket(column: str, suffix: str, bucket: str, tmp_path: Path) -> None:
    check_that_only_bad_rows_are_lost(tmp_path, column, [f"{bucket}/{'я' * 511}{suffix}"], num_overlong=1)


def test_a_name_that_only_some_servers_refuse(bucket: str, tmp_path: Path) -> None:
    check_that_only_bad_rows_are_lost(tmp_path, "video", [f"{bucket}/{'a' * 300}.mp4"], num_overlong=0)


def test_a_video_with_the_longest_name_is_labeled_although_no_sidecar_can_exist(tmp_path: Path) -> None:
    video = quick.video(tmp_path / "short.mp4", 0, frames=5).rename(tmp_path / f"{'a' * 251}.mp4")
    assert run_annotate(video, tmp_path / "out", RECIPE).annotated == 1

    (tmp_path / "list.txt").write_text(video.name)
    assert [entry.uri for entry in sources.entries(str(tmp_path / "list.txt"))] == [str(video)]


def test_a_video_with_the_longest_key_is_labeled(bucket: str, tmp_path: Path) -> None:
    uri = f"{bucket}/{('a' * 199 + '/') * 5}{'a' * 20}.mp4"  # MinIO allows only 255 bytes between two slashes
    files.write_whole(uri, quick.video(tmp_path / "short.mp4", 0, frames=5).read_bytes())
    assert run_annotate(uri, tmp_path / "out", RECIPE).annotated == 1


@pytest.mark.parametrize("code", [errno.EIO, errno.ESTALE, errno.ENOTCONN, errno.ENODEV, errno.EACCES])
def test_an_error_of_a_mount_or_of_permissions_is_trouble_with_storage(code: int) -> None:
    with pytest.raises(StorageError), files.explain_errors("/mnt/a.mp4", "read"):
        raise OSError(code, os.strerror(code))
