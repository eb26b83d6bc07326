"""The user's word that a clip is not a copy of the clips that a search has matched it with.

It is recorded for each pair of clips, and holds for both of them. It says nothing about other footage that is removed
or dropped later.
"""

from collections.abc import Collection, Iterable

from ...shared.errors import InputError
from ...shared.process import messages
from ...shared.shards.selection import DUPLICATE_OF, DUPLICATE_OF_REMOVED
from .clip_ids import find_absent

COPY_OF_DROPPED = "dropped: shows footage of "
DENIABLE = (DUPLICATE_OF, DUPLICATE_OF_REMOVED, COPY_OF_DROPPED)
"""The beginnings of the reasons that `--not-a-copy` takes back."""


class NotCopies:
    """The matches that the user has denied, as pairs of a clip's ID and the ID of its supposed original."""

    def __init__(self, pairs: Iterable[tuple[str, str]] = (), new_ids: Collection[str] = ()) -> None:
        """Starts with the recorded `pairs`. All matches of the clips `new_ids` join them as they are found."""
        self.pairs = set(pairs)
        self._new_ids = frozenset(new_ids)
        self.clip_ids = self._new_ids.union(clip_id for clip_id, _ in self.pairs)

    def denies(self, clip_id: str, original_id: str) -> bool:
        if clip_id in self._new_ids:
            self.pairs.add((clip_id, original_id))
        return (clip_id, original_id) in self.pairs or (original_id, clip_id) in self.pairs

    def check_new(self, dataset_folder: str) -> None:
        """Raises InputError if the dataset lacks one of the clips that the user has just named."""
        if unknown := find_absent(dataset_folder, self._new_ids):
            raise InputError(
                f"--not-a-copy {min(unknown)[:80]}: is no clip of {dataset_folder}. "
                f"Give a whole ID, as {messages.command('clips', dataset_folder)} prints it."
            )

    def report_new(self) -> None:
        """Says which matches each newly named clip had, because the user may have seen only one of them."""
        for clip_id in sorted(self._new_ids):
            if originals := sorted(original for clip, original in self.pairs if clip == clip_id):
                messages.note(f"{clip_id} no longer counts as a copy of {', '.join(originals)}.")
            else:
                messages.note(f"{clip_id} did not count as a duplicate, or as a copy of dropped or removed footage.")


def advise(dataset_folder: str) -> str:
    """Returns the sentence that tells the user how to deny a match."""
    return f"If a clip is not a copy, run {messages.command('curate', dataset_folder, '--not-a-copy', 'CLIP_ID')}."
