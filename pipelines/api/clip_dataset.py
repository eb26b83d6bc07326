"""`worldreel.ClipDataset`: the kept clips of a dataset folder as a map-style PyTorch dataset, for any trainer."""

import os
from collections.abc import Collection
from typing import SupportsInt

import numpy as np
import pyarrow as pa
import torch
from torch.utils.data import Dataset

from ...shared.shards.kept import sampling_weights
from ...shared.shards.selection import mixture_of, read_schema, rescale_to_mixture
from .items import Item, ItemReader, WindowChoice
from .ranks import detect_rank, find_starting_loader
from .splits import Split


class ClipDataset(Dataset[Item]):
    """A map-style PyTorch dataset of the training clips that `worldreel curate` kept.

    Each item is a dict with the tensors `rgb`, `world_from_cam`, `intrinsics`, `depth`, `flow`, `dynamic`,
    `unknown`, `scene_flow`, `scene_flow_valid` and `source_frames`, the number of each frame in the source video. It
    also has the plain values `id`, `source`, `split`, `caption`, `fps`, `metric` and `scale_source`. All items have the
    same shapes, so a plain `DataLoader` can batch them. To train on several ranks, use a `DistributedSampler`.
    The scene flow is that between adjacent frames. Only `read_clips` gives `key_scene_flow`, which spans four.

    * `out` is a curated dataset folder, on a disk or in a bucket.
    * `split` is `"train"` by default. Pass `"validation"` or `"test"` for held-out clips, or `"all"` for every split.
    * `frames` is the number of frames per item, by default that of the shortest clip. Shorter clips are left out.
    * `window="first"` takes the first frames of a clip's longest usable frame range. With `"random"`, the epochs go
      through all usable windows of `frames` frames in a random order. Windows start at every fourth frame.
    * `seed` determines that order. By default, it is the seed of `torch.manual_seed`.
    * `size` is the height and width of an item, by default the most frequent size. Clips are resized, then cropped
      at the center.
    * `labels` lists the labels to read, out of `rgb`, `cameras`, `depth`, `flow`, `dynamic` and `scene_flow`. The
      default is all of them.
    * `weights=True` adds a loss weight for each label, such as `depth_weight`. Unreliable values are then returned
      unchanged, with a low or zero weight, so multiply each loss by its weight.
    * `partial_clips=True` adds the partly usable clips in which the requested labels are trusted. With `weights=True`,
      it adds the other partly usable clips too, and their excluded labels have the weight 0.

    The attribute `dataset.weights` lists how often each item should be sampled, for a `WeightedRandomSampler`.

    The dataset warns if it leaves clips out, enlarges them or crops much of them. It raises InputError if the folder
    has not been curated since its labels last changed, or if no clip fits the arguments.
    """

    def __init__(
        self,
        out: str | os.PathLike[str],
        *,
        split: Split = "train",
        frames: int | None = None,
        size: tuple[int, int] | None = None,
        labels: Collection[str] | None = None,
        weights: bool = False,
        partial_clips: bool = False,
        window: WindowChoice = "first",
        seed: int | None = None,
    ) -> None:
        """Loads the list of the curated dataset's usable clips. Their frames and labels are read on access."""
        self._items = ItemReader(os.fspath(out), split, frames, size, labels, weights, window, partial_clips)
        batches = list(self._items.rows())
        self._rows = pa.Table.from_batches(batches)
        self.frames: int = self._items.frames
        self.size: tuple[int, int] = self._items.size
        stored_weights = np.concatenate([sampling_weights(batch) for batch in batches])
        mixture = mixture_of(read_schema(self._items.dataset_folder))
        self.weights: list[float] = rescale_to_mixture(stored_weights, self._rows["dataset"], mixture).tolist()
        """The sampling weight that `curate` gave each item, scaled so that its `mixture` holds over these items."""

        self._seed = torch.initial_seed() if seed is None else seed
        self._epoch = torch.tensor(-1)
        self._is_epoch_used = False
        """Whether Accelerate has begun a pass with the present epoch, so that its next pass needs the next epoch."""
        self._common_pass = torch.tensor(-1)
        """The pass in which Accelerate's ranks are, if there are several and the user sets no epoch."""
        self._last_finished = 0
        """The number of finished passes that a loader of Accelerate reported when it last began one."""
        self._has_finished_pass = False
        self._num_reads = torch.zeros(len(self._rows), dtype=torch.int64)
        """How often this rank has read each clip. With a common pass, it counts from the start of that pass."""
        if window == "random":  # loader workers must see the epoch, and their counts must outlive them
            for tensor in (self._epoch, self._common_pass, self._num_reads):
                tensor.share_memory_()

    def set_epoch(self, epoch: SupportsInt) -> None:
        """Selects the random windows of this epoch, so that they depend only on the seed, the clip and the epoch.

        Call it before every epoch or never. Without it, each read of a clip gives the clip's next window.
        """
        loader = find_starting_loader()
        if loader is None:
            self._epoch.fill_(int(epoch))
        elif self._epoch >= 0:
            self._epoch += self._is_epoch_used
        elif loader.num_shards > 1:
            self._begin_common_pass(num_finished=int(epoch), num_ranks=loader.num_shards)
        self._is_epoch_used = loader is not None

    def _begin_common_pass(self, num_finished: int, num_ranks: int) -> None:
        """Takes all ranks to the next windows after a finished pass, so that previews take no windows away.

        Between finished passes, each rank counts its own reads. But a loop may end all its passes early, so every pass
        counts until one has finished.
        """
        if num_finished > self._last_finished or not self._has_finished_pass:
            whole_passes = int(self._num_reads.sum()) * num_ranks // len(self)  # a new loader counts from 0 again
            self._common_pass += max(whole_passes, 1)
            self._num_reads.zero_()
        self._last_finished = num_finished
        self._has_finished_pass |= num_finished > 0

    def __repr__(self) -> str:
        return f"{type(self).__name__}(clips={len(self)}, frames={self.frames}, size={self.size})"

    def __len__(self) -> int:
        return len(self._rows)

    def __getitem__(self, index: int) -> Item:
        (row,) = self._rows.slice(range(len(self))[index], 1).to_pylist()
        # Ranks without a common pass count only their own reads, so they start at different windows.
        first_window = self._common_pass if self._common_pass >= 0 else detect_rank().rank
        epoch = self._epoch if self._epoch >= 0 else first_window + self._num_reads[index]
        self._num_reads[index] += 1
        return self._items.read(self._items.choose_window(row, self._seed, int(epoch)))
