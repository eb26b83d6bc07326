"""Finds the clips of a removal that only make way for their corrected version, which must then stay usable.

A removal is usually about the footage, and so bars all its copies. But a clip of a changed file's earlier content, or
of a time range that is no longer listed, is superseded if another clip of the same path shows its footage and stays.
That does not hold if another file shows it too, because that copy has not been corrected.
"""

from collections.abc import Collection

from ...shared.shards import undecided
from .removed_footage import RemovedFootage
from .stored import DatasetContents, StoredVideo


def find_superseded(stored: DatasetContents, videos: Collection[StoredVideo], removed_ids: set[str]) -> set[str]:
    """Returns the IDs of these outdated videos' clips whose footage only the present video at their path shows.

    `removed_ids` are all clips that the command deletes.
    """
    if not videos:
        return set()

    paths = {undecided.path_of(video.entry.uri) for video in videos}
    path_by_id = {
        row["clip_id"]: video.entry.uri
        for video in stored.videos()
        if video.entry.uri in paths
        for row in stored.clips(video)
        if row["clip_id"] not in removed_ids
    }
    superseded = set[str]()
    remaining = [(row, undecided.path_of(video.entry.uri)) for video in videos for row in stored.clips(video)]
    while remaining:  # the search names only one original of each copy
        copies = RemovedFootage(stored, [row for row, _ in remaining]).find_copies()
        shown = {(original, path_by_id.get(copy)) for copy, original in copies.items()}
        found = {row["clip_id"] for row, path in remaining if (row["clip_id"], path) in shown}
        if not found:
            break
        uncorrected = copies.keys() - path_by_id.keys() - removed_ids
        superseded |= found - {copies[copy] for copy in uncorrected}
        remaining = [(row, path) for row, path in remaining if row["clip_id"] not in found]
    return superseded
