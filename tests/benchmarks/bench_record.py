"""What the record of a folder costs as it grows: `python -m tests.benchmarks.bench_record 1000 100000`.

The shards are empty files.
"""

import sys
import tempfile
import time
from pathlib import Path

from worldreel.shared import output
from worldreel.shared.output import Output, kinds
from worldreel.shared.shards import current

COMMITS = 200


def write(target: Output, names: dict[str, str]) -> None:
    """Commits a shard with each of these names, under its key."""
    paths = [path for name in names.values() for path in current.files_of(name)]
    target.reserve(paths)
    for path in paths:
        Path(target.uri(path)).touch()
    target.commit({key: current.result_of(name, "0" * 16) for key, name in names.items()})


def measure(folder: Path, count: int) -> None:
    (folder / "shards").mkdir()
    with output.write(folder, kinds.ANNOTATION) as target:
        write(target, {str(number): f"old-{number:06d}" for number in range(count)})
    began = time.process_time()
    with output.write(folder, kinds.ANNOTATION) as target:
        opened = time.process_time()
        for number in range(COMMITS):  # every second one replaces a shard
            write(target, {str(number + number % 2 * count): f"new-{number:06d}"})
        committed = time.process_time()
    closed = time.process_time()
    assert len(current.list_current(str(folder / "shards"))) == count + COMMITS // 2
    print(
        f"{count:,} shards: {1000 * (committed - opened) / COMMITS:.2f} CPU ms a commit, "
        f"{opened - began + closed - committed:.2f} s to open and close, {time.process_time() - closed:.2f} s to list"
    )


if __name__ == "__main__":
    for argument in sys.argv[1:]:
        with tempfile.TemporaryDirectory() as temporary:
            measure(Path(temporary), int(argument))
