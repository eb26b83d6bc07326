"""A small annotated folder on disk: shards of rendered clips with exact labels, and the selection that names them."""

from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq

from tests.support import scene
from worldreel.shared import shards
from worldreel.shared.shards.members import Store
from worldreel.shared.shards.selection import SELECTION

KINDS = ("lateral", "orbit", "follow", "many_moving", "dolly", "handheld")


def write(
    root: Path,
    *,
    frames: int = 9,
    height: int = 64,
    width: int = 96,
    copies: int = 1,
    clip_fps: float | None = None,
    **columns,
) -> Path:
    """Writes a small training dataset of six rendered clips in two shards, repeated `copies` times.

    `columns` override columns of its selection table, as values or as functions of the row number.
    """
    store = Store()
    rows = []
    clips = [scene.clip(kind, frames=frames, height=height, width=width, focal=0.9 * width) for kind in KINDS]
    for copy in range(copies):
        for shard, half in (("a", clips[:3]), ("b", clips[3:])):
            name = f"{shard}-{copy:06d}"
            items = []
            for clip in half:
                clip_id = f"{clip.id}x{copy}".replace("/", "-")
                clip = clip.with_(id=clip_id, fps=clip_fps or clip.fps)
                row = shards.index_row(clip, dataset=shard, work_key=clip_id)
                items.append((clip_id, shards.encode(clip, store), row))
            shards.write_shard(root / "shards", name, items)

    for number, row in enumerate(shards.read_index(root / "shards").to_pylist()):
        chosen = {name: row.get(name) for name in SELECTION.names} | {
            "keep": True, "weight": 1.0, "outcome": "pass", "reasons": [], "split": "train",
            "shard": f"shards/{row['shard']}",
        }  # fmt: skip
        rows.append(chosen | {name: give(number) if callable(give) else give for name, give in columns.items()})
    pq.write_table(pa.Table.from_pylist(rows, schema=SELECTION), root / "selection.parquet")
    return root


def damage(root: Path, number: int) -> str:
    """Corrupts four bytes of a clip's depth in its shard, and returns the clip's ID."""
    row = pq.read_table(root / "selection.parquet").to_pylist()[number]
    depth = next(part for part in row["parts"] if part["name"].startswith("depth"))
    with (root / row["shard"]).open("r+b") as file:
        file.seek(depth["offset"] + depth["size"] // 2)
        original_bytes = file.read(4)
        file.seek(-4, 1)
        file.write(bytes(byte ^ 255 for byte in original_bytes))
    return row["clip_id"]


def selection_of_shape(root, frames, height, width):
    """Returns a dataset's selection as it would be if all its clips had this shape."""
    table = pq.read_table(root / "selection.parquet")
    shape = {"num_frames": frames, "height": height, "width": width}
    return pa.Table.from_pylist([row | shape for row in table.to_pylist()], schema=table.schema)
