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


@pytest.fixture(params=["disk", "bucket"])
def folder(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    return str(tmp_path / "out") if request.param == "disk" else f"{request.getfixturevalue('bucket')}/out"


def test_heartbeats_take_the_place_of_flock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.ENOSYS, "Function not implemented")

    (tmp_path / "lock").touch()  # as a holder on another kind of disk left it
    monkeypatch.setattr(fcntl, "flock", refuse)
    test_a_second_writer_is_refused(str(tmp_path / "out"))
    assert not is_locked(tmp_path)
    assert not list((tmp_path / "out").iterdir())


def test_a_second_writer_is_refused(folder: str) -> None:
    assert not is_locked(folder)
    with Lock(folder) as held:
        with pytest.raises(InputError, match=r"out: another command is at work here \(process \d+\); wait for it"):
            Lock(folder).__enter__()
        assert is_locked(folder)
        held.check()
    assert not is_locked(folder)
    with Lock(folder):
        pass


_HOLD = """
import os, sys, time
from worldreel.shared.files.lock import Lock
Lock(sys.argv[1]).__enter__()
if os.fork() == 0:
    print(os.getpid(), flush=True)
    time.sleep(30)
time.sleep(30)
"""


def test_the_lock_of_a_killed_process_is_free_at_once(folder: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lock, "STALE_SECONDS", 1e9)
    command = [sys.executable, "-W", "ignore", "-c", _HOLD, folder]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as other:
        assert other.stdout is not None
        child = int(other.stdout.readline())
        with pytest.raises(InputError, match=f"another command is at work here .process {other.pid}"):
            Lock(folder).__enter__()
        other.kill()
        other.wait()
        with Lock(folder):  # although its child lives
            Path(f"/proc/{child}/stat").read_text()
        subprocess.run(["kill", str(child)], check=True)


_ELSEWHERE = {"host": "other", "pid": 7, "machine": "another", "began": "1", "holds": True, "heartbeats": 1}


@pytest.mark.slow
def test_in_a_bucket_another_machine_is_known_by_its_heartbeats(bucket: str) -> None:
    uri = f"{bucket}/out/lock.other"
    over = threading.Event()

    def beat() -> None:
        for number in range(1000):
            files.write_whole(uri, json.dumps({**_ELSEWHERE, "heartbeats": number}).encode())
            if over.wait(0.2):
                return

    heart = threading.Thread(target=beat)
    heart.start()
    while not files.exists(uri):
        pass
    with pytest.raises(InputError, match=r"process 7 on other"):
        Lock(f"{bucket}/out").__enter__()
    over.set()
    heart.join()
    with Lock(f"{bucket}/out"):  # its heart stands still
        assert not files.exists(uri)


def test_in_a_bucket_a_writer_that_was_taken_over_from_stops(bucket: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lock, "LATE_SECONDS", -1.0)
    monkeypatch.setattr(lock, "HEARTBEAT_SECONDS", 600.0)  # one that meets the removal would write the object again
    with Lock(f"{bucket}/out") as held:
        held.check()
        for uri in lock._list_locks(f"{bucket}/out"):
            files.remove(uri)
        with pytest.raises(InputError, match="another command has taken over"):
            held.check()


def test_in_a_bucket_a_lock_may_go_while_another_writer_reads_it(bucket: str) -> None:
    with Lock(f"{bucket}/out"):
        (uri,) = lock._list_locks(f"{bucket}/out")
        reading = files.open_input(uri)
    with pytest.raises(files.NotFound):
        reading.read()


@pytest.mark.slow
def test_of_writers_that_start_at_once_one_at_most_works(folder: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lock, "STALE_SECONDS", 30.0)
    gate = threading.Barrier(3)
    over = threading.Barrier(4)
    inside = list[int]()

    def write() -> None:
        gate.wait()
        try:
            with Lock(folder):
                inside.append(1)
                over.wait(60)
        except ValueError:
            over.wait(60)

    threads = [threading.Thread(target=write) for _ in range(3)]
    for thread in threads:
        thread.start()
    over.wait(60)
    for thread in threads:
        thread.join()
    assert len(inside) <= 1
