"""Chooses the clips that one call of `worldreel export --format` asks for."""

import itertools
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass

from ...curate.find import find_row
from ...shared import config
from ...shared.dataset.choice import NOT_KEPT
from ...shared.errors import InputError
from ..common.clip_filter import ClipFilter, describe_left_out
from . import shots

ALL_ADVICE = "To include the clips whose labels failed a check, add `--all`."


class NoClipPasses(InputError):
    """The filters of an export, a publication or a repair leave out every clip."""

    @classmethod
    def of(cls, dataset_folder: str, participle: str, left_out: Counter[str]) -> "NoClipPasses":
        """Says why no clip can be "exported", for example. `left_out` counts the clips by reason."""
        advice = f". {ALL_ADVICE}" if left_out[NOT_KEPT] else ""
        return cls(f"{dataset_folder}: no clip can be {participle} ({describe_left_out(left_out)}){advice}")


@dataclass(frozen=True, kw_only=True)
class ExportRequest:
    """The options of a single `worldreel export` call, mainly those that choose the clips.

    The format and the frame size are not among them, because all exports to one folder must share those.
    """

    clip_id: str | None
    shard: str | None
    """The name of the shard, if the user gave one tar instead of a dataset folder."""
    filters: ClipFilter
    has_motion: bool
    redo: bool

    @property
    def is_for_whole_dataset(self) -> bool:
        return self.clip_id is None and self.shard is None

    def hash_filters(self) -> str:
        """Returns a hash of the options that choose the clips."""
        return self._hash("allowed" if self.filters.allowed else self.filters.kept, self.filters.commercial)

    def covers(self, filters_hash: str) -> bool:
        """Returns whether this call is about all clips of an earlier one, whatever their filters were."""
        combinations = itertools.product((False, True, "allowed"), (False, True))
        return self.is_for_whole_dataset or filters_hash in itertools.starmap(self._hash, combinations)

    def _hash(self, curation: bool | str, commercial: bool) -> str:
        return config.digest([self.clip_id, self.shard, curation, commercial], 8)

    def choose_groups(self, dataset_folder: str, left_out: Counter[str], *, shot: bool) -> Iterator[shots.ClipGroup]:
        """Returns a lazy iterator over the clips to export, in groups that are exported together.

        A group is a single clip or, with `shot`, the clips of one continuous shot. Clips that are filtered out are
        counted in `left_out`, by reason. Raises NoClipPasses at once if there is nothing to export.
        """
        if shot:
            groups = shots.choose_groups(dataset_folder, self.filters, left_out)
        else:
            groups = (
                shots.ClipGroup(rows=[row], solved_rows=[row]) for row in self.filters.rows(dataset_folder, left_out)
            )

        if self.clip_id is None:
            first_group = next(groups, None)
            if first_group is None:
                raise NoClipPasses.of(dataset_folder, "exported", left_out)
            return itertools.chain([first_group], groups)

        reason = find_row(dataset_folder, self.clip_id)["reason"] or "by --kept or --commercial"
        for group in groups:
            if shots.has_clip(group.rows, self.clip_id):
                left_out.clear()  # the user did not ask for the other clips
                return iter([group])
        raise NoClipPasses(f"{dataset_folder}: clip {self.clip_id} is left out ({reason})")
