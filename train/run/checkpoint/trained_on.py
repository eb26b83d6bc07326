"""run/trained-on.parquet: the clips that a run could sample, and those of the runs that made its base.

With this list, a licence that is corrected later is found even if the clip has left the selection. It names private paths, so it
is no part of a model.
"""

import io
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from ....shared import files
from ....shared.errors import InputError
from ....shared.files.paths import AnyPath
from ....shared.shards.kept import WEIGHTING, sampling_weights
from ....shared.shards.selection import has_selection, iter_row_groups
from ...data.clips import Selection
from ...data.combined import CombinedSelection
from ...data.stream import Stream
from ..monitoring import log
from .record import TrainingHistory

FILE_NAME = "trained-on.parquet"
_TEXTS = ("selection", "out", "shards", "clip_id")
SCHEMA = pa.schema([("run", pa.int32()), *((name, pa.string()) for name in _TEXTS)])
"""`run` is the number of runs before the one that sampled the clip, and `shards` is the folder of the clip's tar."""


def read(run: AnyPath) -> pa.Table:
    """The stored list. It is empty for a run of the releases up to 0aa322a."""
    path = run / FILE_NAME
    if not path.exists():
        return SCHEMA.empty_table()
    try:
        return pq.read_table(io.BytesIO(path.read_bytes()), schema=SCHEMA)
    except pa.ArrowException:
        raise InputError(f"{path}: is damaged, expected a list of clips; restore it, or delete it") from None


def write(run: AnyPath, clips: pa.Table) -> None:
    if not clips.equals(read(run)):
        files.write_whole(run / FILE_NAME, lambda file: pq.write_table(clips, file))


def where(number: int, selection: str | None = None) -> pc.Expression:
    """A filter for the clips of one run, or of one of its selections."""
    of_run = pc.field("run") == number
    return of_run if selection is None else of_run & (pc.field("selection") == selection)


def list_sampled(
    number: int,
    selection: str,
    outs: Sequence[str],
    partial_clips: bool,
    splits: Sequence[str],
) -> pa.Table:
    """The clips that training can sample from these dataset folders today; none if one of them has no selection."""
    if not all(map(has_selection, outs)):
        return SCHEMA.empty_table()
    tables = [SCHEMA.empty_table()]
    for out in map(files.absolute, outs):
        for batch in iter_row_groups(out, ["clip_id", "shard", "split", *WEIGHTING]):
            used = batch.filter(sampling_weights(batch, partial_clips) > 0)
            used = used.filter(pc.field("split").isin(splits))
            folders = [files.join(out, shard).rpartition("/")[0] for shard in used["shard"].to_pylist()]
            constants = ([value] * len(used) for value in (number, selection, out))
            tables.append(pa.table([*constants, folders, used["clip_id"].to_pylist()], schema=SCHEMA))
    return pa.concat_tables(tables)


def find_places(run: AnyPath) -> dict[str | None, list[str]]:
    """The dataset folders in which each selection of a run was last. The first releases named only one dataset folder."""
    events: list[Any] = log.read(run / "events.jsonl")
    starts = (event for event in events if event["event"] == "start")
    return {event["selection"]: event.get("outs") or [event.get("data") or ""] for event in starts}


def is_unchanged(selection: str, outs: Sequence[str], done: TrainingHistory) -> bool:
    """Whether these dataset folders still have the selection with this hash."""
    recipe = done.recipe
    with suppress(InputError):
        parts = {out: Selection(out, shards_elsewhere=True) for out in outs}
        whole = parts[outs[0]] if len(outs) == 1 else CombinedSelection(parts, recipe.mixture or {})
        stream = Stream(
            whole, sizes=recipe.sizes, mixture=recipe.mixture, splits=recipe.splits, partial_clips=recipe.partial_clips
        )
        return stream.hash == selection
    return False
