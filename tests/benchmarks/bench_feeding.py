"""Training at the size of a lab's dataset: the kept clips of DATASET are repeated in a selection of 400,000 rows.

    make build/minio/bin/minio && export WORLDREEL_TEST_MINIO=build/minio/bin/minio
    python -m tests.benchmarks.bench_feeding hours DATASET [--recipes wan-2.2] [--ranks 8 32] [--size 121 704 1280]
    python -m tests.benchmarks.bench_feeding kills DATASET

`hours` prints `worldreel train --dry-run` for networks of the published dimensions, with one sample on each GPU. The
training times in docs/planning.md come from it. With `--size`, the selection claims that the clips have this many
frames, rows and columns. If they are in fact shorter, the loader cannot be timed. `--set` changes an option.

`kills` trains a tiny Wan on two ranks from MinIO. It kills the run once while it encodes and once while it trains, and
resumes with empty local disks. It fails unless the losses equal those of an undisturbed run without a cache, or if any
cached window is encoded again.
"""

import argparse
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from tests.support.servers import minio
from tests.support.training import runs, tiny_bases
from worldreel.curate.select import ROW_GROUP
from worldreel.shared import files
from worldreel.shared.files import paths
from worldreel.shared.shards import selection
from worldreel.shared.shards.kept import sampling_weights

NUM_ROWS = 400_000
WORLDREEL = str(Path(sys.executable).with_name("worldreel"))
BASES = {"paper": "cogvideox", "wan-2.1": "wan-2.1", "wan-2.2": "wan-2.2"}
STEPS_PER_PHASE = 20
TINY_WAN = (
    *(f"phases.{index}.steps={STEPS_PER_PHASE}" for index in range(3)),
    *("model.decoder=tiny", "model.conditions.camera={}", "sizes=[{frames: 9, height: 64, width: 96}]", "batch=2"),
    *("checkpoints.every=5", "logging.every=1", "logging.tensorboard=false", "logging.num_validation=2"),
)


def write_large_selection(dataset: Path, folder: str, shard_root: str, size: list[int]) -> str:
    """Writes a selection of about `NUM_ROWS` rows by repeating a dataset's usable clips, and returns its URI.

    The rows refer to shards below `shard_root`. A nonempty `size` overrides their frames, height and width.
    """
    table = pq.read_table(dataset / "selection.parquet").combine_chunks()
    table = table.filter(sampling_weights(table.to_batches()[0], partial_clips=True) > 0)
    shards = [files.join(shard_root, shard) for shard in table["shard"].to_pylist()]
    constants = {"split": "train", **dict(zip(("num_frames", "height", "width"), size))}
    rows = [row | constants | {"shard": shard} for row, shard in zip(table.to_pylist(), shards)]
    table = pa.Table.from_pylist(rows, table.schema)

    group = table.take(np.arange(ROW_GROUP) % len(table))
    selection.write_selection(folder, [group] * (NUM_ROWS // ROW_GROUP), table.schema, row_group=ROW_GROUP)
    return selection.selection_uri(folder)


def train_command(selection_file: str, run: object, recipe: str, ranks: int, *options: str) -> list[str]:
    settings = [f"--set={option}" for option in ("shards_elsewhere=true", *options)]
    return [WORLDREEL, "train", selection_file, str(run), f"--recipe={recipe}", f"--ranks={ranks}", *settings]


def print_hours(
    selection_file: str, bucket: str, work: Path, recipes: list[str], rank_counts: list[int], options: list[str]
) -> None:
    """Prints the estimates of `worldreel train --dry-run` for each recipe and number of GPUs."""
    for recipe in recipes:
        base = tiny_bases.write_published_configs(BASES[recipe], work / recipe)
        for ranks in rank_counts:
            command = train_command(
                selection_file, f"{bucket}/run", recipe, ranks, f"model.base={base}", f"batch={ranks}", *options
            )
            subprocess.run([*command, "--dry-run"], check=True)


def run_on_empty_disks(command: list[str], kill_when: Callable[[], bool] | None = None) -> None:
    """Runs a command with new cache and temporary folders.

    If `kill_when` becomes true, all its processes are killed.
    """
    with tempfile.TemporaryDirectory() as disk:
        environment = os.environ | {"XDG_CACHE_HOME": disk, "TMPDIR": disk}
        with subprocess.Popen(command, env=environment, start_new_session=True) as process:
            while kill_when and process.poll() is None:
                if kill_when():
                    os.killpg(process.pid, signal.SIGKILL)
                    break
                time.sleep(0.3)
    assert process.returncode == (-signal.SIGKILL if kill_when else 0), process.returncode


def check_kills(selection_file: str, bucket: str, work: Path) -> None:
    """Kills a training run twice, and asserts that it resumes with the same losses and rewrites no cached latent."""
    options = (*TINY_WAN, f"model.base={tiny_bases.write('wan-2.2', work / 'base')}")
    run = paths.of(f"{bucket}/run")
    command = train_command(selection_file, run, "wan-2.2", 2, *options)

    def list_cache() -> dict[str, str]:
        """Returns the time at which each cached window was written."""
        if not (run / "latents").exists():
            return {}
        return {uri: stamp.split()[1] for uri, stamp in files.list_stamped(run / "latents")}

    run_on_empty_disks(command, kill_when=lambda: len(list_cache()) >= 4)
    after_first_kill = list_cache()
    run_on_empty_disks(command, kill_when=lambda: max(runs.saved_steps(run), default=0) > STEPS_PER_PHASE)
    after_second_kill = list_cache()
    saved_step = max(runs.saved_steps(run))
    run_on_empty_disks(command)
    undisturbed = paths.of(f"{bucket}/undisturbed")
    run_on_empty_disks(train_command(selection_file, undisturbed, "wan-2.2", 2, *options, "latent_cache=''"))

    rewritten = (after_first_kill.items() | after_second_kill.items()) - list_cache().items()
    num_equal = len(set(runs.losses(run)) & set(runs.losses(undisturbed)))
    print(
        f"Killed with {len(after_first_kill)} of {len(after_second_kill)} windows cached, and after step {saved_step}."
    )
    print(f"Windows that were encoded again: {len(rewritten)}. Equal losses: {num_equal} of {3 * STEPS_PER_PHASE}.")
    assert len(after_first_kill) < len(after_second_kill), "the first kill came too late; use a dataset with more clips"
    assert not rewritten
    assert num_equal == 3 * STEPS_PER_PHASE


def main() -> None:
    """Uploads a dataset to a local MinIO server, and runs the time estimates or the kill test on it."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", choices=["hours", "kills"])
    parser.add_argument("dataset", type=Path, help="a curated dataset folder on a disk")
    parser.add_argument("--recipes", nargs="+", choices=BASES, default=["wan-2.2", "paper"])
    parser.add_argument("--ranks", nargs="+", type=int, default=[32])
    parser.add_argument("--size", nargs=3, type=int, default=[], metavar=("FRAMES", "HEIGHT", "WIDTH"))
    parser.add_argument("--set", action="append", default=[], metavar="NAME=VALUE")
    arguments = parser.parse_args()

    with minio.serve() as endpoint, tempfile.TemporaryDirectory() as work:
        os.environ.update(minio.CREDENTIALS, AWS_ENDPOINT_URL=endpoint)
        bucket = minio.create_bucket(endpoint, "bucket")
        for path in (arguments.dataset / "shards").iterdir():
            files.upload(path, f"{bucket}/out/shards/{path.name}")
        selection_file = write_large_selection(arguments.dataset, f"{bucket}/large", f"{bucket}/out", arguments.size)

        if arguments.part == "hours":
            print_hours(selection_file, bucket, Path(work), arguments.recipes, arguments.ranks, arguments.set)
        else:
            check_kills(selection_file, bucket, Path(work))


if __name__ == "__main__":
    main()
