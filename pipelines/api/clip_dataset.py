"""`worldreel.ClipDataset`: the kept clips of dataset folders as a map-style PyTorch dataset, for any trainer."""

import functools
from collections.abc import Collection
from typing import Any, SupportsInt

import numpy as np
import pyarrow as pa
import torch
from torch.utils.data import Dataset

from ...shared.dataset.folder import HELD_OUT
from ...shared.errors import InputError
from .folders import MixedFolders
from .items import Item, ItemReader, Sizes, WindowChoice
from .ranks import LoaderCalls, detect_rank, find_loader_of
from .splits import Split


class ClipDataset(Dataset[Item]):
    """A map-style PyTorch dataset of the training clips that `worldreel curate` kept.

    Each item is a dict with the tensors of its labels, and with `source_frames`, the number of each frame in the source
    video. It also has the plain values `id`, `source`, `split`, `caption`, `fps`, `metric`, `scale_source` and its
    sampling `weight`. All items have the same keys and shapes, so a plain `DataLoader` can batch them. To train on
    several ranks, use a `DistributedSampler`, and multiply your loss by `weight`.

    * `out` is a curated dataset folder, on a disk or in a bucket, or a list of them. As in `worldreel train`, footage
      that one folder holds out is no training item of another, and dropped or removed footage is no item at all.
      With a dict such as `{"web": 3, "lab": 1}`, each folder gets that share of the items, and of their weights.
      An epoch then repeats clips, each time with another window, until it has shown every clip. The splits
      `validation` and `test` ignore the shares.
    * `split` is `"train"` by default. Pass `"validation"` or `"test"` for held-out clips, or `"all"` for every split.
    * `frames` is the number of frames per item, by default that of the shortest clip. Shorter clips are left out.
    * `window="random"` makes the epochs go through windows that cover all usable frames of a clip, in a random order.
      `"first"` takes the first frames of its longest usable frame range. By default, training clips have random
      windows, and held-out clips their first.
    * `seed` determines that order. By default, it is the seed of `torch.manual_seed`.
    * `size` is the height and width of an item, by default the most frequent size. Clips are resized, then cropped
      at the center. Of a list of sizes, each clip gets the nearest in aspect ratio. A list needs a `batch_size`.
    * `batch_size` makes each element a collated batch of items of one size, for `DataLoader(batch_size=None)`.
      `set_epoch` forms other batches, unless the split is held out. One batch of each size may be smaller.
    * `fps` keeps only the clips whose frame rate lies between two values, such as `(7, 11)`.
    * `labels` lists the labels to read. The default is `rgb`, `cameras`, `depth`, `flow`, `dynamic` and `scene_flow`.
      The others are `key_scene_flow`, `key_flow`, `backward_flow`, `key_backward_flow`, `instances`, `attached`, `sky`,
      `overlay`, `points` and `tracks`.
    * `weights=True` adds a loss weight for each label, such as `depth_weight`. Unreliable values are then returned
      unchanged, with a low or zero weight, so multiply each loss by its weight.
    * `normalize=True` divides all lengths by the item's `scale`, as `worldreel train` does. That is the mean distance
      of the window's points from its first camera, or 1 without usable depth. `metric` then describes `scale`.
    * `partial_clips=True` adds the partly usable clips in which the requested labels are trusted. With `weights=True`,
      it adds the other partly usable clips too, and their excluded labels have the weight 0.

    The attribute `dataset.weights` lists the `weight` of each item, for a `WeightedRandomSampler`. Batches have none.

    The dataset warns if it leaves clips out, enlarges them or crops much of them. It raises InputError if a folder
    has not been curated since its labels last changed, or if no clip fits the arguments.
    """

    def __init__(
        self,
        out: MixedFolders,
        *,
        split: Split = "train",
        frames: int | None = None,
        size: Sizes | None = None,
        fps: tuple[float, float] | None = None,
        labels: Collection[str] | None = None,
        weights: bool = False,
        normalize: bool = False,
        partial_clips: bool = False,
        batch_size: int | None = None,
        window: WindowChoice | None = None,
        seed: int | None = None,
    ) -> None:
        """Loads the list of the curated datasets' usable clips. Their frames and labels are read on access."""
        self._items = ItemReader(
            out, split, frames, size, labels, weights, window, partial_clips, fps, normalize, batch_size
        )
        self._rows = pa.Table.from_batches(self._items.rows())
        self.frames: int = self._items.frames
        self._plan = self._items.plan
        sizes = self._items.sizes
        self.size: Sizes = sizes[0] if len(sizes) == 1 else sizes

        self._seed = torch.initial_seed() if seed is None else seed
        self._epoch = torch.tensor(-1)
        self._num_reads = torch.zeros(len(self._plan), dtype=torch.int64)
        """How often this rank has read each element."""
        self._reads_before_epoch = 0
        self._loader_calls = LoaderCalls()
        self._loaders_count: int | None = 0
        """What a loader of Accelerate last passed to `set_epoch`, or None if the user has set an epoch since."""
        self._share_with_workers()

    @functools.cached_property
    def weights(self) -> list[float]:
        """Each item's sampling weight from `curate`, scaled so that its `mixture` and the folders' shares hold."""
        if self._plan.batch_size:
            raise InputError("batches have no fixed weights, so multiply each item's loss by its `weight` instead")
        clips, _, num_repeats = self._plan.pick(np.arange(len(self)))
        return self._plan.weigh(self._rows["sampling_weight"].to_numpy()[clips], num_repeats).tolist()

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        self._share_with_workers()

    def _share_with_workers(self) -> None:
        """Lets running loader workers see a new epoch, and lets their counts outlive them."""
        self._epoch.share_memory_()
        self._num_reads.share_memory_()

    def set_epoch(self, epoch: SupportsInt) -> None:
        """Selects the random windows of this epoch, so that they depend only on the seed, the clip and the epoch.

        Call it before every epoch or never. Without it, each read of a clip gives the clip's next window.
        """
        number, num_reads = int(epoch), int(self._num_reads.sum())
        if not self._loader_calls.is_from(find_loader_of(self), number):
            self._epoch.fill_(number)
            self._loaders_count = None
        else:
            # Accelerate calls this before every pass. Its count ignores the user's epoch and the passes that end early.
            if self._loaders_count is not None:
                step = number - self._loaders_count or int(num_reads > self._reads_before_epoch)
                self._epoch.fill_(max(max(int(self._epoch), 0) + step, 0))
            self._loaders_count = number
        self._reads_before_epoch = num_reads

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._plan.noun}={len(self)}, frames={self.frames}, size={self.size})"

    def __len__(self) -> int:
        return len(self._plan)

    def __getitem__(self, index: int) -> Item:
        element = range(len(self))[index]
        # Ranks count only their own reads, so they start at different windows.
        epoch = int(self._epoch if self._epoch >= 0 else detect_rank().rank + self._num_reads[element])
        self._num_reads[element] += 1

        # All batches of an epoch need the same division, and the counts of reads differ between them.
        division = None if self._items.split in HELD_OUT else max(int(self._epoch), 0)
        items = []
        for pick in self._plan.list_picks(self._plan.list_items(element, division)):
            (row,) = self._rows.slice(pick.clip, 1).to_pylist()
            items.append(self._items.read_pick(row, pick, self._seed, epoch))
        return self._items.collate(items)
