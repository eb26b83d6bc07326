"""Renders synthetic training data.

For example, `worldreel train rooms:4000 run` first renders 4000 rooms into run/data, at the training size.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

import pyarrow as pa

from ...annotate.datasets.dataset import scene_numbers
from ...annotate.datasets.synthetic import rooms, worlds
from ...shared import output, shards
from ...shared.clip import AnnotatedClip
from ...shared.errors import InputError
from ...shared.files import paths
from ...shared.files.paths import AnyPath
from ...shared.output import Output, kinds
from ...shared.shards.row_types import ColumnValues
from ...shared.shards.selection import FILE_NAME, SELECTION, has_selection, iter_selection, write_selection
from ...train.config import Size

PER_SHARD = 100
SMALL = Size(frames=9, height=64, width=96)
HELD_OUT = range(90_000_000, 100_000_000)
"""The scene numbers that are reserved for evaluation, and never trained on."""
_STORE = shards.Store(rgb_crf=0)
"""Stores colors exactly: at this size, chroma subsampling alone loses as much as the VAE does (35 dB)."""
_POLL_SECONDS = 0.2
_KEPT = {"keep": True, "weight": 1.0, "outcome": "pass", "reasons": []}


@dataclass(frozen=True, kw_only=True)
class Source:
    """A procedural generator of synthetic training clips, such as rooms. Each clip is determined by its number."""

    noun: str
    """What one clip is called. Its ID is this word and its number."""
    folder: str
    """The subfolder of the run folder that the clips are rendered into."""
    clip: Callable[..., AnnotatedClip]
    """Takes a number, and `frames`, `height` and `width`."""

    @property
    def name(self) -> str:
        return f"{self.noun}s"

    def numbers(self, count_or_range: str) -> range:
        return scene_numbers(self.name, count_or_range)

    def clip_id(self, number: int) -> str:
        return f"{self.noun}-{number}"


ROOMS = Source(noun="room", folder="data", clip=rooms.clip)
SOURCES = (
    ROOMS,
    Source(noun="tour", folder="tours", clip=partial(rooms.clip, path=0)),
    Source(noun="world", folder="worlds", clip=worlds.clip),
)


def source_of(dataset: str) -> Source | None:
    """Returns the synthetic source that an argument such as `rooms:4000` names, or None for a folder."""
    return next((source for source in SOURCES if dataset.startswith(f"{source.name}:")), None)


def prepare_data(dataset: str, run_folder: AnyPath, size: Size, *, held_out: int = 0) -> str:
    """Returns the dataset folder to train on. A dataset such as `rooms:4000` is first rendered into the run folder."""
    source = source_of(dataset)
    if source is None:
        return dataset
    return render(dataset.partition(":")[2], run_folder / source.folder, size, held_out=held_out, source=source)


def predict_selection(dataset: str, run_folder: AnyPath, size: Size) -> pa.Table | None:
    """Builds a stand-in for the clip table of a synthetic dataset, so that a dry run need not render all its clips.

    `dataset` is a name such as `rooms:4000`. Only the first clip is rendered, and its row is repeated. Returns None if
    `dataset` is a folder or has been rendered already.
    """
    source = source_of(dataset)
    if source is None or has_selection(str(run_folder / source.folder)):
        return None

    numbers = source.numbers(dataset.partition(":")[2])
    row = {**_render_clip(source, size, numbers[0])[2], **_KEPT, "split": "train"}
    return pa.Table.from_pylist([{**row, "clip_id": source.clip_id(number)} for number in numbers], schema=SELECTION)


def render(
    numbers: str, dataset_folder: AnyPath, size: Size = SMALL, *, held_out: int = 0, source: Source = ROOMS
) -> str:
    """Renders synthetic clips into a dataset folder that is ready for training, and returns its path.

    `numbers` is COUNT or FIRST-LAST, and `held_out` further clips form the test split. Finished shards are reused. Of
    several ranks, one renders and the others wait. A finished dataset is not changed, and raises InputError if it has
    other training clips or another size.
    """
    for_training = source.numbers(numbers)
    while not has_selection(str(dataset_folder)):
        try:
            with output.write(str(dataset_folder), kinds.ROOMS, working=[FILE_NAME]) as target:
                if not has_selection(str(dataset_folder)):
                    _write_dataset(source, for_training, target, size, held_out)
        except InputError:
            if not output.is_busy(str(dataset_folder), kinds.ROOMS) and not has_selection(str(dataset_folder)):
                raise
            time.sleep(_POLL_SECONDS)

    # The folder may have been rendered earlier, with other clips or at another size.
    columns = ["clip_id", "num_frames", "height", "width"]
    rows = (row for batch in iter_selection(str(dataset_folder), [*columns, "split"]) for row in batch)
    rendered = {tuple(row[name] for name in columns) for row in rows if row["split"] == "train"}
    if rendered != {(source.clip_id(number), size.frames, size.height, size.width) for number in for_training}:
        advice = "use a new run folder, or make a dataset of the new clips with `worldreel annotate`"
        raise InputError(
            f"{dataset_folder}: holds {len(rendered)} other {source.name} than {source.name}:{numbers} at {size}; "
            f"{advice}"
        )
    return str(dataset_folder)


def _write_dataset(source: Source, for_training: Sequence[int], target: Output, size: Size, held_out: int) -> None:
    """Renders synthetic clips into a dataset that is ready for training without curation.

    Up-to-date shards are reused, and outdated ones are removed. `for_training` lists the scene numbers of the training
    split, and `held_out` is the number of test scenes.
    """
    dataset_folder = paths.of(target.folder)
    for_test = HELD_OUT[:held_out]
    keys = []
    for numbers in (*_split_into_shards(for_training), *_split_into_shards(for_test)):
        name = f"{source.name}-{numbers[0]:08d}"
        fingerprint = f"{size}, {len(numbers)} {source.name} to {numbers[-1]}"
        key = f"shards/{name}"
        keys.append(key)
        if not target.is_up_to_date(key, fingerprint):
            staging = target.staging()
            shards.write_shard(f"{staging}/shards", name, (_render_clip(source, size, number) for number in numbers))
            target.put(key, fingerprint, output.staged_files(staging))
    target.keep_only(keys)

    test_ids = set(map(source.clip_id, for_test))
    selection = []
    for row in shards.read_index(str(dataset_folder / "shards")).to_pylist():
        split = "test" if row["clip_id"] in test_ids else "train"
        selection.append({**row, **_KEPT, "shard": f"shards/{row['shard']}", "split": split})
    table = pa.Table.from_pylist(selection, schema=SELECTION)
    write_selection(str(dataset_folder), [table], compression="snappy")


def _split_into_shards(numbers: Sequence[int]) -> Iterator[Sequence[int]]:
    return (numbers[first : first + PER_SHARD] for first in range(0, len(numbers), PER_SHARD))


def _render_clip(source: Source, size: Size, number: int) -> tuple[str, dict[str, bytes], ColumnValues]:
    clip = source.clip(number, **size.model_dump())
    return clip.id, shards.encode(clip, _STORE), shards.index_row(clip, dataset=source.name, work_key=clip.id)
