"""How many clips the main process of `export` handles, and its memory: `python -m tests.benchmarks.bench_export`.

The command, the index, the record and MinIO are real, and each request is delayed by 25 ms. The 512 workers are
simulated and answer at once. `--disk --clips 400000` measures the memory for a large dataset, without a bucket.
"""

import argparse
import contextlib
import multiprocessing
import os
import tempfile
from concurrent.futures import Future
from pathlib import Path
from typing import Any
from unittest import mock

from tests.benchmarks.bench_fleet import far_bucket, timed
from tests.support import scene
from worldreel.curate import measure
from worldreel.pipelines.engine import cpu_workers
from worldreel.pipelines.engine.tasks import Done, Outcome, Task, Worker
from worldreel.pipelines.engine.workers.pool import completed_future
from worldreel.pipelines.export import commit_queue, descriptions
from worldreel.pipelines.export.run import export_all
from worldreel.shared import config, files, shards
from worldreel.shared.output import StagedFile

WORKERS = 512
CLIPS_PER_SHARD = 64
CAPTION = "A person walks slowly through a bright room. " * 6


class SimulatedPool:
    """A fake worker pool that completes the tasks of `export --format realestate10k` at once, and writes nothing."""

    def __init__(self, worker: Worker, *_: object) -> None:
        self.workers = [worker] * WORKERS

    def start(self, number: int) -> Future[Outcome]:
        return completed_future(Done())

    def submit(self, number: int, task: Task) -> Future[Outcome]:
        """Returns a completed future with the result that a real export worker would report for the task."""
        if commit_queue.is_move(task):
            return completed_future(Done())
        staged_files = {
            name: StagedFile(f"{task.arguments['staging']}/{position}", config.digest(name, 8), None)
            for position, name in enumerate(list_file_names(task.key))
        }
        answer = {"description": describe(task.arguments["rows"][0]), "staged_files": staged_files}
        return completed_future(Done(value=answer | {"label_hashes": {task.key: task.key[:16]}}))

    def close(self) -> None:
        pass


def list_file_names(clip_id: str) -> list[str]:
    return [descriptions.key_of(clip_id), f"pose_files/{clip_id}.txt", f"video_clips/{clip_id}.mp4"]


def describe(row: dict[str, Any]) -> dict[str, Any]:
    return descriptions.predict_summary([{"split": None} | row])


def write_dataset(folder: str, num_clips: int) -> None:
    """Writes shards whose index has all the columns of real clips, and whose tars are empty."""
    clip = scene.tiny("orbit")
    row = shards.index_row(clip.with_(scores=measure.scores(clip), caption=CAPTION))
    for start in range(0, num_clips, CLIPS_PER_SHARD):
        clip_ids = map(config.digest, range(start, min(start + CLIPS_PER_SHARD, num_clips)))
        items = [(clip_id, {}, row | {"clip_id": clip_id}) for clip_id in clip_ids]
        shards.write_shard(f"{folder}/shards", f"a-{start:07d}", items)


def write_exported_files(dataset: str, to: str) -> None:
    """Writes the files that the simulated workers have skipped, so that a repeated export finds them."""
    for table in shards.iter_index(dataset):
        contents = {}
        for row in table.to_pylist():
            description_name, *other_names = list_file_names(row["clip_id"])
            contents[f"{to}/{description_name}"] = descriptions.encode(describe(row))
            contents |= {f"{to}/{name}": b"" for name in other_names}
        files.for_each(lambda uri, contents=contents: write_without_sync(uri, contents[uri]), contents)


def write_without_sync(uri: str, content: bytes) -> None:
    if files.is_remote(uri):
        files.write_whole(uri, content)
    else:
        os.makedirs(os.path.dirname(uri), exist_ok=True)
        Path(uri).write_bytes(content)


def export(title: str, dataset: str, to: str, num_clips: int) -> None:
    with mock.patch.object(cpu_workers, "start_pool", SimulatedPool), timed(title, num_clips):
        export_all(dataset, to, "realestate10k", workers=WORKERS)


def export_in_new_process(*arguments: Any) -> None:
    process = multiprocessing.get_context("spawn").Process(target=export, args=arguments)
    process.start()
    process.join()
    assert process.exitcode == 0


def main() -> None:
    """Prints the time and memory of exporting a fake dataset, and of repeating that export."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clips", type=int, default=3200)
    parser.add_argument("--disk", action="store_true")
    options = parser.parse_args()

    with contextlib.ExitStack() as stack:
        if options.disk:
            root = stack.enter_context(tempfile.TemporaryDirectory())
        else:
            root, _ = stack.enter_context(far_bucket())
        dataset, to = f"{root}/dataset", f"{root}/export"
        write_dataset(dataset, options.clips)
        export_in_new_process("first export", dataset, to, options.clips)
        write_exported_files(dataset, to)
        export_in_new_process("repeated export", dataset, to, options.clips)


if __name__ == "__main__":
    main()
