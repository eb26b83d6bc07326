"""The time and memory that search and the detection of duplicates take on synthetic embeddings.

    python tests/benchmarks/bench_embeddings.py [--clips 100000]

Embeddings have 768 dimensions and lie around 2,000 topics, with a cosine of 0.5 between topics and of 0.8 within one.
Every twentieth clip is a copy of the one before it, at a cosine of 0.96.
"""

import argparse
import multiprocessing
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
from pyarrow import parquet

from worldreel.curate import select
from worldreel.curate.config import CurateRecipe, Duplicates
from worldreel.curate.corpus import search
from worldreel.shared.shards.index import FORMAT, INDEX
from worldreel.shared.shards.selection import read_selection

SIZE = 768
TOPICS = 2000
CLIPS_PER_INDEX = 2000
COPY_EVERY = 20


def write(folder: Path, count: int) -> None:
    rng = np.random.default_rng(0)

    def noise(rows: int, variance: float) -> np.ndarray:
        return (rng.random((rows, SIZE), np.float32) - 0.5) * np.float32(np.sqrt(12 * variance / SIZE))

    topics = noise(1, 0.5) + noise(TOPICS, 0.3)
    facts = {"worldreel.format": str(FORMAT), "worldreel.tar_sha256": "", "worldreel.tar_bytes": "0"}
    folder.mkdir(parents=True)
    for first in range(0, count, rows := CLIPS_PER_INDEX):
        vectors = topics[rng.integers(0, TOPICS, rows)] + noise(rows, 0.2)
        vectors[1::COPY_EVERY] = vectors[::COPY_EVERY] + noise(rows // COPY_EVERY, 0.085)
        vectors /= np.linalg.norm(vectors, axis=1, keepdims=True)
        ids = pa.array(map(str, range(first, first + rows)))
        same = {"status": "annotated", "dataset": "video", "num_frames": 49, "fps": 8, "shard": "x.tar"}
        embedding = pa.ListArray.from_arrays(np.arange(rows + 1, dtype=np.int32) * SIZE, vectors.ravel())
        columns = {"clip_id": ids, "source": ids, "embedding": embedding} | {
            k: pa.repeat(v, rows) for k, v in same.items()
        }
        table = pa.table({f.name: columns.get(f.name, pa.nulls(rows)).cast(f.type) for f in INDEX}, metadata=facts)
        parquet.write_table(table, folder / f"x-{first:09d}.parquet", compression="zstd", use_dictionary=False)
        (folder / f"x-{first:09d}.tar").touch()  # without it the shard counts as absent


def measured(name: str, work: Callable[[], Any]) -> Any:
    """Prints CPU seconds, and the peak of the memory that is not a cache of files."""
    peak_kib = 0
    done = threading.Event()
    began = time.process_time()

    def watch() -> None:
        nonlocal peak_kib
        while not done.wait(0.05):
            peak_kib = max(peak_kib, int(Path("/proc/self/status").read_text().partition("RssAnon:")[2].split()[0]))

    threading.Thread(target=watch, daemon=True).start()
    result = work()
    done.set()
    print(f"{name}: {time.process_time() - began:.1f} CPU s, {peak_kib / 1024:.0f} MiB", flush=True)
    return result


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--clips", type=int, default=100_000, help=f"is rounded up to a multiple of {CLIPS_PER_INDEX}")
    count = -(-parser.parse_args().clips // CLIPS_PER_INDEX) * CLIPS_PER_INDEX
    with tempfile.TemporaryDirectory() as out:
        with multiprocessing.get_context("spawn").Pool(1) as other_process:  # so that its memory is not counted
            other_process.apply(write, (Path(out, "shards"), count))
        measure(out, count)


def measure(out: str, count: int) -> None:
    query = np.ones(SIZE, np.float32)
    measured("search", lambda: search.nearest(out, query, 10, lambda ids: np.ones(len(ids), bool)))
    measured("curate", lambda: select.curate(out, CurateRecipe(duplicates=Duplicates(min_similarity=0.92))))
    selection = read_selection(out, ["clip_id", "keep", "reasons"])
    dropped = selection.filter(np.logical_not(selection["keep"].to_numpy())).to_pylist()
    pairs = [sorted((int(row["clip_id"]), int(row["reasons"][0].split()[-1]))) for row in dropped]
    right = sum(first % COPY_EVERY == 0 and second == first + 1 for first, second in pairs)
    print(f"{right} of {count // COPY_EVERY} copies found, {len(pairs) - right} distinct clips merged")


if __name__ == "__main__":
    main()
