"""The speed and memory of the main process of the commands after `annotate`: `make bench-commands`.

The commands, the indexes, the record and MinIO are real, and each request is delayed by 25 ms. The 512 workers are
simulated: they answer at once and write nothing. Ray's time for a call is not included. All clips are copies of one
tiny synthetic clip, so transfers take no time. `remove` has no workers, and really rewrites its shards.

`--disk --clips 400000` measures the memory for a large dataset, without a bucket. The dataset is curated only if
`publish-kept` is among the commands. The memory includes the modules of all commands, and torch.
"""

import argparse
import contextlib
import io
import multiprocessing
import os
import random
import tempfile
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pyarrow as pa

from tests.benchmarks import bench_export, bench_fleet
from tests.support import scene
from worldreel.curate import measure, select
from worldreel.curate.config import CurateRecipe
from worldreel.pipelines import sources
from worldreel.pipelines.common.clip_filter import ClipFilter
from worldreel.pipelines.curate import score
from worldreel.pipelines.dataset import tars
from worldreel.pipelines.dataset.manifest import Manifest
from worldreel.pipelines.engine import cpu_workers
from worldreel.pipelines.engine.tasks import Done, Outcome, Task, Worker
from worldreel.pipelines.engine.workers.pool import completed_future
from worldreel.pipelines.export.publish import clips
from worldreel.pipelines.export.run import export_all
from worldreel.pipelines.maintain import folder, remove
from worldreel.pipelines.maintain.stored import DatasetContents
from worldreel.shared import config, files, output, shards
from worldreel.shared.shards import current, index_file

WORKERS = 512
MISSING_SCORE = "transition_share"
REMOVED_SHARE = 0.01


class SimulatedPool:
    """A fake worker pool that completes every task at once, with the same result."""

    def __init__(self, answer: dict[str, Any], worker: Worker, *_: object) -> None:
        self.workers = [worker] * WORKERS
        self._answer = answer

    def start(self, number: int) -> Future[Outcome]:
        return completed_future(Done())

    def submit(self, number: int, task: Task) -> Future[Outcome]:
        return completed_future(Done(value=self._answer))

    def close(self) -> None:
        pass


def export(dataset: str, num_clips: int) -> None:
    with mock.patch.object(cpu_workers, "start_pool", bench_export.SimulatedPool):
        export_all(dataset, f"{dataset}-exported", "realestate10k", workers=WORKERS)


def add_scores(dataset: str, num_clips: int) -> None:
    with mock.patch.object(cpu_workers, "start_pool", partial(SimulatedPool, {f"score.{MISSING_SCORE}": 0.0})):
        score.add_scores(dataset, workers=WORKERS)


def publish(dataset: str, num_clips: int, *, kept: bool = False) -> None:
    """Publishes the dataset. With `kept`, only the kept clips are published, in another codec, so each needs a task."""
    to = f"{dataset}-kept" if kept else f"{dataset}-published"
    with mock.patch.object(cpu_workers, "start_pool", partial(SimulatedPool, {})):
        clips.publish(dataset, to, ClipFilter(kept=kept), codec="plain" if kept else "compact", workers=WORKERS)


def remove_random_clips(dataset: str, num_clips: int) -> None:
    numbers = random.Random(0).sample(range(num_clips), round(REMOVED_SHARE * num_clips))
    remove.remove(dataset, [config.digest(number) for number in numbers])


COMMANDS: dict[str, Callable[[str, int], None]] = {
    "export": export,
    "publish": publish,
    "publish-kept": partial(publish, kept=True),
    "remove": remove_random_clips,
    "score": add_scores,
    "score-again": add_scores,
}


def write_template(root: Path) -> None:
    """Writes the shard `template`, whose only clip lacks one score."""
    clip = scene.tiny("orbit").with_(caption="A person walks slowly through a bright room. " * 6)
    scores = measure.scores(clip)
    del scores[MISSING_SCORE]
    clip = clip.with_(scores=scores)
    shards.write_shard(root, "template", [(clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip))])


def write_dataset(root: Path, num_clips: int, is_curated: bool) -> None:
    """Writes a large fake dataset to `root`/out, with the metadata that `annotate` would write.

    It takes little time and space, because all rows of the index point to the bytes of the same tiny clip.
    """
    write_template(root)
    template = shards.read_index(root / "template.tar")
    facts = {key: value.decode() for key, value in index_file.read_index_metadata(f"{root}/template.parquet").items()}
    facts.pop(b"ARROW:schema")
    clip_ids = map(config.digest, range(num_clips))

    def write_shard(name: str, videos: tuple[sources.Entry, ...]) -> None:
        """Writes an index with new clip IDs for the videos, and hard-links the template's tar beside it."""
        uris = [video.uri for video in videos for _ in range(bench_fleet.CLIPS_PER_VIDEO)]
        columns = {
            "clip_id": [next(clip_ids) for _ in uris],
            "source": uris,
            "source_sha256": [config.digest(uri, size=32) for uri in uris],
            "shard": [f"{name}.tar"] * len(uris),
        }
        table = template.take([0] * len(uris))
        for column, values in columns.items():
            table = table.set_column(table.column_names.index(column), column, pa.array(values))
        Path(dataset, "shards", f"{name}.parquet").write_bytes(index_file.to_parquet(table, facts))
        os.link(root / "template.tar", Path(dataset, "shards", f"{name}.tar"))

    dataset = f"{root}/out"
    source = bench_fleet.make_videos(root, num_clips)
    bench_fleet.annotate(source, dataset, bench_fleet.kill)
    with folder.open_for_writing(dataset) as target:
        setup = tars.Tars(target).run
        assert setup is not None
        Path(dataset, "shards").mkdir()
        results = {}
        for batch in Manifest(dataset, setup, partial(sources.entries, source), videos_per_shard=64).batches():
            results[tars.batch_key(batch.name)] = output.RecordEntry()
            for start in range(0, len(batch.entries), bench_fleet.VIDEOS_PER_TAR):
                name = f"{batch.name}-{start:02d}"
                write_shard(name, batch.entries[start : start + bench_fleet.VIDEOS_PER_TAR])
                results[tars.tar_key(name)] = current.result_of(name, config.digest(name, size=8))
        target.commit(results)
        DatasetContents(target).count_again()

    if is_curated:
        select.curate(dataset, CurateRecipe())


def upload(local_folder: Path, to: str) -> None:
    paths = {f"{to}/{path.relative_to(local_folder)}": path for path in local_folder.rglob("*") if path.is_file()}
    files.for_each(lambda uri: files.write_whole(uri, paths[uri].read_bytes()), paths)


def measure_command(name: str, dataset: str, num_clips: int) -> None:
    with bench_fleet.timed(name, num_clips), contextlib.redirect_stderr(io.StringIO()):
        COMMANDS[name](dataset, num_clips)


def run_in_new_process(function: Callable[..., None], *arguments: Any) -> None:
    """Calls a function in a new process, so that its peak memory is measured separately."""
    process = multiprocessing.get_context("spawn").Process(target=function, args=arguments)
    process.start()
    process.join()
    assert process.exitcode == 0


def main() -> None:
    """Writes a fake dataset, and prints the time and memory that each selected command takes on it."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clips", type=int, default=6400, help="a multiple of 4")
    parser.add_argument("--disk", action="store_true", help="keep the dataset on a disk")
    parser.add_argument("--only", nargs="+", choices=COMMANDS, default=COMMANDS)
    options = parser.parse_args()

    with tempfile.TemporaryDirectory() as root, contextlib.ExitStack() as stack:
        os.environ["XDG_CACHE_HOME"] = root
        run_in_new_process(write_dataset, Path(root), options.clips, "publish-kept" in options.only)
        dataset = f"{root}/out"
        if not options.disk:
            dataset, _ = stack.enter_context(bench_fleet.far_bucket())
            run_in_new_process(upload, Path(root, "out"), dataset)

        for name in options.only:
            run_in_new_process(measure_command, name, dataset, options.clips)


if __name__ == "__main__":
    main()
