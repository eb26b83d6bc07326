"""The duplicates of clips that `worldreel remove` took out.

A clip's frames prove more than the fingerprint that outlasts them, and earlier releases logged no fingerprints. So a
clip that the selection knows as a duplicate of a removed clip stays one.
"""

import pyarrow as pa
import pyarrow.compute as pc

from ...shared.shards import removals, replaced
from ...shared.shards.selection import DUPLICATE_OF, DUPLICATE_OF_REMOVED, has_selection, iter_row_groups
from .clip_ids import find_absent


def read(dataset_folder: str) -> dict[str, str]:
    """Finds the clips that `curate` has marked as duplicates of a clip that the user removed from the dataset.

    Returns {ID of the duplicate: ID of the removed clip}. Removed clips that were added again do not count, nor
    do those that were superseded by a corrected version.
    """
    if not has_selection(dataset_folder):
        return {}

    former_reasons = pa.array([DUPLICATE_OF + clip_id for clip_id in removals.clip_ids(dataset_folder)], pa.string())

    originals = {}
    for rows in iter_row_groups(dataset_folder, ["clip_id", "reasons"]):
        reasons = rows["reasons"].flatten()
        is_known = pc.starts_with(reasons, DUPLICATE_OF_REMOVED)  # pyright: ignore[reportAttributeAccessIssue]
        is_duplicate = pc.or_(is_known, pc.is_in(reasons, former_reasons))  # pyright: ignore[reportAttributeAccessIssue]
        duplicates = rows["clip_id"].take(rows["reasons"].value_parent_indices().filter(is_duplicate))
        for duplicate, reason in zip(duplicates.to_pylist(), reasons.filter(is_duplicate).to_pylist()):
            originals[duplicate] = reason.removeprefix(DUPLICATE_OF_REMOVED).removeprefix(DUPLICATE_OF)

    absent = find_absent(dataset_folder, originals.values())
    absent -= replaced.find_ids(dataset_folder, absent)
    return {duplicate: original for duplicate, original in originals.items() if original in absent}
