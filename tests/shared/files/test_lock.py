"""One writer at a time in one folder, on a disk and in a bucket."""

import errno
import fcntl
import json
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from worldreel.shared import files
from worldreel.shared.errors import InputError
from worldreel.shared.files import lock
from worldreel.shared.files.lock import Lock, is_locked


@pytest.fixture(autouse=True)
def quick_heartbeats(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lock, "HEARTBEAT_SECONDS", 0.2)
    monkeypatch.setattr(lock, "STALE_SECONDS", 2.0)
    monkeypatch.setattr(lock, "_POLL_SECONDS", 0.1)
    monkeypatch.setattr(lock, "_FLOCK_SECONDS", 0.1)


@pytest.fixture(params=["disk", "bucket"])
def folder(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    return str(tmp_path / "out") if request.param == "disk" else f"{request.getfixturevalue('bucket')}/out"


def test_folder_lock_falls_back_to_heartbeat_files_without_flock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.ENOSYS, "Function not implemented")

    (tmp_path / "lock").touch()  # as a holder on another kind of disk left it
    monkeypatch.setattr(fcntl, "flock", refuse)
    test_folder_lock_rejects_a_second_writer_until_it_is_released(str(tmp_path / "out"))
    assert not is_locked(tmp_path)
    assert not list((tmp_path / "out").iterdir())


def test_folder_lock_rejects_a_second_writer_until_it_is_released(folder: str) -> None:
    assert not is_locked(folder)
    with Lock(folder) as held:
        with pytest.raises(InputError, match=r"out: another command is at work here( \(process \d+\))?; wait for it"):
            Lock(folder).__enter__()
        assert is_locked(folder)
        held.check()
    assert not is_locked(folder)
    with Lock(folder):
        pass


_HOLD = """
import os, sys, time
from worldreel.shared.files.lock import Lock
held = Lock(sys.argv[1]).__enter__()
if os.fork() == 0:
    print(os.getpid(), flush=True)
    time.sleep(30)
time.sleep(30)
"""


def test_folder_lock_is_free_as_soon_as_its_holder_is_killed(folder: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lock, "STALE_SECONDS", 1e9)
    command = [sys.executable, "-W", "ignore", "-c", _HOLD, folder]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as holder:
        assert holder.stdout is not None
        child = int(holder.stdout.readline())
        with pytest.raises(InputError, match="another command is at work here"):
            Lock(folder).__enter__()

        holder.kill()
        holder.wait()
        with Lock(folder):  # although its child lives
            Path(f"/proc/{child}/stat").read_text()
        subprocess.run(["kill", str(child)], check=True)


_ELSEWHERE = {"host": "other", "pid": 7, "machine": "another", "began": "1", "holds": True, "heartbeats": 1}


@pytest.mark.slow
def test_bucket_lock_of_another_machine_holds_until_its_heartbeats_stop(bucket: str) -> None:
    uri = f"{bucket}/out/lock.other"
    stop = threading.Event()

    def beat() -> None:
        for number in range(1000):
            files.write_whole(uri, json.dumps({**_ELSEWHERE, "heartbeats": number}).encode())
            if stop.wait(0.2):
                return

    other_machine = threading.Thread(target=beat)
    other_machine.start()
    while not files.exists(uri):
        pass
    with pytest.raises(InputError, match=r"process 7 on other"):
        Lock(f"{bucket}/out").__enter__()

    stop.set()
    other_machine.join()
    with Lock(f"{bucket}/out"):
        assert not files.exists(uri)


def test_bucket_lock_check_raises_after_another_writer_has_taken_over(
    bucket: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lock, "LATE_SECONDS", -1.0)
    monkeypatch.setattr(lock, "HEARTBEAT_SECONDS", 600.0)  # one that meets the removal would write the object again
    with Lock(f"{bucket}/out") as held:
        held.check()

        for uri in lock._list_locks(f"{bucket}/out"):
            files.remove(uri)
        with pytest.raises(InputError, match="another command has taken over"):
            held.check()


def test_lock_file_that_is_released_during_a_read_raises_not_found(bucket: str) -> None:
    with Lock(f"{bucket}/out"):
        (uri,) = lock._list_locks(f"{bucket}/out")
        reading = files.open_input(uri)
    with pytest.raises(files.NotFound):
        reading.read()


@pytest.mark.slow
def test_at_most_one_of_several_simultaneous_writers_gets_the_lock(
    folder: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lock, "STALE_SECONDS", 30.0)
    start = threading.Barrier(3)
    finish = threading.Barrier(4)
    holders = list[int]()
    list_locks = lock._list_locks
    listing_threads = set()

    def list_together(place: str):
        """Makes the writers in a bucket meet, however fast the server is."""
        if threading.get_ident() not in listing_threads:
            listing_threads.add(threading.get_ident())
            start.wait(60)
        return list_locks(place)

    if "://" in folder:
        monkeypatch.setattr(lock, "_list_locks", list_together)

    def write() -> None:
        start.wait()
        try:
            with Lock(folder):
                holders.append(1)
                finish.wait(60)
        except ValueError:
            finish.wait(60)

    threads = [threading.Thread(target=write) for _ in range(3)]
    for thread in threads:
        thread.start()
    finish.wait(60)
    for thread in threads:
        thread.join()

    assert len(holders) <= 1


def test_writer_waits_for_a_process_that_only_looks_at_the_lock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with (tmp_path / "lock").open("w") as leftover:
        fcntl.flock(leftover, fcntl.LOCK_SH)  # as `is_locked` does
        monkeypatch.setattr(lock, "_FLOCK_SECONDS", 60.0)
        monkeypatch.setattr(lock.time, "sleep", lambda seconds: leftover.close())

        with Lock(tmp_path):
            assert is_locked(tmp_path)


def test_lock_is_a_plain_flock_which_other_releases_share(tmp_path: Path) -> None:
    with (tmp_path / "lock").open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        with pytest.raises(InputError, match="another command is at work here; wait"):
            Lock(tmp_path).__enter__()

    with Lock(tmp_path), (tmp_path / "lock").open() as file, pytest.raises(BlockingIOError):
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    assert not list(tmp_path.iterdir())


def test_lock_file_that_cannot_be_opened_is_not_bypassed_with_a_heartbeat(tmp_path: Path) -> None:
    (tmp_path / "lock").mkdir()
    with pytest.raises(files.StorageError, match="cannot write it"):
        Lock(tmp_path).__enter__()
