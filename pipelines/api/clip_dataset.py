"""`worldreel.ClipDataset`: the kept clips of an OUT as a map-style torch dataset, for any trainer."""

import os
from collections.abc import Collection

import pyarrow as pa
from torch.utils.data import Dataset

from ...shared.shards.kept import sampling_weights
from .items import Item, Items, Split


class ClipDataset(Dataset[Item]):
    """All items have the same keys and shapes, so a plain `DataLoader` can batch them. A `DistributedSampler` divides them among
    ranks, which all see the same order."""

    def __init__(
        self,
        out: str | os.PathLike[str],
        *,
        split: Split | None = None,
        frames: int | None = None,
        size: tuple[int, int] | None = None,
        labels: Collection[str] | None = None,
        weights: bool = False,
    ) -> None:
        """`split` takes one split of the selection; the default is all kept clips. Items have the first `frames` frames of a clip,
        by default as many as the shortest clip has. They are resized and cropped at the center to `size` (height, width), by
        default the most frequent size. `labels` names what they hold, such as `["rgb", "cameras"]`; the default is everything.
        `weights` adds the trainer's weight of each label. Doubted values then stay in the item, with a lower weight.

        Warns if clips are left out, enlarged, or shortened by default. Raises InputError if the selection is missing or out of
        date, or if no clip is left.
        """
        self._items = Items(os.fspath(out), split, frames, size, labels, weights)
        batches = list(self._items.rows())
        self._rows = pa.Table.from_batches(batches)
        self.frames: int = self._items.frames
        self.size: tuple[int, int] = self._items.size
        self.weights: list[float] = [weight for batch in batches for weight in sampling_weights(batch).tolist()]
        """The sampling weight that `curate` gave each item."""

    def __len__(self) -> int:
        return len(self._rows)

    def __getitem__(self, index: int) -> Item:
        (row,) = self._rows.slice(range(len(self))[index], 1).to_pylist()
        return self._items.read(row)
