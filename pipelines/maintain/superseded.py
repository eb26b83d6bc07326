"""Finds the videos of a removal that only make way for their corrected version, which must then stay usable.

A removal is usually about the footage, and so bars all its copies. But the earlier content of a changed file, or a time
range that is no longer listed, is superseded if other clips of the same path show that footage and stay.
"""

from collections.abc import Collection

from ...shared.shards import undecided
from .earlier_footage import is_earlier
from .removed_footage import RemovedFootage
from .stored import DatasetContents, StoredVideo


def find_superseded(
    stored: DatasetContents, videos: Collection[StoredVideo], removed_ids: set[str]
) -> list[StoredVideo]:
    """Returns those of these outdated videos whose footage the present video at their path still shows.

    `removed_ids` are all clips that the command deletes.
    """
    if not videos:
        return []

    paths = {undecided.path_of(video.entry.uri) for video in videos}
    path_by_id = {
        row["clip_id"]: video.entry.uri
        for video in stored.videos()
        if video.entry.uri in paths
        for row in stored.clips(video)
        if row["clip_id"] not in removed_ids
    }
    superseded = list[StoredVideo]()
    remaining = list(videos)
    while remaining:  # the search names only one original of each copy
        rows = [row for video in remaining for row in stored.clips(video)]
        copies = RemovedFootage(stored, rows).find_copies()
        shown = {(original, path_by_id.get(copy)) for copy, original in copies.items()}
        names = {
            _name(video)
            for video in remaining
            if any((row["clip_id"], undecided.path_of(video.entry.uri)) in shown for row in stored.clips(video))
        }
        if not names:
            break
        superseded += (video for video in remaining if _name(video) in names)
        remaining = [video for video in remaining if _name(video) not in names]
    return superseded


def _name(video: StoredVideo) -> str:
    """Names a version of a file, whose time ranges are superseded together, or else one time range."""
    return video.entry.uri if is_earlier(video.entry) else video.entry.key
