"""Lists a source for a dataset folder, which knows its own videos and the splits that `--split` has stated."""

import functools
from collections.abc import Iterator, Mapping

from ...shared import files
from ...shared.dataset.folder import HELD_OUT
from ..dataset import manifest
from ..recipes import AnnotateRecipe
from ..sources import Entry, Listing, splits, unstated
from ..sources.left_out import LeftOut
from ..sources.unstated import Stored
from .remembered_splits import RememberedSplits


def open_listing(
    source: str, dataset_folder: str, recipe: AnnotateRecipe, video_folder: str | None, split: str | None
) -> Listing:
    """Returns the listing of a source, which raises InputError at a video whose split or frame rate would be a guess.

    `split` is the value of `--split`. Without it, new videos get the split that an earlier command gave their place,
    so that a run which is resumed without the option does not train on the rest of a test set.
    """
    video_folder = video_folder and files.absolute(video_folder)
    remembered = RememberedSplits(dataset_folder, source, video_folder)

    @functools.cache
    def read_stored() -> Mapping[int, Stored]:
        entries = (entry for uri in manifest.list_files(dataset_folder) for _, entry in manifest.read(uri))
        return {hash(entry.key): Stored(entry.split, entry.fps) for entry in entries}

    def find_stored(entry: Entry) -> Stored | None:
        return read_stored().get(hash(entry.key))

    @functools.cache
    def has_held_out() -> bool:
        return any(stored.split in HELD_OUT for stored in read_stored().values())

    def complete(entries: Iterator[Entry], left_out: LeftOut) -> Iterator[Entry]:
        entries = remembered.apply(entries, find_stored)
        entries = unstated.refuse_unstated_splits(entries, source, video_folder, left_out, find_stored, has_held_out)
        return unstated.refuse_unstated_rates(entries, recipe.source, recipe.cut, find_stored)

    return Listing(
        source,
        recipe.source,
        lambda: manifest.recorded_keys(dataset_folder),
        video_folder,
        import_labels=recipe.cut.import_labels is not False,
        split="" if split is None else splits.parse_option(split),
        complete=complete,
    )
