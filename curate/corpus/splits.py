"""Assigns videos to splits. A video's split follows from its 64-bit key, the seed and the split fractions.

A video keeps the key that it has in the current selection, even if its file changes, so that re-encoded held-out
footage cannot enter training. A new video takes the key of its duplicates, its group or its recording, or else
a hash of its content. A scene of a dataset has no such hash, and uses the path at which it was first seen.

A split that comes from a folder name, a list or a publication takes precedence over the key. With `given=auto`, a
video that was given `train` can still be held out, if no video was given that split or if it was held out before.
"""

import logging
import re

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from jaxtyping import Bool, UInt64

from ...shared import shards
from ...shared.errors import InputError
from ...shared.output import kinds
from ...shared.process import messages
from ...shared.process.terminal import number
from ...shared.shards import current, recordings
from ...shared.shards.index import distinct_texts
from ...shared.shards.members import PUBLISHED_FACTS
from ...shared.shards.selection import read_split_keys
from ..config import Splits
from .lookup import NONE, MinLookup, label_components, min_of_group
from .sorted_rows import Hashes, hash_texts
from .successors import inherit_rows

log = logging.getLogger(__name__)


_SPLITS = ("test", "validation", "train")
"""The order in which splits win if the duplicates of a video were given several."""
TEST, VALIDATION, TRAIN = range(len(_SPLITS))
_TRAIN_UNLESS_SAMPLED = TRAIN + 1
NOT_GIVEN = NONE
_VIDEOS_FOR_VALIDATION = 10
"""From this number of unrelated videos with kept clips on, at least one is held out for validation."""


class Splitter:
    """Assigns videos to the train, validation and test splits, keeping duplicates and grouped videos together.

    Pass every batch of clips to `add`, then call `decide` once, and read the splits with `assign`. Videos are
    identified by the hashes that `hash_sources` computes.
    """

    def __init__(self, dataset_folder: str, config: Splits) -> None:
        """Loads the split assignments of the previous `curate` run, so that videos can stay in their splits."""
        self._dataset_folder = dataset_folder
        self._config = config
        self._parts = list[np.ndarray]()
        self.requested = {"validation": config.validation, "test": config.test}
        """The fraction that is asked for each held-out split. `decide` empties it if given splits take precedence."""
        self._factor = hash_texts(pa.array([str(config.seed)]))[0] | np.uint64(1)
        """An odd factor, derived from the seed. Multiplying by it permutes the keys."""
        previous = inherit_rows(dataset_folder, read_split_keys(dataset_folder))
        self._shared_paths = self._find_shared_paths()
        source = self._hash_paths(previous)
        self._inverse = np.uint64(pow(int(self._factor), -1, 2**64))
        """The modular inverse of `_factor`. It turns a source's hash into a key with earlier releases' split."""
        stored_keys = previous["split_key"]
        keys = np.where(stored_keys.is_valid().to_numpy(), stored_keys.fill_null(0).to_numpy(), source * self._inverse)
        clip = hash_texts(previous["clip_id"])
        self._by_clip = MinLookup(clip, keys)
        self._by_source = MinLookup(source, keys)

        splits = _to_indices(previous["split"])
        is_held_out = splits < TRAIN
        self._held_out = MinLookup(np.r_[clip[is_held_out], source[is_held_out]], np.tile(splits[is_held_out], 2))
        """The held-out split that a clip or a source has in the present selection."""
        present = current.list_current(shards.folder_of(dataset_folder)) if is_held_out.any() else {}
        self._lone_tars = [f"{name}.tar" for name, shard in present.items() if not shard.has_index]

    def hash_sources(self, table: pa.Table) -> Hashes:
        """Identifies each clip's video by its path, and also by its content if several videos have that path."""
        path = self._hash_paths(table)
        if not (is_shared := np.isin(path, self._shared_paths)).any():
            return path
        return np.where(is_shared, path ^ hash_texts(table["source_sha256"]), path)

    def _hash_paths(self, table: pa.Table) -> Hashes:
        return hash_texts(table["source"], salt=f"{self._config.seed}:")

    def _find_shared_paths(self) -> Hashes:
        """Returns the hashes of the paths that several videos have. Only merging datasets can cause that."""
        videos = [np.empty((0, 2), np.uint64)]
        if kinds.recorded_kind(self._dataset_folder) is not kinds.ANNOTATION:
            for table in shards.iter_index(self._dataset_folder, ["source", "source_sha256"]):
                known = table.drop_null()
                videos.append(np.c_[self._hash_paths(known), hash_texts(known["source_sha256"])])
        paths, counts = np.unique(np.unique(np.concatenate(videos), axis=0)[:, 0], return_counts=True)
        return paths[counts > 1]

    def read_given_splits(self, table: pa.Table, clip: Hashes) -> Hashes:
        """Reads each clip's predefined split, such as validation for a video in a folder named `val`.

        Returns an integer code for each clip, which is `NOT_GIVEN` if it has no such split. Lower codes take
        precedence: test, then validation, then train. `clip` has the hashes of the clip IDs.
        """
        if not self._config.given:
            return np.full(len(table), NOT_GIVEN)

        # With `given=auto`, training videos get a code that still allows moving them to validation or test.
        splits = _to_indices(table["split"])
        if self._config.given == "auto" and (splits == TRAIN).any():
            splits = np.where((splits == TRAIN) & ~_is_published(table), _TRAIN_UNLESS_SAMPLED, splits)

        # A shard without its index lacks the splits that were given later, so its held-out clips stay held out.
        names, index = distinct_texts(table["shard"])
        return np.where(np.isin(names, self._lone_tars)[index], np.minimum(splits, self._held_out(clip)), splits)

    def add(self, table: pa.Table, clip: Hashes, source: Hashes, given_splits: Hashes) -> None:
        """Registers the videos of a batch of clips, so that `decide` can assign them to train, validation or test.

        It stores each video's content hash, group under `splits.group`, recording, and predefined and previous splits.
        """
        sha256 = table["source_sha256"]
        content = np.where(sha256.is_valid().to_numpy(), hash_texts(sha256), source * self._inverse)

        group = source
        if self._config.group is not None:
            uris, index = distinct_texts(table["source"])
            matches = [re.search(self._config.group, uri) for uri in uris]
            names = pa.array([match and repr(match.groups() or match[0]) for match in matches], pa.string()).take(index)
            group = np.where(names.is_valid(), hash_texts(names), source)

        names = recordings.read(table)
        recording = np.where(names.is_valid(), hash_texts(names, salt="recording:"), source)

        path = self._hash_paths(table)  # the previous selection has no hashes of the content
        previous = np.minimum(self._held_out(clip), self._held_out(path))
        keys = self._by_clip(clip), self._by_source(path)
        columns = source, group, recording, content, *keys, given_splits, previous
        self._parts.append(np.unique(np.stack(columns, 1), axis=0))

    def decide(self, duplicates: UInt64[np.ndarray, "M 2"], with_kept_clips: Hashes) -> None:
        """Assigns every video to a split, keeping related videos together and earlier assignments stable.

        `duplicates` has the hashes of pairs of videos that mostly show the same footage, and `with_kept_clips` those
        of the videos that have a clip which passed the checks. Raises InputError if `splits.group` matches no video,
        or contradicts the predefined splits.
        """
        source, group, recording, content, by_clip, by_source, given_splits, previous = np.concatenate(self._parts).T
        if self._config.group is not None and (group == source).all():
            raise InputError(
                f"splits.group: {self._config.group} matches no video's path. Correct the regular expression."
            )

        ties = np.r_[np.c_[source, group], np.c_[source, recording]]
        related = label_components(source, np.concatenate([ties, np.c_[source, content], duplicates]))

        # A key determines the random split. Prefer the keys of the previous selection to the content hash.
        keys = np.full(len(source), NONE)
        for owner, key in ((group, by_clip), (group, by_source), (related, by_clip), (related, content)):
            keys = np.where(keys == NONE, min_of_group(owner, key), keys)
        keys = self._reunite(keys, label_components(source, ties))
        is_new = min_of_group(related, np.minimum(by_clip, by_source)) == NONE
        if is_new.all():
            keys = self._avoid_empty_training_split(keys)

        # A video follows the given split of a related one. If it once did, it still has that video's key, and stays.
        followed = min_of_group(related, given_splits)
        followed = np.where(min_of_group(keys, given_splits) == previous, np.minimum(followed, previous), followed)
        self._of_duplicates = MinLookup(source, followed)
        self._assign_keys(source, keys, given_splits, min_of_group(related, previous))

        is_kept = np.isin(source, with_kept_clips)
        if self._lacks_validation(keys[is_kept], self.choose(source, given_splits)[is_kept]):
            keys = self._move_one_to_validation(keys, is_kept & is_new & (followed > TRAIN))
            self._assign_keys(source, keys, given_splits, min_of_group(related, previous))

        if (given_splits <= TRAIN).any():
            self.requested = {}
        splits = self.choose(source, given_splits)
        self._report_predefined_splits(source, given_splits, splits)
        is_grouped = group != source
        _refuse_divided_groups(source[is_grouped], group[is_grouped], splits[is_grouped])
        _warn_of_divided_recordings(source, (source, recording), splits)
        is_moved = (by_clip != NONE) & (self._random_split(by_clip) != self._random_split(keys))
        if moved := len(set(source[is_moved])):
            log.warning(
                f"Moved {number(moved, 'video')} to another split, "
                "so that the videos of one recording or `splits.group` stay together."
            )

    def _reunite(self, keys: Hashes, groups: Hashes) -> Hashes:
        """Gives all videos of a group one of their keys. That of a test video wins, then that of a validation video."""
        return min_of_group(groups, keys * self._factor) * self._inverse

    def _assign_keys(self, source: Hashes, keys: Hashes, given_splits: Hashes, previous: Hashes) -> None:
        """Sets the videos' keys. A video that came as `train` may fill a missing held-out split, or stay in its own."""
        self.keys = MinLookup(source, keys)
        sampled = self._random_split(keys)
        may_be_random = ~np.isin(sampled, given_splits) | (sampled == previous)
        self._instead_of_train = MinLookup(source, np.where(may_be_random, sampled, TRAIN))

    def _lacks_validation(self, keys: Hashes, splits: Hashes) -> bool:
        """Whether these videos are enough to spare one for validation, which is asked for, but has none of them."""
        are_enough = len(np.unique(keys)) >= _VIDEOS_FOR_VALIDATION
        return are_enough and self._config.validation > 0 and not (splits == VALIDATION).any()

    def _move_one_to_validation(self, keys: Hashes, may_move: Bool[np.ndarray, " N"]) -> Hashes:
        """Gives a key of the validation split to one training video that `may_move`, and to all with its key."""
        candidates = keys[may_move & (self._random_split(keys) == TRAIN)]
        if not len(candidates):
            return keys
        chosen = candidates[[(candidates * self._factor).argmin()]]
        middle = np.array([(self._config.test + self._config.validation / 2) * 2.0**64], np.uint64)
        return np.where(keys == chosen, middle * self._inverse, keys)

    def _avoid_empty_training_split(self, keys: Hashes) -> Hashes:
        """Returns other keys for the videos of a new dataset, if the default fractions would hold them all out.

        That happens to one in 50 datasets with a single video. The selection stores the keys, so the video stays in the
        training split when others are added.
        """
        fractions = (self._config.test, self._config.validation)
        if fractions != (Splits().test, Splits().validation) or (self._random_split(keys) == TRAIN).any():
            return keys
        held_out_range = np.uint64(sum(fractions) * 2.0**64)
        return (keys * self._factor + held_out_range) * self._inverse

    def assign(self, source: Hashes, given_splits: Hashes) -> np.ndarray:
        """Returns `train`, `validation` or `test` for each clip."""
        return np.take(_SPLITS, self.choose(source, given_splits).astype(np.int64))

    def choose(self, source: Hashes, given_splits: Hashes) -> Hashes:
        """Returns each clip's split index. Its predefined split comes first, then a duplicate's, then a random one."""
        given_splits = np.where(given_splits == NOT_GIVEN, self._of_duplicates(source), given_splits)
        given_splits = np.where(given_splits == _TRAIN_UNLESS_SAMPLED, self._instead_of_train(source), given_splits)
        return np.where(given_splits == NOT_GIVEN, self._random_split(self.keys(source)), given_splits)

    def _random_split(self, keys: Hashes) -> Hashes:
        """Maps each key to a seeded number from 0 to 1, and so to a split: first test, then validation, then train."""
        ends = np.cumsum([self._config.test, self._config.validation])
        return np.searchsorted(ends, keys * self._factor / 2.0**64, "right").astype(np.uint64)

    def _report_predefined_splits(self, source: Hashes, given_splits: Hashes, splits: Hashes) -> None:
        """Tells the user how many videos got their train, validation or test split from folder names or metadata.

        It also says how many videos that were marked `train` were moved to validation or test.
        """
        is_sampled = (given_splits == _TRAIN_UNLESS_SAMPLED) & (splits != TRAIN)
        if num_predefined := len(np.unique(source[(given_splits != NOT_GIVEN) & ~is_sampled])):
            is_default = self._config.changed(given=Splits().given) == Splits()
            message = (
                f"The split of {number(num_predefined, 'video')} comes from your folder names or metadata. "
                "To split at random instead, add `--set splits.given=false`."
            )
            if self._config.given is True:
                message += " To fill only a missing validation or test split, add `--set splits.given=auto`."
            (messages.note if is_default else messages.warning)(message)

        if num_held_out := len(np.unique(source[is_sampled])):
            messages.note(
                f"Held out {number(num_held_out, 'video')} from your training videos for validation or testing. "
                "To train on all of them, add `--set splits.given=true`."
            )


def _refuse_divided_groups(source: Hashes, group: Hashes, splits: Hashes) -> None:
    """Raises InputError if `splits.group` links a held-out video with another that was given the split `train`."""
    is_divided = (min_of_group(group, splits) < TRAIN) & (splits == TRAIN)
    if count := len(np.unique(source[is_divided])):
        raise InputError(
            f"splits.group: links {number(count, 'training video')} with a held-out video, but your folder names or "
            "metadata put them into different splits. Correct those, or add `--set splits.given=false` or "
            "`--set splits.group=null`."
        )


def _warn_of_divided_recordings(source: Hashes, groupings: tuple[Hashes, ...], splits: Hashes) -> None:
    """Warns of videos that were given the split `train`, although a part of their recording is held out.

    They show other moments or views, so the search for held-out footage does not drop them.
    """
    has_held_out = np.any([min_of_group(groups, splits) < TRAIN for groups in groupings], axis=0)
    if count := len(np.unique(source[has_held_out & (splits == TRAIN)])):
        log.warning(
            f"A common recording links {number(count, 'training video')} with a held-out video, so tests "
            "may give results that are too good. These splits come from your folder names or metadata, so correct them "
            "there, or add `--set splits.given=false`."
        )


def _to_indices(splits: pa.ChunkedArray) -> Hashes:
    """Converts split names to their indices in `_SPLITS`. A missing or unknown name becomes `NONE`."""
    return pc.index_in(splits, pa.array(_SPLITS)).cast(pa.uint64()).fill_null(NONE).to_numpy()  # pyright: ignore[reportAttributeAccessIssue]


def _is_published(table: pa.Table) -> Bool[np.ndarray, " N"]:
    parts = table["parts"].combine_chunks()
    is_mark = pc.equal(parts.flatten().field("name"), PUBLISHED_FACTS)  # pyright: ignore[reportAttributeAccessIssue]
    return np.isin(np.arange(len(table)), parts.value_parent_indices().filter(is_mark).to_numpy())
