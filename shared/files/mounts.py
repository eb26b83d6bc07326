"""Buckets that are mounted as folders, by rclone, gcsfuse, s3fs or Mountpoint. They can do less than a disk."""

import errno
import os
import shutil
import tempfile
from pathlib import Path

import psutil

from .. import files
from ..errors import InputError

_NO_ROOM = (errno.ENOSPC, errno.EDQUOT)


def is_mounted(folder: files.Uri) -> bool:
    """Whether a path is on a FUSE file system other than a local disk. There, `flock` succeeds but reaches no other machine."""
    if files.is_remote(folder):
        return False
    path = Path(files.split(folder)[1]).resolve()
    types = {Path(mount.mountpoint): mount.fstype for mount in psutil.disk_partitions(all=True)}
    found = next((types[each] for each in (path, *path.parents) if each in types), "")
    return "fuse" in found and found not in ("fuseblk", "fuse.fuse-overlayfs")


def check(folder: str, *, like_a_disk: bool) -> None:
    """Raises InputError if a folder is on a mount that cannot rename files. `like_a_disk`: nor rename folders, or append."""
    if not is_mounted(folder):
        return
    with files.explain_errors(folder, "write"):
        existing = next(path for path in (Path(folder), *Path(folder).parents) if path.exists())
        probe = Path(tempfile.mkdtemp(prefix=".worldreel-check-", dir=existing))
        try:
            lacking = _find_lacking(probe / "folder", like_a_disk=like_a_disk)
        finally:
            shutil.rmtree(probe, ignore_errors=True)
    if lacking:
        raise InputError(
            f"{folder}: is on a mount that cannot {lacking}; name the bucket by its address instead, s3://... or gs://..."
        )


def _find_lacking(folder: Path, *, like_a_disk: bool) -> str:
    """Tries each operation in a new folder, and names the first that fails."""
    folder.mkdir()
    (folder / "old").write_bytes(b"old")
    (folder / "new").write_bytes(b"new")
    operation = "rename files"
    try:
        os.replace(folder / "new", folder / "old")
        if like_a_disk:
            operation = "append to files"
            with (folder / "old").open("ab") as file:
                file.write(b"more")
            operation = "rename folders"
            os.replace(folder, folder.with_name("renamed"))
    except OSError as error:
        if error.errno in _NO_ROOM:
            raise
        return operation
    return ""
