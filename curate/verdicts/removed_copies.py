"""The copies of clips that `worldreel remove` took out. The removed frames are gone, so only the selection remembers them."""

import pyarrow.compute as pc

from ...shared import shards
from ...shared.shards.selection import COPY_OF_REMOVED, has_selection, iter_row_groups


def read(out_uri: str) -> dict[str, str]:
    """The ID of each such copy -> that of its original. A copy whose original has returned is no longer among them."""
    if not has_selection(out_uri):
        return {}
    originals = {}
    for rows in iter_row_groups(out_uri, ["clip_id", "reasons"]):
        reasons = rows["reasons"].flatten()
        is_copy = pc.starts_with(reasons, COPY_OF_REMOVED)  # pyright: ignore[reportAttributeAccessIssue]
        copies = rows["clip_id"].take(rows["reasons"].value_parent_indices().filter(is_copy))
        for copy, reason in zip(copies.to_pylist(), reasons.filter(is_copy).to_pylist()):
            originals[copy] = reason.removeprefix(COPY_OF_REMOVED)
    if not originals:
        return {}
    absent = set(originals.values())
    for table in shards.iter_index(out_uri, ["clip_id"]):
        absent.difference_update(table["clip_id"].to_pylist())
    return {copy: original for copy, original in originals.items() if original in absent}
