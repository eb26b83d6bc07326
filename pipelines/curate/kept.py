"""The clips of a run that are published, exported or read from Python: all annotated ones, or those that `curate` kept."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np

from curate.config import Licences
from curate.corpus.sorted_rows import hash_texts
from curate.verdicts import licences
from shared import shards
from shared.shards.selection import no_selection, read_selection

Row = dict[str, Any]


@dataclass(frozen=True, kw_only=True)
class ClipFilter:
    """The options `--kept` and `--commercial`."""

    kept: bool = False
    """Only clips that `curate` kept."""
    commercial: bool = False
    """Only clips whose pixels and annotators are known to allow commercial use."""

    def rows(self, out: str, left_out: Counter[str]) -> Iterator[Row]:
        """The index rows of the clips that pass; see `clips_of`. Raises InputError if `kept` is set and nothing was curated."""
        return clips_of(out, _kept_hashes(out) if self.kept else None, left_out, commercial=self.commercial)


ALL_CLIPS = ClipFilter()


def _kept_hashes(out: str) -> np.ndarray:
    """The sorted hashes of the IDs of kept clips. Raises InputError if the run was not curated."""
    selection = read_selection(out, ["clip_id", "keep"])
    if selection is None:
        raise no_selection(out)
    return np.sort(hash_texts(selection.filter(selection["keep"])["clip_id"]))


def clips_of(out: str, kept: np.ndarray | None, left_out: Counter[str], *, commercial: bool) -> Iterator[Row]:
    """The index rows of the chosen clips, each clip once. The reasons why others are left out are counted in `left_out`."""
    rule = Licences(commercial_ok=commercial)
    seen: set[int] = set()
    for table in shards.iter_index(out):
        hashes = hash_texts(table["clip_id"])
        is_kept = (
            np.ones(len(table), bool)
            if kept is None
            else kept.searchsorted(hashes, "right") > kept.searchsorted(hashes)
        )
        for row, key, keep in zip(table.to_pylist(), hashes.tolist(), is_kept):
            if row["status"] != "annotated" or key in seen:
                continue
            seen.add(key)
            if not keep:
                left_out["not kept by `worldreel curate`"] += 1
            elif why := licences.refusal(rule, row["licence"], row["annotator_licences"] or ()):
                left_out[why] += 1
            else:
                yield row


def why_none(left_out: Counter[str]) -> str:
    """The most frequent reasons, for a message that says that no clip is left."""
    return "; ".join(f"{count} {reason}" for reason, count in left_out.most_common(3)) or "it has none"
