"""The duplicates of clips that `worldreel remove` took out. The removed frames are gone, so only the selection remembers them."""

import pyarrow.compute as pc

from ...shared import shards
from ...shared.shards.selection import DUPLICATE_OF_REMOVED, has_selection, iter_row_groups


def read(out_uri: str) -> dict[str, str]:
    """Maps the ID of each duplicate of a removed clip to the ID of that clip. Removed clips that have returned do
    not count."""
    if not has_selection(out_uri):
        return {}
    originals = {}
    for rows in iter_row_groups(out_uri, ["clip_id", "reasons"]):
        reasons = rows["reasons"].flatten()
        is_duplicate = pc.starts_with(reasons, DUPLICATE_OF_REMOVED)  # pyright: ignore[reportAttributeAccessIssue]
        duplicates = rows["clip_id"].take(rows["reasons"].value_parent_indices().filter(is_duplicate))
        for duplicate, reason in zip(duplicates.to_pylist(), reasons.filter(is_duplicate).to_pylist()):
            originals[duplicate] = reason.removeprefix(DUPLICATE_OF_REMOVED)
    if not originals:
        return {}
    absent = set(originals.values())
    for table in shards.iter_index(out_uri, ["clip_id"]):
        absent.difference_update(table["clip_id"].to_pylist())
    return {duplicate: original for duplicate, original in originals.items() if original in absent}
