"""The CPU time, the bytes and the memory that the three readers need for an item, from a disk and from MinIO.

python -m tests.benchmarks.bench_loaders OUT [--parts cpu memory] [--storages disk minio]

It copies the first two clips of the dataset folder OUT into several folders. The largest has only frames and
cameras. An item is a whole clip. For MinIO, WORLDREEL_TEST_MINIO must name its program.

The CPU time and the bytes are those of all processes, including Ray's and MinIO's, after a few items that pay for the
imports. `read_webdataset` decodes every member, but passes on only the frames and cameras, which is in its favor.
The memory is what a Ray worker has outside the object store while one task reads a whole folder. It needs Linux.
"""

import argparse
import contextlib
import json
import logging
import os
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import cycle, islice
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import psutil
import torch
from pyarrow import fs
from torch.utils.data import DataLoader

import worldreel
from worldreel.shared import files, shards

LABELS = {"all labels": None, "frames and cameras": ["rgb", "cameras"]}
FOLDERS = {"warm-up": 1, "timed": 4, "few": 16, "many": 160}
"""The number of clips in each folder."""
CLIPS_PER_SHARD = 8
MB = 1e6

Reader = Callable[[str], Iterable[Any]]
"""Gives the items of a dataset folder."""


class Cost(NamedTuple):
    seconds: float
    bytes: float
    task_seconds: float
    """The part of `seconds` in Ray's tasks. Ray's other processes poll, so they cost more on a busy machine."""


def count_cost(root: psutil.Process) -> Cost:
    """Returns the CPU time and the bytes read so far by a process and all its descendants."""
    seconds = num_bytes = task_seconds = 0
    for process in (root, *root.children(recursive=True)):
        with contextlib.suppress(psutil.NoSuchProcess):
            own_seconds = sum(process.cpu_times()[:4])  # with the children that have ended
            seconds += own_seconds
            task_seconds += own_seconds * process.name().startswith(("ray::IDLE", "ray::Read", "ray::Map"))
            num_bytes += process.io_counters().read_chars
    return Cost(seconds, num_bytes, task_seconds)


def measure(read: Reader, root: str, process: psutil.Process) -> Cost:
    """Returns the cost of an item in an epoch over the folder `timed` below `root`."""
    for _ in read(f"{root}/warm-up"):
        pass
    items = read(f"{root}/timed")
    before = count_cost(process)
    count = sum(1 for _ in items)
    assert count == FOLDERS["timed"]
    return Cost(*((end - start) / count for start, end in zip(before, count_cost(process))))


def measure_torch_readers(root: str, process: psutil.Process) -> dict[str, Cost]:
    """Measures the readers that the last release has too, without loader workers."""
    return {
        f"{name}, {case}": measure(partial(getattr(worldreel, name), labels=labels), root, process)
        for name in ("ClipDataset", "stream_clips")
        for case, labels in LABELS.items()
    }


def measure_in_process(root: str, code: Path) -> dict[str, Cost]:
    """Runs `measure_torch_readers` in a new process that imports worldreel from the folder `code`."""
    command = [sys.executable, "-P", __file__, root, "--as-child"]
    output = subprocess.check_output(command, env=os.environ | {"PYTHONPATH": str(code)})
    return {name: Cost(*cost) for name, cost in json.loads(output).items()}


def read_with_loader(folder: str, labels: list[str] | None) -> Iterable[Any]:
    """Reads `ClipDataset` in a loader worker, which passes its items to another process, as Ray does."""
    return DataLoader(worldreel.ClipDataset(folder, labels=labels), batch_size=None, num_workers=1)


def read_with_ray(folder: str, labels: list[str] | None) -> Iterable[Any]:
    return worldreel.ray_dataset(folder, labels=labels).iter_rows()


def read_plain_tars(folder: str) -> Iterable[Any]:
    import ray.data

    def decode(sample: dict[str, Any]) -> dict[str, Any]:
        decoded = {name: worldreel.decode(name, data) for name, data in sample.items() if not name.startswith("__")}
        return {"rgb": decoded["rgb.mp4"], **decoded["cameras.npz"]}

    is_remote = files.is_remote(folder)
    bucket = (
        fs.S3FileSystem(endpoint_override=os.environ["AWS_ENDPOINT_URL"], region="us-east-1") if is_remote else None
    )
    tars = f"{folder.removeprefix('s3://')}/shards"
    return ray.data.read_webdataset(tars, filesystem=bucket, decoder=decode, file_extensions=["tar"]).iter_rows()


def report_cpu(root: str, last_release: Path) -> None:
    from tests.support import commits

    now, before = (measure_in_process(root, code) for code in (commits.ROOT / "src", last_release))
    for name, cost in now.items():
        beside = f"{cost.seconds / before[name].seconds:.2f} times {commits.LAST_RELEASE}"
        print(f"  {name}: {cost.seconds:.3f} s, {beside}")

    def measure_cases(read: Callable[..., Iterable[Any]]) -> dict[str, Cost]:
        return {case: measure(partial(read, labels=labels), root, psutil.Process()) for case, labels in LABELS.items()}

    with_loader = measure_cases(read_with_loader)
    with start_ray():
        with_ray = measure_cases(read_with_ray)
        plain = measure(read_plain_tars, root, psutil.Process())

    for case, cost in with_ray.items():
        print(
            f"  ray_dataset, {case}: {cost.seconds:.3f} s ({cost.task_seconds:.3f} in its tasks), "
            f"{cost.seconds / with_loader[case].seconds:.2f} times ClipDataset with a loader worker, "
            f"{cost.seconds / now[f'ClipDataset, {case}'].seconds:.2f} times without"
        )
    ours = with_ray["frames and cameras"]
    print(
        f"  read_webdataset: {plain.seconds:.3f} s ({plain.task_seconds:.3f} in its tasks) "
        f"and {plain.bytes / MB:.1f} MB. For frames and cameras, ray_dataset "
        f"needs {ours.seconds / plain.seconds:.2f} of the time and {ours.bytes / plain.bytes:.2f} of the bytes"
    )


def report_memory(cases: list[tuple[str, str]]) -> None:
    """Prints the peak memory of a reading task for each folder and name of `LABELS`."""
    from worldreel.pipelines.engine import ray_data

    def read_private_bytes(process: psutil.Process) -> int:
        memory = process.memory_info()
        return memory.rss - memory.shared

    def find_worker() -> int:
        assert worldreel.ray_dataset  # an idle worker has made the imports
        assert ray_data.make_dataset
        return os.getpid()

    with start_ray() as ray, mock.patch.object(ray_data, "_MAX_TASKS", 1):
        worker = psutil.Process(ray.get(ray.remote(find_worker).remote()))
        idle = read_private_bytes(worker)

        for folder, case in cases:
            dataset = worldreel.ray_dataset(folder, labels=LABELS[case])
            with sampling(lambda: read_private_bytes(worker)) as samples:
                sizes = [sum(getattr(value, "nbytes", 0) for value in item.values()) for item in dataset.iter_rows()]
            peak = max(samples) - idle
            assert peak > sizes[0] / 2, "another worker has read the clips"
            above = f"{peak / MB:.0f} MB or {peak / sizes[0]:.1f} items above an idle worker's {idle / MB:.0f} MB"
            print(f"  reading task, {len(sizes)} clips, {case}: {above}")


@contextlib.contextmanager
def sampling(read: Callable[[], int]) -> Iterator[list[int]]:
    """Calls `read` every five milliseconds during the block, and collects the results."""
    samples = list[int]()
    has_ended = threading.Event()

    def sample() -> None:
        while not has_ended.wait(0.005):
            samples.append(read())

    threading.Thread(target=sample).start()
    try:
        yield samples
    finally:
        has_ended.set()


@contextlib.contextmanager
def start_ray() -> Iterator[Any]:
    """Starts Ray with one CPU, and without its dashboard and metrics."""
    from tests.support.servers import ray_cluster

    with ray_cluster.lean():
        import ray.data

        options = {"include_dashboard": False, "logging_level": "ERROR", "_node_ip_address": "127.0.0.1"}
        ray.init(address="local", num_cpus=1, object_store_memory=3 * 10**9, **options)
        ray.data.DataContext.get_current().enable_progress_bars = False
        logging.getLogger("ray.data").setLevel(logging.ERROR)
        try:
            yield ray
        finally:
            ray.shutdown()


def multiply(out: str, folder: str, count: int, parts: list[str] | None = None) -> str:
    """Writes a curated dataset folder of `count` clips, which are copies of these parts of the first two of `out`."""
    from tests.support.curation import ALL, curate_recipe
    from worldreel.curate import select
    from worldreel.curate.checks import Checks

    source = shards.folder_of(out)
    rows = [row for row in shards.read_index(source).to_pylist() if row["parts"]][:2]
    originals = cycle([(shards.read_clip(source, row, parts), shards.read_members(source, row, parts)) for row in rows])
    for first in range(0, count, CLIPS_PER_SHARD):
        copies = []
        for number, (clip, members) in enumerate(islice(originals, min(CLIPS_PER_SHARD, count - first)), first):
            copy = clip.with_(id=f"clip-{number}")
            copies.append((copy.id, shards.encode(copy, shards.Store(), reuse=members), shards.index_row(copy)))
        shards.write_shard(files.join(folder, "shards"), str(first), copies)

    no_checks = [f"checks.{name}=null" for name in Checks.model_fields]
    select.curate(folder, curate_recipe(ALL, ["duplicates=null", "splits={validation: 0, test: 0}", *no_checks]))
    assert len(worldreel.ClipDataset(folder, labels=parts)) == count
    return folder


@contextlib.contextmanager
def open_storage(name: str) -> Iterator[str]:
    """Yields an empty folder on the disk, or an empty bucket of MinIO."""
    from tests.support.servers import minio

    if name == "disk":
        with tempfile.TemporaryDirectory() as folder:
            yield folder
    else:
        with minio.serve() as endpoint:
            os.environ.pop("AWS_ENDPOINT_URL_S3", None)
            os.environ.update(minio.CREDENTIALS, AWS_ENDPOINT_URL=endpoint)
            yield minio.create_bucket(endpoint, "clips")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("out")
    parser.add_argument("--parts", nargs="+", choices=["cpu", "memory"], default=["cpu", "memory"])
    parser.add_argument("--storages", nargs="+", choices=["disk", "minio"], default=["disk", "minio"])
    parser.add_argument("--as-child", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()

    torch.set_num_threads(1)  # as in a loader worker
    if arguments.as_child:
        print(json.dumps(measure_torch_readers(arguments.out, psutil.Process(os.getppid()))))
        return

    from tests.support import commits, ray_home

    ray_home.enter()
    os.environ |= {"RAY_USAGE_STATS_ENABLED": "0", "RAY_worker_niceness": "0"}
    for name in arguments.storages:
        print(f"From {name}:")
        with open_storage(name) as root, tempfile.TemporaryDirectory() as code:
            if "cpu" in arguments.parts:
                for folder in ("warm-up", "timed"):
                    multiply(arguments.out, f"{root}/{folder}", FOLDERS[folder])
                report_cpu(root, commits.extract(commits.LAST_RELEASE, Path(code)))
            if "memory" in arguments.parts:
                few = multiply(arguments.out, f"{root}/few", FOLDERS["few"])
                many = multiply(arguments.out, f"{root}/many", FOLDERS["many"], LABELS["frames and cameras"])
                report_memory([(few, "frames and cameras"), (many, "frames and cameras"), (few, "all labels")])


if __name__ == "__main__":
    main()
