"""What a large selection costs each process of a training run: time to start, own memory, time of a draw.

python tests/benchmarks/bench_selection.py --clips 1000000
"""

import argparse
import pickle
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from worldreel.shared.shards.selection import SELECTION
from worldreel.train.config import Size
from worldreel.train.data.stream import Stream

ROWS = 50_000
PARTS = [{"name": f"part{number}.wrz", "offset": 10**7 * number, "size": 10**6} for number in range(12)]


def write(path: Path, clips: int) -> None:
    """Writes a selection in row groups, as `curate` does."""
    plain = dict.fromkeys(SELECTION.names) | {
        "source": "s3://bucket/videos/some/long/name.mp4", "keep": True, "weight": 1.0, "outcome": "pass", "reasons": [],
        "split": "train", "num_frames": 49, "height": 480, "width": 720, "fps": 8.0, "caption": "a few words " * 10,
        "parts": PARTS,
    }  # fmt: skip
    table = pa.Table.from_pylist([plain] * ROWS, schema=SELECTION)
    with pq.ParquetWriter(path, SELECTION, compression="zstd") as writer:
        for first in range(0, clips, ROWS):
            numbers = np.arange(first, first + ROWS)
            named = {
                "clip_id": np.char.add("clip-", numbers.astype(str)),
                "dataset": np.where(numbers % 3, "video", "bedlam"),
                "work_key": np.char.add("0123456789abcdef", numbers.astype(str)),
                "shard": np.char.add("shards/s-", (numbers // 100).astype(str)),
            }
            for name, values in named.items():
                table = table.set_column(table.column_names.index(name), name, pa.array(values, pa.string()))
            writer.write_table(table, row_group_size=5_000)


def own_mib() -> float:
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("RssAnon")) / 1024


def main(arguments: Sequence[str] | None = None) -> None:
    parse = argparse.ArgumentParser(description=__doc__)
    parse.add_argument("--clips", type=int, default=1_000_000)
    clips = parse.parse_args(arguments).clips
    with tempfile.TemporaryDirectory() as folder:
        write(Path(folder, "selection.parquet"), clips)
        before = own_mib()
        started = time.perf_counter()
        cpu = time.process_time()
        stream = Stream(folder, batch=64, sizes=[Size()])
        print(f"{clips} clips: {time.process_time() - cpu:.1f} CPU s ({time.perf_counter() - started:.1f} s) to start")
        print(
            f"{own_mib() - before:.0f} MiB of own memory; {len(pickle.dumps(stream)) / clips:.1f} bytes a clip for readers"
        )
        cpu = time.process_time()
        for position in range(200):
            stream[position]
        print(f"{(time.process_time() - cpu) * 5:.1f} CPU ms a draw")


if __name__ == "__main__":
    main()
