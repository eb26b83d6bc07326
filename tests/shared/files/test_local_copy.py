"""This machine's copies of files in a bucket."""

import os

from worldreel.shared import files
from worldreel.shared.files import local_copy, paths


def test_a_copy_follows_the_bucket(bucket):
    folder = paths.of(f"{bucket}/model")
    for name in ("same", "replaced", "deleted", "edited here"):
        files.write_whole(folder / name, b"1")
    copy = local_copy.fetch(folder)
    inode = os.stat(copy / "same").st_ino
    files.write_whole(folder / "replaced", b"2")
    files.remove(folder / "deleted")
    (copy / "edited here").write_bytes(b"12")
    found = {path.name: path.read_bytes() for path in local_copy.fetch(folder).iterdir()}
    assert found == {"same": b"1", "replaced": b"2", "edited here": b"1"}
    assert os.stat(copy / "same").st_ino == inode
