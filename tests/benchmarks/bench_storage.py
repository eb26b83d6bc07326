"""The size of annotated clips as they are stored and as this version encodes them, and whether that changes a verdict.

python -m tests.benchmarks.bench_storage OUT

`annotate` scores a clip before it encodes it. Here both versions are scored after decoding, as `publish --kept` does.
"""

import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from worldreel.curate import measure, select
from worldreel.curate.config import CurateRecipe
from worldreel.shared import shards
from worldreel.shared.shards.row_types import ColumnValues
from worldreel.shared.shards.selection import read_selection


def judge(out: str, *, encodes: bool) -> list[dict[str, Any]]:
    """Scores and curates a copy of a dataset, prints the mean size of its clips, and returns their verdicts.

    With `encodes`, the labels are first encoded again with the current default codecs.
    """
    rows = [row for row in shards.read_index(out).to_pylist() if row["status"] == "annotated"]
    megabytes = defaultdict[str, float](float)

    def items() -> Iterator[tuple[str, dict[str, bytes], ColumnValues]]:
        """Yields each clip's ID, encoded files and newly scored index row, and adds its size to `megabytes`."""
        for row in rows:
            members = shards.read_members(shards.folder_of(out), row)
            clip = stored = shards.decode(row["clip_id"], members)
            if encodes:
                members = shards.encode(stored, shards.Store(), truth=row["dataset"])
                clip = shards.decode(row["clip_id"], members).with_(rgb=stored.rgb)
            for name, content in members.items():
                megabytes[name.partition(".")[0]] += len(content) / 1e6 / len(rows)
            yield clip.id, members, shards.index_row(clip.with_(scores=measure.scores(clip)))

    with tempfile.TemporaryDirectory() as folder:
        shards.write_shard(f"{folder}/shards", "all", items())
        select.curate(folder, CurateRecipe())
        selection = read_selection(folder, ["clip_id", "keep", "outcome", "trusted"])
    assert selection is not None
    flow = megabytes["flow"] + megabytes["key_flow"]
    print(f"{'this version' if encodes else 'as stored'}: {sum(megabytes.values()):.1f} MB a clip, {flow:.1f} of flow")
    return selection.to_pylist()


def main(out: str) -> None:
    before = judge(out, encodes=False)
    after = judge(out, encodes=True)
    changed = [pair for pair in zip(before, after) if pair[0] != pair[1]]
    print(f"{len(changed)} of {len(before)} clips get another verdict", *changed, sep="\n")


if __name__ == "__main__":
    main(sys.argv[1])
