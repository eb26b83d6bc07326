"""Finds out what has become of each recorded video in a new listing of the source. It changes nothing.

A video with the same path and stamp (size and change time) counts as unchanged, without being read.
"""

import functools
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from ...shared.dataset.folder import HELD_OUT
from ...shared.files import stamps
from ...shared.shards import undecided
from .. import upgrade
from ..sources import Entry, Listing, origins
from ..sources.lists import with_stamps
from . import label_changes, moves
from .earlier_footage import is_earlier
from .hashes import READERS, VideoHashCache
from .moves import Pairs, size_and_range
from .removed import Blocklist
from .stored import DatasetContents, StoredVideo


class Comparison:
    """The differences between the videos in a dataset's manifest and those of a source.

    To save memory, it holds only hashes and the size of each video, and full entries only for those that differ.
    """

    def __init__(self, stored: DatasetContents, listing: Listing) -> None:
        self._stored = stored
        self.hashes = VideoHashCache(stored.out)
        self.blocklist = Blocklist(stored.out)

        self.keys: set[int] = set()
        """The hashed keys of all recorded and listed videos, if any differ."""
        self.listed: dict[str, Entry] = {}
        """The current entries of the recorded videos whose file or metadata differ, by key."""
        self.unknown: list[Entry] = []
        """The files at new paths that may be moved, copied or removed videos."""
        self.at_known_paths: dict[str, list[Entry]] = defaultdict(list)
        """The new or differing entries at the present or former path of a recorded video, by that path."""
        self.is_finished = True
        """Whether all batches are committed."""
        self.num_surely_new = 0
        self.num_earlier = 0
        differing = self._find_differences(with_stamps(listing))

        # A folder's move is only a clue to where its videos are. Their content is then compared like any other.
        by_folder = moves.pair_by_folder(self.unknown, list(filter(self._is_gone, differing)), stored)
        self.listed |= {video.entry.key: entry for video, entry in by_folder.items()}
        paired_keys = {entry.key for entry in by_folder.values()}
        self.unknown = [entry for entry in self.unknown if entry.key not in paired_keys]

        # A new change time or caption does not mean that the content has changed.
        gone = list(filter(self._is_gone, differing))
        present = {video: self.listed[video.entry.key] for video in differing if not self._is_gone(video)}
        by_verdict = defaultdict[bool | None, Pairs](dict)
        with ThreadPoolExecutor(READERS) as readers:
            for video, verdict in zip(present, readers.map(self._has_same_bytes, present, present.values())):
                by_verdict[verdict][video] = present[video]
        self.same = by_verdict[True]
        self.unreachable = by_verdict[None]

        # A video that was deleted or overwritten may exist under another path.
        overwritten = by_verdict[False]
        paired = self._pair_by_content(gone, overwritten, has_range_columns=listing.left_out.has_range_columns)
        staying = {video.entry.uri for video, entry in paired.items() if is_copy(video.entry, entry)}
        self.copied = {video: entry for video, entry in paired.items() if video.entry.uri in staying}
        """The videos that stay in their place, although the source lists only a copy. A file's ranges stay together."""
        self.moved = {video: entry for video, entry in paired.items() if video not in self.copied}
        self.gone = [video for video in gone if video not in self.moved]
        self.changed = {video: entry for video, entry in overwritten.items() if video not in self.moved}
        paired_keys = {entry.key for entry in self.moved.values()}
        new_files = (*self.unknown, *overwritten.values())
        self.unpaired = {entry.key: entry for entry in new_files if entry.key not in paired_keys}
        """The unknown and the overwritten files that hold no moved video, by key."""

    def may_be_removed(self, entry: Entry) -> bool:
        return entry.uri in self.blocklist.places or stamps.size(entry.stamp) in self.blocklist.sizes

    def _find_differences(self, entries: Iterator[Entry]) -> list[StoredVideo]:
        """Returns the recorded videos that are missing or look different in `entries`, and notes the other entries."""
        fingerprints: dict[int, int] = {}
        sizes: set[int | None] = set()
        paths: set[int] = set()
        batches: set[int] = set()
        for video in self._stored.videos():
            paths |= {hash(undecided.path_of(video.entry.uri)), hash(video.entry.known_as)}
            fingerprints[hash(video.entry.key)] = _fingerprint(video.entry)
            sizes.add(stamps.size(video.entry.stamp))
            batches.add(video.batch)
            self.num_earlier += is_earlier(video.entry)
        self.is_finished = all(map(self._stored.is_committed, batches))

        is_same: dict[int, bool] = {}
        for entry in entries:
            key = hash(entry.key)
            if key in is_same:  # the first entry counts, as in the manifest
                continue
            is_same[key] = fingerprints.get(key) == _fingerprint(entry)
            if is_same[key]:
                continue

            if hash(entry.uri) in paths:
                self.at_known_paths[entry.uri].append(entry)
            if key in fingerprints:
                self.listed[entry.key] = entry
            elif None in sizes or stamps.size(entry.stamp) in sizes or self.may_be_removed(entry):
                self.unknown.append(entry)
            else:
                self.num_surely_new += 1

        if sum(is_same.values()) == len(fingerprints):
            return []
        self.keys = fingerprints.keys() | is_same.keys()
        return [video for video in self._stored.videos() if not is_same.get(hash(video.entry.key))]

    def _is_gone(self, video: StoredVideo) -> bool:
        new_entry = self.listed.get(video.entry.key)
        return new_entry is None or new_entry.stamp == stamps.ABSENT

    def _has_same_bytes(self, video: StoredVideo, new_entry: Entry) -> bool | None:
        """Tells whether a source video's content is unchanged since it was labeled. Returns None if it is unreadable.

        A video that has no clips yet may be assumed to be unchanged.
        """
        old_entry = video.entry
        if new_entry.stamp == stamps.UNREACHABLE:
            return None
        if new_entry.stamp == old_entry.stamp:
            return True
        if not old_entry.stamp and new_entry.uri == old_entry.uri and stamps.is_older(new_entry.stamp, self._started):
            return True

        if stored_sha256 := self._stored.sha256(video):
            sha256 = self.hashes.read(new_entry)
            return None if sha256 is None else sha256 == stored_sha256

        # Without a stored hash, the clip IDs are the next best evidence.
        if old_entry.dataset != "video" and old_entry.stamp and size_and_range(new_entry) != size_and_range(old_entry):
            return False  # an earlier release stored no hash, and its IDs depend on little of a scene
        if self._stored.find_clip(video):
            return moves.gives_same_ids(self._stored, video, new_entry.uri)
        if self._stored.find_incomplete(video.batch):
            return True  # its hash is missing, and it will be labeled from the bytes that it has then
        return not old_entry.stamp or self._stored.is_untouched(video)  # no clip depends on it

    @functools.cached_property
    def _started(self) -> float:
        return upgrade.start_time(self._stored.out)

    def _pair_by_content(self, gone: list[StoredVideo], overwritten: Pairs, *, has_range_columns: bool) -> Pairs:
        """Finds the new paths of the videos that were deleted or overwritten."""
        stored = self._stored
        if not has_range_columns:  # only such a column brings back a whole video that was set aside for its ranges
            whole = {video for video in gone if is_earlier(video.entry) and not video.entry.tag}
            ranges = (video for video in gone if whole and video.entry.tag and not is_earlier(video.entry))
            narrowed = set(map(stored.sha256, ranges)) - {None}
            gone = [video for video in gone if video not in whole or stored.sha256(video) not in narrowed]

        new_files = [*self.unknown, *overwritten.values()]
        keys_with_clips = {video.entry.key for video in overwritten if stored.clips(video)}
        return {
            video: entry
            for video, entry in moves.pair_moved_videos(new_files, [*gone, *overwritten], stored, self.hashes).items()
            if entry.key not in keys_with_clips or stored.clips(video)
        }


def is_copy(old_entry: Entry, new_entry: Entry) -> bool:
    """Tells whether a video must not follow a file with its bytes, because its own file still exists in another split.

    The dataset would otherwise forget where that split was stated, and a later command could lift it.
    """
    if new_entry.uri == old_entry.uri:
        return False
    has_other_split = new_entry.split != old_entry.split or old_entry.origins.get("split") == origins.COPY
    is_contested = old_entry.split in HELD_OUT or bool(old_entry.split and new_entry.split)
    return has_other_split and is_contested and stamps.read(old_entry.signed or old_entry.uri) == old_entry.stamp


def _fingerprint(entry: Entry) -> int:
    """Hashes a video's size, change time and metadata, to find the videos that need a closer look."""
    metadata = repr(entry.user_metadata), frozenset(entry.origins.items()) - {("split", origins.REMEMBERED)}
    return hash((label_changes.version(entry), entry.signed, entry.signed_label_file, entry.is_kept, metadata))
