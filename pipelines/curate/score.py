"""`worldreel tools score`: compute the scores and motion words that clips lack because they are older."""

from typing import Any

from ...curate import measure
from ...shared import shards
from ...shared.process import messages, terminal
from ...shared.shards.index import SCORE


def add_scores(out: str) -> int:
    """Add the missing scores and motion words of every annotated clip to the index, shard by shard. Returns the number of clips.

    Existing scores stay, because they were measured before the labels were compressed.
    """
    folder = shards.folder_of(out)
    total = 0
    with shards.amend(out) as target:
        for table in shards.iter_index(out):
            rows = table.to_pylist()
            changes = {row["clip_id"]: _missing(folder, row) for row in rows if row["status"] == "annotated"}
            if changes:
                name = rows[0]["shard"].removesuffix(".tar")
                if any(changes.values()):
                    shards.update_index(target, name, changes)
                total += len(changes)
                messages.result(f"Shard {name}: {terminal.number(len(changes), 'clip')} scored")
    return total


def _missing(folder: str, row: dict[str, Any]) -> dict[str, Any]:
    clip = shards.read_clip(folder, row)
    columns = {SCORE + name: value for name, value in measure.scores(clip).items()} | shards.motion_columns(clip)
    return {name: value for name, value in columns.items() if row.get(name) is None and value is not None}
