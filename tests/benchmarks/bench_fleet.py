"""What one scheduler can drive, and what `status` and a restart cost: `make bench-fleet`.

The command, the record and MinIO are real, and each request is delayed by 25 ms. Workers are simulated: they write
nothing, and except in the part `busy` they answer at once. Ray's time for a call is not included. The videos are on a
disk, and give four clips each.
"""

import argparse
import contextlib
import io
import multiprocessing
import os
import random
import resource
import sched
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from typing import Any

from tests.support.servers import latency, minio
from worldreel.annotate.ingest.cut_list import ListedClip
from worldreel.pipelines import sources
from worldreel.pipelines.annotate import run, status
from worldreel.pipelines.dataset import shard_statistics, tars
from worldreel.pipelines.dataset.manifest import Manifest
from worldreel.pipelines.engine.tasks import Done, Outcome, Task, Worker
from worldreel.pipelines.engine.workers.pool import completed_future
from worldreel.pipelines.maintain import folder
from worldreel.pipelines.recipes import AnnotateRecipe
from worldreel.shared import files, output
from worldreel.shared.shards import current

CLIPS_PER_VIDEO = 4
VIDEOS_PER_TAR = 16
WORKERS = 8000
WORKERS_PER_MACHINE = 64
CLIP_BYTES = 35_000_000
"""The size of a clip of 49x480x720 in a shard."""
SCALE = 8
"""The part `busy` divides the workers, scratch space and task times by this, which keeps the scheduler's load."""
TASK_SECONDS = {"cut": 4 / SCALE, "annotate": 40 / SCALE, "pack": 20 / SCALE}
"""The mean times of tasks. Workers that share a GPU take longer, and so ask less of the scheduler."""
RECIPE = AnnotateRecipe.model_validate({"cut": {"frames": 5, "height": 32, "width": 32}})
"""Larger clips would need more free disk for so many workers."""


class Killed(BaseException):
    """Simulates a kill: the command ends without compacting its commits into a snapshot."""


class SimulatedPool:
    """A fake pool of annotation workers that complete their tasks at once, for measuring the scheduler.

    It raises `Killed` when the last of `num_clips` clips is submitted. With `holds`, no clip ever finishes.
    """

    def __init__(self, num_clips: int, *, holds: bool = False) -> None:
        self.workers = [Worker(factory="")] * WORKERS
        self._clips_left = num_clips
        self._holds = holds

    def start(self, number: int) -> Future[Outcome]:
        return completed_future(Done(value={"node": f"gpu-{number // WORKERS_PER_MACHINE}", "memory_gib": 1024.0}))

    def submit(self, number: int, task: Task) -> Future[Outcome]:
        self._clips_left -= task.kind == "annotate"
        if not self._clips_left:
            raise Killed
        return Future() if self._holds and task.kind == "annotate" else completed_future(Done(value=answer(task)))

    def close(self) -> None:
        pass


class TimedPool(SimulatedPool):
    """A fake worker pool whose tasks take time, for measuring how busy the scheduler keeps its workers.

    After a warm-up, it measures `busy_share` for a fixed period, and then ends the command by raising `Killed`.
    """

    def __init__(self) -> None:
        super().__init__(0)
        self.workers = self.workers[::SCALE]
        self.busy_share = 0.0
        self._begin = time.monotonic() + 10 * TASK_SECONDS["annotate"]
        self._end = self._begin + 15 * TASK_SECONDS["annotate"]
        self._random = random.Random(0)
        self._timers = sched.scheduler()
        self._is_closed = threading.Event()
        threading.Thread(target=self._finish_tasks, daemon=True).start()

    def submit(self, number: int, task: Task) -> Future[Outcome]:
        """Completes the task after a random delay, and counts the part of it within the measured period as busy."""
        now = time.monotonic()
        if now > self._end:
            raise Killed
        seconds = TASK_SECONDS[task.kind] * self._random.uniform(0.5, 1.5)
        measured_seconds = min(now + seconds, self._end) - max(now, self._begin)
        self.busy_share += max(measured_seconds, 0) / (self._end - self._begin) / len(self.workers)
        future = Future[Outcome]()
        self._timers.enter(seconds, 0, future.set_result, (Done(value=answer(task), seconds=seconds),))
        return future

    def close(self) -> None:
        self._is_closed.set()

    def _finish_tasks(self) -> None:
        while not self._is_closed.wait(0.01):
            self._timers.run(blocking=False)


def answer(task: Task) -> dict[str, Any]:
    """Returns a plausible worker result for a task that annotates a clip, packs a shard or cuts a video."""
    if task.kind == "annotate":
        return {"bytes": CLIP_BYTES, "video_seconds": 6.0}
    if task.kind == "pack":
        rows = [row for video in task.arguments["videos"] for row in video["rows"]]
        return {"missing": [], "sha256": "0" * 64, "sums": shard_statistics.summarize_rows(rows)}
    rows = enumerate(rows_of(task.key, task.arguments["entry"]["uri"]))
    return {
        "clips": [
            ListedClip(clip_id=row["clip_id"], reason="", row=row, uri="", number=n, shown_size=(480, 720))
            for n, row in rows
        ]
    }


def rows_of(key: str, uri: str) -> list[dict[str, Any]]:
    row = {"source": uri, "num_frames": 49, "fps": 8.0, "status": "annotated", "reason": "", "unused": ""}
    return [row | {"clip_id": f"{key}{number}"} for number in range(CLIPS_PER_VIDEO)]


def make_videos(root: Path, num_clips: int) -> str:
    for number in range(num_clips // CLIPS_PER_VIDEO):
        if number % 1000 == 0:
            os.makedirs(f"{root}/videos/{number // 1000:04d}")
        Path(f"{root}/videos/{number // 1000:04d}/{number:07d}.mp4").write_bytes(b"video")
    return f"{root}/videos"


def annotate(source: str, out: str, start_pool: Callable[[], Any]) -> None:
    with contextlib.suppress(Killed), contextlib.redirect_stderr(io.StringIO()):
        run.annotate(source, out, RECIPE, start_pool=start_pool)


def kill() -> None:
    raise Killed


def commands(source: str, out: str) -> dict[str, Callable[[], None]]:
    return {"status": partial(status.show, out), "restart, until workers start": partial(annotate, source, out, kill)}


@contextlib.contextmanager
def timed(what: str, num_clips: int = 0) -> Iterator[None]:
    """Prints the wall and CPU time of the block, and the process's peak memory. The block's own stdout is discarded."""
    began = time.perf_counter()
    cpu_before = time.process_time()
    with contextlib.redirect_stdout(io.StringIO()):
        yield
    wall = time.perf_counter() - began
    cpu = time.process_time() - cpu_before
    peak_mib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    rate = f"; {num_clips / wall:.0f} clips a second" if num_clips else ""
    print(f"{what}: {wall:.1f} s, {cpu:.1f} CPU s, {peak_mib:.0f} MiB{rate}", flush=True)


def measure_dispatch(root: Path) -> None:
    source = make_videos(root, WORKERS)
    with timed(f"starting {WORKERS} workers, cutting, and giving each a clip"):
        annotate(source, f"{root}/out", partial(SimulatedPool, WORKERS, holds=True))


@contextlib.contextmanager
def far_bucket() -> Iterator[tuple[str, Callable[[], int]]]:
    """Yields a dataset folder behind 25 ms of latency, and a function that counts the requests."""
    with minio.serve() as endpoint, latency.delayed(endpoint, 0.025) as (slow, num_requests):
        os.environ |= minio.CREDENTIALS | {"AWS_ENDPOINT_URL": slow}
        yield f"{minio.create_bucket(endpoint, 'bench')}/out", num_requests


def measure_busy(root: Path) -> None:
    """Prints the share of the time for which the scheduler keeps simulated workers busy, with a slow bucket."""
    source = make_videos(root, 5 * WORKERS)
    recipe = RECIPE.changed(fleet=RECIPE.fleet.changed(scratch_gib=RECIPE.fleet.scratch_gib / SCALE))
    with far_bucket() as (out, _):
        pool = TimedPool()
        with contextlib.suppress(Killed), contextlib.redirect_stderr(io.StringIO()):
            run.annotate(source, out, recipe, address="simulated", start_pool=lambda: pool)
    print(
        f"{len(pool.workers)} workers with clips of {CLIP_BYTES / 1e6:.0f} MB: {pool.busy_share:.1%} busy", flush=True
    )


def measure_bucket(root: Path, num_clips: int = 66_000) -> None:
    """Times a simulated annotation run into a slow bucket, and then `status` and a restart on its result."""
    source = make_videos(root, num_clips)
    with far_bucket() as (out, num_requests):
        with timed(f"{num_clips} clips into a bucket", num_clips), contextlib.redirect_stderr(io.StringIO()):
            annotate_without_snapshot(source, out, num_clips)

        # The simulated workers wrote no shards, so empty files take their place.
        record = output.read(out)
        assert record is not None
        uris = [files.join(out, name) for result in record.results.values() for name in result.files]
        files.for_each(partial(files.write_whole, content=b""), uris)

        (root / "videos" / "new.mp4").write_bytes(b"a new video")
        for title, command in commands(source, out).items():
            requests_before = num_requests()
            with timed(title):
                command()
            print(f"  {num_requests() - requests_before} requests for {len(uris) // 2} shards", flush=True)


def annotate_without_snapshot(source: str, out: str, num_clips: int) -> None:
    """Simulates a cluster run that is killed after its last shard, before it can compact its commits."""
    pool = SimulatedPool(num_clips + 1)
    pool.close = kill
    with contextlib.suppress(Killed):
        run.annotate(source, out, RECIPE, address="simulated", start_pool=lambda: pool)


def measure_million(root: Path) -> None:
    """Times `status` and a restart of `annotate` on a fake dataset of a million clips on a local disk."""
    source = make_videos(root, 1_000_000)
    out = f"{root}/out"
    writer = multiprocessing.get_context("spawn").Process(target=finish_at_once, args=(source, out))
    writer.start()
    writer.join()
    assert writer.exitcode == 0
    for title, command in commands(source, out).items():
        with timed(f"a million clips on a disk, {title}"):
            command()


def finish_at_once(source: str, out: str) -> None:
    """Fakes a dataset in which all but the last batch of videos are annotated, with real metadata and empty shards."""
    annotate(source, out, kill)
    with folder.open_for_writing(out) as target:
        setup = tars.Tars(target).run
        assert setup is not None
        *batches, _ = Manifest(out, setup, partial(sources.entries, source), videos_per_shard=64).batches()
        shard_sums = shard_statistics.summarize_rows(
            [row for entry in batches[0].entries[:VIDEOS_PER_TAR] for row in rows_of("", entry.uri)]
        )

        results = {tars.batch_key(batch.name): output.RecordEntry() for batch in batches}
        Path(out, "shards").mkdir()
        for name in (f"{batch.name}-{number:02d}" for batch in batches for number in range(64 // VIDEOS_PER_TAR)):
            results[tars.tar_key(name)] = current.result_of(name, "0" * 16, facts={shard_statistics.FACT: shard_sums})
            for file in current.files_of(name):
                Path(out, file).touch()
        target.commit(results)


if __name__ == "__main__":
    parts = {"dispatch": measure_dispatch, "busy": measure_busy, "bucket": measure_bucket, "million": measure_million}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=parts, default=parts)
    for part in parser.parse_args().only:
        with tempfile.TemporaryDirectory() as place:
            os.environ["XDG_CACHE_HOME"] = place
            parts[part](Path(place))
