"""Synthetic rooms as training data: `worldreel train rooms:4000 RUN` first renders 4000 rooms into RUN/data, at its size."""

import time
from collections.abc import Iterator, Sequence

import pyarrow as pa

from ...annotate.datasets.synthetic import rooms
from ...shared import output, shards
from ...shared.errors import InputError
from ...shared.files import paths
from ...shared.files.paths import AnyPath
from ...shared.output import Output, kinds
from ...shared.shards.selection import FILE_NAME, SELECTION, has_selection, iter_selection, write_selection
from ...train.config import Size

PER_SHARD = 100
SMALL = Size(frames=9, height=64, width=96)
HELD_OUT = range(90_000_000, 100_000_000)
"""Numbers of rooms that are never trained on."""
_STORE = shards.Store(rgb_crf=0)
"""Stores colors exactly: at this size, chroma subsampling alone loses as much as the VAE does (35 dB)."""
_POLL_SECONDS = 0.2
_KEPT = {"keep": True, "weight": 1.0, "outcome": "pass", "reasons": []}


def prepare_data(out: str, folder: AnyPath, size: Size, *, held_out: int = 0) -> str:
    """The annotated folder to train on: `out` itself or, for `rooms:4000`, `folder`/data with 4000 rooms rendered there."""
    if not out.startswith("rooms:"):
        return out
    return render(out.removeprefix("rooms:"), folder / "data", size, held_out=held_out)


def planned(out: str, folder: AnyPath, size: Size) -> pa.Table | None:
    """The selection that `prepare_data` would render, or None if there is nothing to render. The first room stands for all."""
    if not out.startswith("rooms:") or has_selection(str(folder / "data")):
        return None
    numbers = _numbers(out.removeprefix("rooms:"))
    row = {**_item(size, numbers[0])[2], **_KEPT, "split": "train"}
    return pa.Table.from_pylist([{**row, "clip_id": f"room-{number}"} for number in numbers], schema=SELECTION)


def render(numbers: str, out: AnyPath, size: Size = SMALL, *, held_out: int = 0) -> str:
    """Writes rooms (COUNT or FIRST-LAST) as an annotated folder with all clips selected. Finished shards are kept.

    The first `held_out` rooms of `HELD_OUT` are added as the test split. Of several ranks, one renders and the others wait.
    """
    for_training = _numbers(numbers)
    while not has_selection(str(out)):
        try:
            with output.write(str(out), kinds.ROOMS, working=[FILE_NAME]) as target:
                if not has_selection(str(out)):
                    _render(for_training, target, size, held_out)
        except InputError:
            if not output.is_busy(str(out), kinds.ROOMS) and not has_selection(str(out)):
                raise
            time.sleep(_POLL_SECONDS)
    columns = ["clip_id", "num_frames", "height", "width"]
    rows = (row for batch in iter_selection(str(out), [*columns, "split"]) for row in batch)
    rendered = {tuple(row[name] for name in columns) for row in rows if row["split"] == "train"}
    if rendered != {(f"room-{number}", size.frames, size.height, size.width) for number in for_training}:
        advice = "use a new folder, or annotate these into an OUT"
        raise InputError(f"{out}: holds {len(rendered)} other rooms than rooms:{numbers} at {size}; {advice}")
    return str(out)


def _numbers(count_or_range: str) -> list[int]:
    return [int(uri.rpartition("/")[2]) for uri in rooms.Rooms().scenes(count_or_range)]


def _render(for_training: Sequence[int], target: Output, size: Size, held_out: int) -> None:
    out = paths.of(target.folder)
    for_test = HELD_OUT[:held_out]
    keys = []
    for part in (*_parts(for_training), *_parts(for_test)):
        name = f"rooms-{part[0]:08d}"
        fingerprint = f"{size}, {len(part)} rooms to {part[-1]}"
        keys.append(key := f"shards/{name}")
        if not target.is_up_to_date(key, fingerprint):
            staging = target.staging()
            shards.write_shard(f"{staging}/shards", name, (_item(size, number) for number in part))
            target.put(key, fingerprint, output.staged_files(staging))
    target.keep_only(keys)
    test_ids = {f"room-{number}" for number in for_test}
    selection = []
    for row in shards.read_index(str(out / "shards")).to_pylist():
        split = "test" if row["clip_id"] in test_ids else "train"
        selection.append({**row, **_KEPT, "shard": f"shards/{row['shard']}", "split": split})
    table = pa.Table.from_pylist(selection, schema=SELECTION)
    write_selection(str(out), [table], compression="snappy")


def _parts(numbers: Sequence[int]) -> Iterator[Sequence[int]]:
    return (numbers[first : first + PER_SHARD] for first in range(0, len(numbers), PER_SHARD))


def _item(size: Size, number: int) -> tuple[str, dict[str, bytes], shards.Row]:
    clip = rooms.clip(number, **size.model_dump())
    return clip.id, shards.encode(clip, _STORE), shards.index_row(clip, dataset="rooms", work_key=clip.id)
