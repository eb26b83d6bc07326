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
    """Tells whether a path is on a FUSE mount other than a local disk, such as a mounted bucket.

    On such a mount, `flock` succeeds but does not reach other machines.
    """
    if files.is_remote(folder):
        return False
    path = Path(files.split(folder)[1]).resolve()
    types = {Path(mount.mountpoint): mount.fstype for mount in psutil.disk_partitions(all=True)}
    fstype = next((types[parent] for parent in (path, *path.parents) if parent in types), "")
    return "fuse" in fstype and fstype not in ("fuseblk", "fuse.fuse-overlayfs")


def check(folder: str, *, like_a_disk: bool) -> None:
    """Raises InputError if a folder is on a FUSE mount that lacks file operations which the command needs.

    The mount must be able to rename files. With `like_a_disk`, it must also append to files and rename folders.
    """
    if not is_mounted(folder):
        return

    with files.explain_errors(folder, "write"):
        existing = next(path for path in (Path(folder), *Path(folder).parents) if path.exists())
        probe = Path(tempfile.mkdtemp(prefix=".worldreel-check-", dir=existing))
        try:
            lacking = _find_unsupported_operation(probe / "folder", like_a_disk=like_a_disk)
        finally:
            shutil.rmtree(probe, ignore_errors=True)
    if lacking:
        raise InputError(
            f"{folder}: is on a mount that cannot {lacking}; name the bucket by its address instead, s3://... or gs://..."
        )


def _find_unsupported_operation(folder: Path, *, like_a_disk: bool) -> str:
    """Tries file operations in a new folder, and returns the name of the first that fails, or "" if all work.

    It renames a file. With `like_a_disk`, it also appends to a file and renames the folder.
    """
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
