"""This machine's copies of files in a bucket."""

import os

from worldreel.shared import files
from worldreel.shared.files import local_copy, paths


def test_local_cache_mirrors_the_bucket_without_downloading_unchanged_files(bucket):
    folder = paths.of(f"{bucket}/model")
    for name in ("same", "replaced", "deleted", "edited here"):
        files.write_whole(folder / name, b"1")
    copy = local_copy.fetch(folder)
    inode = os.stat(copy / "same").st_ino

    files.write_whole(folder / "replaced", b"2")
    files.remove(folder / "deleted")
    (copy / "edited here").write_bytes(b"12")
    contents = {path.name: path.read_bytes() for path in local_copy.fetch(folder).iterdir()}

    assert contents == {"same": b"1", "replaced": b"2", "edited here": b"1"}
    assert os.stat(copy / "same").st_ino == inode
