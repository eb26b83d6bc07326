"""Mounted buckets. Mounting needs privileges, so a folder is entered into the table of mounts instead."""

import errno
import os
from types import SimpleNamespace

import psutil
import pytest

from worldreel.pipelines.dataset import journal
from worldreel.shared import output
from worldreel.shared.errors import InputError
from worldreel.shared.output import kinds


@pytest.fixture
def mount(tmp_path, monkeypatch):
    table = [*psutil.disk_partitions(all=True), SimpleNamespace(mountpoint=str(tmp_path), fstype="fuse.rclone")]
    monkeypatch.setattr(psutil, "disk_partitions", lambda all: table)
    return tmp_path


def test_mounted_bucket_is_locked_with_heartbeat_files(mount):
    with output.write(mount / "out", kinds.ANNOTATION):
        (lock,) = mount.glob("out/.worldreel/annotation/lock*")
        assert "heartbeats" in lock.read_text()


@pytest.mark.parametrize(
    ("kind", "fails", "what"), [(kinds.EXPORT, os.path.isfile, "files"), (kinds.TRAINING, os.path.isdir, "folders")]
)
def test_mounted_bucket_that_cannot_rename_is_rejected_as_output_folder(mount, monkeypatch, kind, fails, what):
    def replace(old, new):
        if fails(old):
            raise OSError(errno.ENOSYS, "Function not implemented")
        os.rename(old, new)

    monkeypatch.setattr(os, "replace", replace)
    with pytest.raises(InputError, match=f"cannot rename {what}; .* address"), output.write(mount / "out", kind):
        pass
    assert not os.listdir(mount)


def test_journal_on_a_mounted_bucket_writes_new_files_instead_of_appending(mount):
    (mount / "recipe.yaml").touch()
    for number in range(2):
        journal.record(str(mount), "exported", to=number)
    assert len(os.listdir(mount / "journal")) == 2
    assert [event["to"] for event in journal.read(str(mount), "exported")] == [0, 1]
