"""Kills schedulers and workers, takes storage away, and checks that nothing was lost. Part of `make chaos`.

Real cutting, encoding and packing; labels that cost nothing. Each disturbed run must end with the bytes of an
undisturbed one, no clip marked failed, no clip finished twice, nothing left behind:

* schedulers: killed while clips are being annotated, again and again, until one gets through
* workers: killed under a scheduler that lives
* networks: the same, with a network process that the workers share and that is killed too
* two schedulers: the second is refused, the first continues
* bucket: source and output on a loopback S3 server that for a while denies, has lost its bucket, is busy, or answers
  slowly
* training: the same server is busy in the middle of a training
* full disk: of the output, and of the folder where finished clips wait
* mutants: damaged video files among good ones cost only themselves

    python -m tests.benchmarks.chaos [--only schedulers workers ...]     # --help names the options

Exit status 0 only if nothing was wrong.
"""

import argparse
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from tests.support import mutants
from tests.support.servers import bucket_server
from tests.support.training import corpus
from tests.support.workers import quick
from worldreel.shared import files, shards

BIN = Path(sys.executable).parent
ROOT = Path(__file__).resolve().parents[2]
KIT = ROOT / "tests" / "support" / "workers"


class Chaos:
    """Fault-injection scenarios with their videos and an undisturbed reference run. Each yields its problems."""

    def __init__(self, folder: Path, options: argparse.Namespace) -> None:
        self.folder = folder
        self.options = options
        self.random = random.Random(options.seed)
        self.videos = folder / "videos"
        for seed in range(24):
            quick.video(self.videos / f"nod_{seed:02d}.mp4", seed)  # each clip takes a random time
        self.calm = folder / "calm"
        assert drive(self.videos, self.calm).wait() == 0, (folder / "calm.log").read_text()

    def schedulers(self) -> Iterator[str]:
        """Kills and restarts the scheduler repeatedly during annotation, and yields the problems of the result."""
        out = self.folder / "schedulers"
        kills = 0
        while kills < self.options.kills:
            scheduler = drive(self.videos, out)
            if not _worker_started(out, scheduler):
                break
            time.sleep(self.random.uniform(0.0, 1.0))
            if scheduler.poll() is not None:
                break
            scheduler.send_signal(self.random.choice([signal.SIGKILL, signal.SIGKILL, signal.SIGTERM]))
            scheduler.wait()
            kills += 1
        print(f"schedulers: {kills} killed")

        if drive(self.videos, out).wait() != 0:
            yield "the last scheduler failed"
        yield from self.compare(out)

    def workers(self) -> Iterator[str]:
        yield from self._kill_children("workers", "{}")

    def networks(self) -> Iterator[str]:
        yield from self._kill_children("networks", '{"share_networks": true}')

    def _kill_children(self, name: str, fleet: str) -> Iterator[str]:
        """Kills random worker processes during an annotation run, and yields the problems of the result.

        At most one is killed per finished task, because a run rightly gives up if its workers never manage to start.
        """
        out = self.folder / name
        kills = 0
        finished = 0
        scheduler = drive(self.videos, out, fleet=fleet)
        while scheduler.poll() is None:
            time.sleep(self.random.uniform(0.2, 1.0))
            worker_pids = _workers_of(scheduler.pid)
            if worker_pids and kills < self.options.kills and _worker_started(out, scheduler):
                finished_before = finished
                finished = (out / "journal.jsonl").read_text().count('"done"')
                if finished > finished_before:
                    os.kill(self.random.choice(worker_pids), signal.SIGKILL)
                    kills += 1
        print(f"{name}: {kills} processes killed")
        yield from self.compare(out)

    def two_schedulers(self) -> Iterator[str]:
        """Starts a second scheduler on a folder in use. Yields problems unless it is refused and does no harm."""
        out = self.folder / "two_schedulers"
        first = drive(self.videos, out)
        _worker_started(out, first)
        second = subprocess.run(command(self.videos, out), env=environment(), capture_output=True, text=True)
        print(f"two schedulers: {second.stderr.strip().splitlines()[-1]}")
        if second.returncode == 0 or "another command is at work here" not in second.stderr:
            yield "the second scheduler was not refused"
        if first.wait() != 0:
            yield "the first scheduler failed"
        yield from self.compare(out)

    def bucket(self) -> Iterator[str]:
        """Annotates through each kind of outage of a local S3 server, and yields a problem if clips are lost."""
        with bucket_server.serve() as server:
            os.environ |= server.environment
            server.create("chaos")
            for video in self.videos.iterdir():
                files.write_whole(f"s3://chaos/videos/{video.name}", video.read_bytes())

            for kind in self.options.trouble:
                out = f"s3://chaos/{kind}"
                scheduler = drive("s3://chaos/videos", out, log=self.folder / f"{kind}.log")
                while not files.exists(f"{out}/manifest"):
                    time.sleep(0.2)
                time.sleep(self.random.uniform(2.0, 4.0))
                server.trouble = lambda kind=kind: kind
                time.sleep(self.options.outage)
                server.trouble = lambda: ""

                status = scheduler.wait()
                clips = [clip.id for clip in shards.read_clips(out)]
                status_counts = Counter(row["status"] for row in shards.read_index(out).to_pylist())
                print(f"bucket {kind} for {self.options.outage:g} s: exit status {status}, {dict(status_counts)}")
                if status or status_counts != {"annotated": 48} or len(set(clips)) != 48:
                    yield f"bucket {kind}: clips are lost or marked failed"

    def training(self) -> Iterator[str]:
        """Trains from a local S3 server that is overloaded for a while, and yields a problem if training fails."""
        root = corpus.write(self.folder / "corpus", height=48, width=64, copies=8)
        options = {"batch": 1, "parallel.micro_batch": 1, "preflight": "false"}
        options["sizes"] = "[{frames: 9, height: 48, width: 64}]"
        options["phases"] = "[{stage: {kind: generator}, steps: 40}]"

        with bucket_server.serve() as server, open(self.folder / "training.log", "ab") as log:
            os.environ |= server.environment
            out = f"{server.create('chaos')}/out"
            for path in filter(Path.is_file, root.rglob("*")):
                files.write_whole(f"{out}/{path.relative_to(root)}", path.read_bytes())
            server.requests.clear()
            train = [BIN / "worldreel", "train", out, self.folder / "run", "--recipe", "rooms"]
            train += [f"--set={name}={value}" for name, value in options.items()]
            trainer = subprocess.Popen(train, env=environment(), stdout=log, stderr=log)

            # The outage begins once the trainer is reading.
            while len(server.requests) < 20 and trainer.poll() is None:
                time.sleep(0.1)
            server.trouble = lambda: "busy"
            time.sleep(self.options.outage)
            survived = trainer.poll() is None
            server.trouble = lambda: ""
            status = trainer.wait()
        print(f"bucket busy for {self.options.outage:g} s in a training: exit status {status}")
        if status or not survived:
            yield "training: did not go on" if survived else "training: ended while the bucket was busy"

    def full_disk(self) -> Iterator[str]:
        """Annotates while the output or scratch disk is full for a while, and yields the problems of the result.

        The disk is a tmpfs. The scenario is skipped if mounting it fails.
        """
        for place in ("output", "scratch"):
            disk = self.folder / f"disk-{place}"
            out = self.folder / f"full-{place}"
            disk.mkdir()
            run = command(self.videos, written := disk / "out" if place == "output" else out)
            if place == "scratch":
                run[-1] = json.dumps({"scratch": str(disk)})

            script = f"""
                mount -t tmpfs -o size=2g tmpfs {disk} || exit 77
                (until grep -qs "worker started" {written}/journal.jsonl; do kill -0 $$ || exit; sleep 0.2; done
                 mount -o remount,size=$(df --output=used -k {disk} | tail -1 | tr -d ' ')k {disk}
                 sleep {self.options.outage}; mount -o remount,size=2g {disk}) &
                "$@"; status=$?; [ ! -e {disk}/out ] || cp -r {disk}/out {out}; exit $status"""
            process = subprocess.run(
                ["unshare", "-rm", "sh", "-c", script, "sh", *run], env=environment(), capture_output=True
            )
            if process.returncode == 77:
                print(f"full {place}: not tried, no disk can be mounted here")
                continue

            waited = '"storage unavailable"' in (out / "journal.jsonl").read_text()
            reaction = "the run waited" if waited else "the run never noticed"
            print(f"full {place} for {self.options.outage:g} s: exit status {process.returncode}, {reaction}")
            yield from self.compare(out)

    def mutants(self) -> Iterator[str]:
        """Annotates intact and corrupted videos, and yields problems if good clips are lost or files go unreported."""
        source = self.folder / "mutated"
        out = self.folder / "mutated-out"
        good = [quick.video(source / f"good_{seed:02d}.mp4", seed) for seed in range(10)]
        names = mutants.folder(source, [video.read_bytes() for video in good], self.options.mutants)
        status = drive(source, out).wait()

        rows_by_video: dict[str, list[dict[str, Any]]] = {}
        for row in shards.read_index(out).to_pylist():
            rows_by_video.setdefault(Path(row["source"]).name, []).append(row)
        statuses = Counter(row["status"] for name in names for row in rows_by_video.get(name, []))
        print(f"mutants: {len(names)} files, exit status {status}, {dict(statuses)}")

        if status:
            yield "the run over mutated files failed"
        lost = [
            video.name
            for video in good
            if [r["status"] for r in rows_by_video.get(video.name, [])] != ["annotated"] * 2
        ]
        yield from (f"{name} lost clips" for name in lost)
        yield from (f"{name} is nowhere" for name in names if name not in rows_by_video)

    def compare(self, out: Path) -> Iterator[str]:
        """Yields the problems of a disturbed run: different shards, failed clips, leftover files or repeated work."""
        if _bytes(out) != _bytes(self.calm):
            yield f"{out.name}: shards differ from those of an undisturbed run"
        if (out / "failures").exists():
            yield f"{out.name}: clips were blamed"
        if leftovers := [str(path) for path in out.rglob("*") if ".tmp-" in path.name or "artifacts" in path.parts]:
            yield f"{out.name}: left behind: {leftovers[:3]}"

        # A full disk can leave partly written lines in the journal.
        lines = (out / "journal.jsonl").read_text().splitlines()
        events = [json.loads(line) for line in lines if line.count('"event"') == 1 and line.endswith("}")]
        done = Counter(event["key"] for event in events if event["event"] == "done" and event["task"] == "annotate")
        if twice := [key for key, times in done.items() if times > 1]:
            yield f"{out.name}: finished twice: {twice}"


def command(source: Path | str, out: Path | str, fleet: str = "{}") -> list[str]:
    return [sys.executable, str(KIT / "quick.py"), str(source), str(out), fleet]


def environment() -> dict[str, str]:
    return os.environ | {"PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1"}


def drive(source: Path | str, out: Path | str, log: Path | None = None, fleet: str = "{}") -> "subprocess.Popen[bytes]":
    """Starts an annotation run in a subprocess, and appends its output to a log file."""
    with open(log or f"{out}.log", "ab") as file:
        return subprocess.Popen(command(source, out, fleet), env=environment(), stdout=file, stderr=file)


def _worker_started(out: Path, scheduler: "subprocess.Popen[bytes]") -> bool:
    """Waits until the scheduler has started a worker. Returns False if the scheduler exits first."""
    while scheduler.poll() is None:
        lines = (out / "journal.jsonl").read_text().splitlines() if (out / "journal.jsonl").exists() else []
        events = [json.loads(line)["event"] for line in lines if line.endswith("}")]
        run_start = len(events) - events[::-1].index("run") if "run" in events else len(events)
        if "worker started" in events[run_start:] and _workers_of(scheduler.pid):
            return True
        time.sleep(0.1)
    return False


def _workers_of(scheduler: int) -> list[int]:
    """Returns the process IDs of the workers that are children of the process `scheduler`."""
    pids = []
    for entry in Path("/proc").glob("[0-9]*"):
        try:
            parent = int((entry / "stat").read_text().rpartition(")")[2].split()[1])
            if parent == scheduler and b"worker_process" in (entry / "cmdline").read_bytes():
                pids.append(int(entry.name))
        except OSError:
            continue
    return pids


def _bytes(out: Path) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in (out / "shards").iterdir()}


def main() -> int:
    """Runs the selected fault-injection scenarios and prints their problems. Returns the exit status."""
    names = ("schedulers", "workers", "networks", "two_schedulers", "bucket", "training", "full_disk", "mutants")
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--mutants", type=int, default=60)
    parser.add_argument("--outage", type=float, default=12.0, help="seconds without storage")
    parser.add_argument("--trouble", nargs="+", default=["denied", "gone", "busy", "slow"], help="what ails the bucket")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--only", nargs="+", choices=names, default=names)
    parser.add_argument("--folder", type=Path, help="where to work, and to leave everything")
    options = parser.parse_args()

    folder = options.folder or Path(tempfile.mkdtemp(prefix="worldreel-chaos-"))
    chaos = Chaos(folder, options)
    problems = []
    for name in options.only:
        disturb: Callable[[], Iterator[str]] = getattr(chaos, name)
        problems += disturb()

    print("\n".join(f"WRONG: {line}" for line in problems) or "nothing was lost")
    if not options.folder and not problems:
        shutil.rmtree(folder)
    return bool(problems)


if __name__ == "__main__":
    sys.exit(main())
