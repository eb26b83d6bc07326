"""`worldreel tools score`: compute the scores and motion words that clips lack because they are older."""

from typing import Any

from curate import measure
from shared import shards
from shared.shards.index import SCORE


def add_scores(out: str) -> int:
    """Add the missing scores and motion words of every annotated clip to the index, shard by shard. Returns the number of clips.

    Existing scores stay, because they were measured before the labels were compressed.
    """
    folder = shards.folder_of(out)
    total = 0
    for table in shards.iter_index(out):
        changes: dict[str, dict[str, Any]] = {}
        rows = table.to_pylist()
        for row in rows:
            if row["status"] == "annotated":
                clip = shards.read_clip(folder, row)
                scores = {SCORE + name: value for name, value in measure.scores(clip).items()}
                columns = scores | shards.motion_columns(clip)
                changes[row["clip_id"]] = {name: value for name, value in columns.items() if row.get(name) is None}
        if changes:
            name = rows[0]["shard"].removesuffix(".tar")
            shards.update_index(folder, name, changes)
            total += len(changes)
            print(f"{name}: {len(changes)} clips scored")
    return total
