"""Compares a dataset with its source, and brings it up to date. A video is read only if its stamp or its place is new.

* A video with the same bytes keeps its clips, wherever it is now. Its index rows get its place, caption, licence and scores.
* A video with other bytes or label files is labeled again. Its old clips stay until the new ones are sound (`replacement`).
* A video that is missing, or whose label files are missing, keeps its clips.
"""

import functools
from collections import Counter, defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace

from ...shared import files
from ...shared.errors import InputError
from ...shared.files import stamps, url_secrets
from ...shared.output import Output
from ...shared.process import messages
from ...shared.process.terminal import number
from ...shared.shards.selection import has_selection
from .. import upgrade
from ..engine.batch import video_key
from ..sources import Entry, Listing, place, sidecars, splits
from ..sources.lists import with_stamps
from . import incomplete, label_changes, moves
from .edit import Edit
from .hashes import READERS, Hashes
from .removed import Removed
from .stored import DatasetContents, StoredVideo

MISSING = "missing.txt"
"""This file in the dataset names the videos that the last listing lacked."""
_MAX_NAMED = 3
"""A message names at most this many videos."""
_MAX_PAIRS = 100
"""Videos without hash and size are compared with each new file if that makes at most this many pairs. Each pair reads a file."""


@dataclass(kw_only=True)
class Changes:
    """How the source differed from the dataset. Lists hold URIs."""

    num_new: int = 0
    changed: list[str] = field(default_factory=list)
    replacing: dict[str, Entry] = field(default_factory=dict)
    """The new entries of the changed videos that have clips, by key. The manifest gets them once their clips are replaced."""
    moved: Counter[tuple[str, str]] = field(default_factory=Counter)
    """How many videos were moved from one place to another."""
    missing: list[str] = field(default_factory=list)
    to_remove: list[str] = field(default_factory=list)
    """What `worldreel remove` takes for each missing video: its URI, or the clips of a time range whose row has left its list."""
    withdrawn: list[str] = field(default_factory=list)
    """Videos that were deleted before they gave a clip."""
    unreachable: list[str] = field(default_factory=list)
    with_bad_rows: list[str] = field(default_factory=list)
    """Labeled videos whose rows in the list can no longer be read."""
    with_unread_metadata: dict[str, str] = field(default_factory=dict)
    """Labeled videos that keep earlier values because a file can no longer be read, each with that file."""
    lost_label_files: list[str] = field(default_factory=list)
    """The label files that gave clips their labels, and can no longer be read."""
    has_moved_with_other_labels: bool = False
    """Whether a moved video has new label files too. It can be labeled again only once its move is recorded."""
    corrected: list[str] = field(default_factory=list)
    other_cameras: list[str] = field(default_factory=list)
    duplicates: list[Entry] = field(default_factory=list)
    removed: list[Entry] = field(default_factory=list)
    unproven: moves.Move | None = None

    def without_left_out(self, entries: Iterator[Entry]) -> Iterator[Entry]:
        """The entries that are neither duplicates of labeled videos nor removed."""
        left_out = {entry.key for entry in (*self.duplicates, *self.removed)}
        return (entry for entry in entries if entry.key not in left_out)

    def describe_outdated(self, source: str) -> list[str]:
        """Returns sentences on the clips that could not be compared with their metadata, which fail the command."""
        sentences = []
        if self.with_bad_rows:
            sentences.append(
                f"{source}: {_count(self.with_bad_rows, 'could not be updated')} because of an error in a row. The "
                "clips keep their earlier captions and licences. Correct the row, and repeat the command."
            )
        if self.with_unread_metadata:
            sentences.append(_describe_unread_metadata(self.with_unread_metadata))
        if self.lost_label_files:
            sentences.append(
                f"{source}: {_count(self.lost_label_files, 'could not be updated, because a label file is missing')}. "
                "The clips keep their imported labels. Restore the files, or annotate into a new folder."
            )
        return sentences

    def show(self, source: str, out: str) -> None:
        """Reports each kind of change: as a note if it was handled, and as a warning if the user has to act."""
        self._show_notes(source)
        if self.missing:
            remove = messages.command("remove", out, "--list", files.join(out, MISSING))
            messages.warning(
                f"{source}: {_count(self.missing, 'missing')}; the clips are kept. To delete them, run {remove}."
            )
        if self.unreachable:
            messages.warning(
                f"{source}: {_count(self.unreachable, 'could not be reached')}, so changes were not checked. "
                "The clips are kept. Check your permissions, or renew expired URLs."
            )
        if self.unproven is not None:
            messages.warning(
                f"{self.unproven.now}: has videos with the same names as those in {self.unproven.before}. "
                "Their content could not be matched with the stored clips, so they count as new videos."
            )
        if self.other_cameras:
            messages.warning(
                f"{source}: now gives different intrinsics or a different frame rate for "
                f"{number(len(self.other_cameras), 'video')}. "
                "This dataset keeps the old values. To use the new values, annotate into a new folder."
            )
        if (self.changed or self.corrected) and has_selection(out):
            messages.warning(
                f"{out}: clips have changed, so the training selection is out of date; run `worldreel curate` again."
            )

    def _show_notes(self, source: str) -> None:
        if self.num_new:
            messages.note(f"{source}: {number(self.num_new, 'new video')}")
        duplicates, removed = ([entry.uri for entry in entries] for entries in (self.duplicates, self.removed))
        for uris, what, effect in (
            (self.changed, "changed since labeling", "The old clips stay until the new clips are finished."),
            (self.withdrawn, "deleted before labeling", "No clips are affected."),
            (duplicates, "skipped", "The dataset already has an identical file under another name."),
            (removed, "skipped", "A video stays out of the dataset after `worldreel remove`."),
        ):
            if uris:
                messages.note(f"{source}: {_count(uris, what)}. {effect}")
        for (before, now), count in self.moved.most_common(_MAX_NAMED):
            messages.note(f"{now}: {number(count, 'video')} moved here from {before}; their clips are kept")
        if more := sum(count for _, count in self.moved.most_common()[_MAX_NAMED:]):
            messages.note(f"{source}: {number(more, 'more video')} moved; their clips are kept")
        if self.corrected:
            count = number(len(self.corrected), "video")
            messages.note(f"{source}: updated the captions, licences, datasets, splits or scores of {count}")


def follow(listing: Listing, target: Output) -> Changes:
    """Brings the dataset up to date with its source, and says what changed."""
    stored = DatasetContents(target)
    out = target.folder
    if stored.current_run is None:
        return Changes()
    try:
        entries = iter(listing)
    except files.NotFound:  # `annotate` refuses it later, if anything is left to do
        return _Comparison(stored, listing).apply_without_source()
    changes = _Comparison(stored, listing).apply(with_stamps(entries))
    if changes.has_moved_with_other_labels:
        later = _Comparison(DatasetContents(target), listing).apply(with_stamps(listing))
        changes = replace(later, moved=changes.moved, corrected=changes.corrected)
    if changes.missing:
        names = "".join(f"{uri}\n" for uri in dict.fromkeys(changes.to_remove))
        files.write_whole(files.join(out, MISSING), names.encode(errors="surrogateescape"))
    else:
        files.remove(files.join(out, MISSING))
    changes.show(listing.source, out)
    return changes


class _Comparison:
    """Compares the manifest with a listing. Memory holds two numbers for each video, and the entries of those that differ."""

    def __init__(self, stored: DatasetContents, listing: Listing) -> None:
        self._left_out = listing.left_out
        self._source_root = place(listing.source)
        self._stored = stored
        self._edit = Edit(stored)
        self._changes = Changes()
        self._hashes = Hashes(stored.out)
        self._removed = Removed(stored.out)
        self._sizes: set[tuple[int | None, str]] = set()
        """The size and the tag of each recorded video."""
        self._is_finished = True
        """Whether all batches are committed."""
        self._listed: dict[str, Entry] = {}
        """What the source says of the known videos that differ, by key."""
        self._unknown: list[Entry] = []
        """The entries at new places that may be known videos."""

    def apply(self, entries: Iterator[Entry]) -> Changes:
        differing = self._find_differences(entries)
        self._add_moves_by_name([video for video in differing if self._is_gone(video)])
        gone = [video for video in differing if self._is_gone(video)]
        self._refuse_lost_ranges(gone)
        present = [video for video in differing if not self._is_gone(video)]
        with ThreadPoolExecutor(READERS) as readers:
            verdicts = list(readers.map(self._has_same_bytes, present))
        same = [video for video, is_same in zip(present, verdicts) if is_same]
        unreachable = [video for video, is_same in zip(present, verdicts) if is_same is None]
        replaced = [video for video, is_same in zip(present, verdicts) if is_same is False]
        moved = self._match([*self._unknown, *(self._listed[video.entry.key] for video in replaced)], gone + replaced)
        has_clips = {video.entry.key for video in replaced if self._stored.clips(video)}
        moved = {video: now for video, now in moved.items() if now.key not in has_clips or self._stored.clips(video)}
        located = {video: self._listed[video.entry.key] for video in same} | moved
        complete = {video.entry.key for video, now in located.items() if not self._find_lost_labels(video, now)}
        waiting = incomplete.label_again(self._stored, self._edit, complete)
        self._follow_labels({video: located[video] for video in same if video.batch not in waiting})
        for video in unreachable:
            now = self._listed[video.entry.key]
            self._changes.unreachable.append(now.uri)
            self._keep(video, label_changes.with_labels_of(replace(now, stamp=video.entry.stamp), video.entry))
        self._follow_labels(moved)
        taken = {entry.key for entry in moved.values()}
        self._changes.removed = self._find_removed(replaced, taken)
        taken |= {entry.key for entry in self._changes.removed}
        for video in replaced:
            if video not in moved:
                self._replace(video, is_taken=video.entry.key in taken)
        for video in gone:
            if video not in moved:
                self._keep_missing(video)
        self._commit()
        self._count_new(replaced, moved, taken)
        return self._changes

    def apply_without_source(self) -> Changes:
        incomplete.label_again(self._stored, self._edit, located=())
        self._commit()
        return self._changes

    def _commit(self) -> None:
        """Makes the changes. A replacement that an earlier command began is given up if the source no longer asks for it."""
        for video in self._stored.videos() if self._stored.changed else ():
            if video_key(video.entry) in self._stored.changed and video.entry.key not in self._changes.replacing:
                self._edit.cancel_change(video)
                self._edit.reopen(video.batch)
        self._edit.apply()

    def _find_differences(self, entries: Iterator[Entry]) -> list[StoredVideo]:
        """The recorded videos whose entry in the source has changed or is gone."""
        recorded: dict[int, int] = {}
        batches: set[int] = set()
        for video in self._stored.videos():
            recorded[hash(video.entry.key)] = _fingerprint(video.entry)
            self._sizes.add(_size(video.entry))
            batches.add(video.batch)
        self._is_finished = all(map(self._stored.is_committed, batches))
        has_no_sizes = any(size is None for size, _ in self._sizes)
        is_same: dict[int, bool] = {}
        for entry in entries:
            if (key := hash(entry.key)) in is_same:  # the first entry counts, as in the manifest
                continue
            is_same[key] = recorded.get(key) == _fingerprint(entry)
            if key not in recorded:
                self._changes.num_new += 1
                if has_no_sizes or _size(entry) in self._sizes or self._may_be_removed(entry):
                    self._unknown.append(entry)
            elif not is_same[key]:
                self._listed[entry.key] = entry
        if sum(is_same.values()) == len(recorded):
            return []
        return [video for video in self._stored.videos() if not is_same.get(hash(video.entry.key))]

    def _refuse_lost_ranges(self, gone: list[StoredVideo]) -> None:
        """Raises InputError if an unreadable table has lost the ranges of a video, which would now be labeled whole."""
        unread_tables = {self._left_out.list_uri, *self._left_out.better_reasons}
        table_by_video = {}
        for video in gone:
            unread_file = self._left_out.unread_metadata.get(video.entry.uri)
            if video.entry.tag and unread_file and unread_file in unread_tables:
                table_by_video[video.entry.uri] = unread_file
        if table_by_video:
            raise InputError(_describe_unread_metadata(table_by_video))

    def _restore_unread_values(self, before: Entry, now: Entry) -> Entry:
        """Gives an entry back the values that it has lost, if a file with its metadata cannot be read."""
        unread_file = self._left_out.unread_metadata.get(now.uri)
        if unread_file is None:
            return now
        values = {name: getattr(now, name) or getattr(before, name) for name in sidecars.FIELDS}
        values["split"] = self._split_from_file(now) or self._split_from_file(before) or now.split
        restored = replace(now, **values)
        if restored != now:
            self._changes.with_unread_metadata[now.uri] = unread_file
        return restored

    def _split_from_file(self, entry: Entry) -> str:
        """Returns the split of an entry, or "" if it merely follows from the name of a folder."""
        return "" if entry.split == splits.of_folders(self._source_root, entry.uri) else entry.split

    def _is_gone(self, video: StoredVideo) -> bool:
        now = self._listed.get(video.entry.key)
        return now is None or now.stamp == stamps.ABSENT

    def _add_moves_by_name(self, gone: list[StoredVideo]) -> None:
        """Finds the new folder of videos that have no stamp, so that they are compared like those that stayed."""
        without_stamp = [video for video in gone if not video.entry.stamp]
        if not without_stamp or not self._unknown:
            return
        move = moves.find([entry.uri for entry in self._unknown], without_stamp, self._stored)
        if move is None or not move.is_proven:
            self._changes.unproven = move
            return
        keys = {video.entry.key for video in without_stamp}
        unknown = []
        for entry in self._unknown:
            if (key := replace(entry, uri=move.uri_before(entry.uri)).key) in keys:
                self._listed[key] = entry
                self._changes.num_new -= 1
            else:
                unknown.append(entry)
        self._unknown = unknown

    def _has_same_bytes(self, video: StoredVideo) -> bool | None:
        """Whether the file is the one that was labeled; None if it cannot be read."""
        before = video.entry
        now = self._listed[video.entry.key]
        if now.stamp == stamps.UNREACHABLE:
            return None
        if now.stamp == before.stamp:
            return True
        if not before.stamp and now.uri == before.uri and stamps.is_older(now.stamp, self._started):
            return True
        if labeled := self._stored.sha256(video):
            return None if (sha256 := self._hashes.read(now)) is None else sha256 == labeled
        if before.dataset != "video" and before.stamp and _size(now) != _size(before):
            return False  # an earlier release stored no hash, and its IDs depend on little of a scene
        if clip := self._stored.find_clip(video):
            return moves.is_from(clip, before, now.uri, self._stored.recipes)
        if self._stored.find_incomplete(video.batch):
            return True  # its hash is missing, and it will be labeled from the bytes that it has then
        return not before.stamp or self._stored.is_untouched(video)  # no clip depends on it

    @functools.cached_property
    def _started(self) -> float:
        return upgrade.start_time(self._stored.out)

    def _match(self, arrivals: list[Entry], vacated: list[StoredVideo]) -> dict[StoredVideo, Entry]:
        """Pairs videos that left their place with the files that have their bytes. The cheapest comparison comes first."""
        moved: dict[StoredVideo, Entry] = {}
        for pair in (_pair_by_stamp, self._pair_by_hash, self._pair_by_clips, self._pair_by_name):
            taken = {entry.key for entry in moved.values()}
            files_left = [entry for entry in arrivals if entry.key not in taken and stamps.size(entry.stamp)]
            moved |= pair(files_left, [video for video in vacated if video not in moved])
        return moved

    def _pair_by_hash(self, arrivals: list[Entry], vacated: list[StoredVideo]) -> dict[StoredVideo, Entry]:
        by_hash: dict[tuple[str | None, str], list[StoredVideo]] = defaultdict(list)
        sizes = set(map(_size, arrivals))
        for video in vacated:
            if _size(video.entry) in sizes and (sha256 := self._stored.sha256(video)):
                by_hash[sha256, video.entry.tag].append(video)
        sizes = {_size(video.entry) for videos in by_hash.values() for video in videos}
        candidates = [entry for entry in arrivals if _size(entry) in sizes]
        hashed = zip(candidates, self._hashes.read_all(candidates))
        return {by_hash[sha256, entry.tag].pop(0): entry for entry, sha256 in hashed if by_hash[sha256, entry.tag]}

    def _pair_by_clips(self, arrivals: list[Entry], vacated: list[StoredVideo]) -> dict[StoredVideo, Entry]:
        """Pairs moved videos by their clip IDs. Those of earlier releases have no hash, and no size until they are listed again."""
        by_size: dict[tuple[int | None, str], list[Entry]] = defaultdict(list)
        for entry in arrivals:
            by_size[_size(entry)].append(entry)
        are_few = len(arrivals) * sum(not video.entry.stamp for video in vacated) <= _MAX_PAIRS
        moved: dict[StoredVideo, Entry] = {}
        taken: set[str] = set()
        for video in vacated:
            before = video.entry
            candidates = arrivals if are_few and not before.stamp else by_size[_size(before)]
            if not candidates or not before.followed or self._stored.sha256(video):
                continue
            clip = self._stored.find_clip(video)
            for entry in (entry for entry in candidates if entry.tag == before.tag and entry.key not in taken):
                if clip is not None and moves.is_from(clip, before, entry.uri, self._stored.recipes):
                    moved[video] = entry
                    taken.add(entry.key)
                    break
        return moved

    def _pair_by_name(self, arrivals: list[Entry], vacated: list[StoredVideo]) -> dict[StoredVideo, Entry]:
        """Pairs by name and size the videos whose hashes are lost with a tar or an index. They are labeled again anyway."""

        def identify(entry: Entry) -> tuple[str, tuple[int | None, str]]:
            return entry.uri.rpartition("/")[2], _size(entry)

        stored = self._stored
        unknown = (video for video in vacated if stored.find_incomplete(video.batch) and not stored.rows(video))
        by_name = {identify(video.entry): video for video in unknown}
        return {by_name.pop(identify(entry)): entry for entry in arrivals if identify(entry) in by_name}

    def _find_removed(self, replaced: list[StoredVideo], taken: set[str]) -> list[Entry]:
        """The removed videos among the new and changed files that no recorded video has moved to."""
        arrivals = (*self._unknown, *(self._listed[video.entry.key] for video in replaced))
        suspects = [each for each in arrivals if each.key not in taken and self._may_be_removed(each)]
        hashed = zip(suspects, self._hashes.read_all(suspects))
        return [entry for entry, sha256 in hashed if self._removed.has_video(entry.uri, sha256)]

    def _count_new(self, replaced: list[StoredVideo], moved: dict[StoredVideo, Entry], taken: set[str]) -> None:
        """Sorts the files that are neither moved nor removed videos into duplicates and new videos."""
        changes = self._changes
        changes.duplicates = self._find_duplicates([entry for entry in self._unknown if entry.key not in taken])
        changes.num_new -= len(changes.duplicates) + sum(entry.key in taken for entry in self._unknown)
        changes.num_new += sum(each in moved and self._listed[each.entry.key].key not in taken for each in replaced)
        self._hashes.save([*changes.duplicates, *changes.removed])

    def _find_duplicates(self, entries: list[Entry]) -> list[Entry]:
        """The new files that have the bytes of a video which stays in the dataset.

        While batches are unfinished, no new file counts as a duplicate: an uninterrupted `annotate` would have labeled it.
        """
        entries = [entry for entry in entries if self._is_finished or self._hashes.was_left_out(entry)]
        sizes = {_size(entry) for entry in entries if stamps.size(entry.stamp)}
        if not sizes:
            return []
        stored = DatasetContents(self._stored.target)  # as it is after the edit
        known = [video for video in stored.videos() if _size(video.entry) in sizes]
        labeled = {(stored.sha256(each) or self._hashes.read(each.entry), _how_to_read(each.entry)) for each in known}
        sizes = {_size(video.entry) for video in known}
        candidates = [entry for entry in entries if _size(entry) in sizes]
        hashed = zip(candidates, self._hashes.read_all(candidates))
        return [entry for entry, sha256 in hashed if sha256 and (sha256, _how_to_read(entry)) in labeled]

    def _may_be_removed(self, entry: Entry) -> bool:
        return entry.uri in self._removed.places or stamps.size(entry.stamp) in self._removed.sizes

    def _follow_labels(self, entry_by_video: dict[StoredVideo, Entry]) -> None:
        """Keeps these videos, whose bytes are unchanged, or labels them again if their label files have changed."""
        imported = {video: now for video, now in entry_by_video.items() if video.entry.label_file or now.label_file}
        compare = functools.partial(label_changes.has_same_labels, self._stored)
        with ThreadPoolExecutor(READERS) as readers:
            has_same_labels = dict(zip(imported, readers.map(compare, imported, imported.values())))

        for video, now in entry_by_video.items():
            before = video.entry
            if has_same_labels.get(video, True):
                self._keep(video, now)
            elif (lost_file := self._find_lost_labels(video, now)) and self._stored.clips(video):
                self._changes.lost_label_files.append(lost_file)
                self._keep(video, label_changes.with_labels_of(now, before))
            elif now.uri != before.uri:
                self._changes.has_moved_with_other_labels = True
                self._keep(video, label_changes.with_labels_of(now, before))
            else:
                self._listed[before.key] = replace(now, known_as=before.known_as)  # its clips keep their IDs
                self._replace(video, is_taken=False)

    def _find_lost_labels(self, video: StoredVideo, now: Entry) -> str | None:
        if video.entry.label_file and not now.label_file and now.uri in self._left_out.unread_metadata:
            return self._left_out.unread_metadata[now.uri]
        return label_changes.find_lost_file(video.entry, now)

    def _keep(self, video: StoredVideo, now: Entry) -> None:
        before = video.entry
        now = self._restore_unread_values(before, now)
        if now.uri != before.uri:
            self._changes.moved[moves.folders(before.uri, now.uri)] += 1
        if now.stated != before.stated:
            self._changes.corrected.append(now.uri)
        if (now.camera, now.fps) != (before.camera, before.fps):
            self._changes.other_cameras.append(now.uri)
        first_place = before.known_as or before.uri
        now = replace(now, known_as="" if now.uri == first_place else first_place, camera=before.camera, fps=before.fps)
        if now != before or _version(now) != _version(before):
            self._edit.update(video, now)

    def _replace(self, video: StoredVideo, *, is_taken: bool) -> None:
        """Marks a changed video for replacement. `is_taken`: a labeled or a removed video is in its place, and needs no labels."""
        self._changes.changed.append(video.entry.uri)
        now = self._listed[video.entry.key]
        if is_taken or not any(map(DatasetContents.is_current, self._stored.clips(video))):
            self._edit.drop_video(video)
            return
        self._changes.replacing[now.key] = self._restore_unread_values(video.entry, now)
        if self._stored.changed.get(video_key(video.entry), {}).get("stamp") != _version(now):
            self._edit.begin_change(video, _version(now))

    def _keep_missing(self, video: StoredVideo) -> None:
        """Keeps a missing video, which its row in a list may still correct. One that was deleted before it gave a clip is
        forgotten."""
        before = video.entry
        listed = self._listed.get(video.entry.key)
        is_range = listed is None and bool(before.tag)  # other rows may still use its file
        # with another signature of an unknown kind, it is listed as new
        is_renewed = f"{url_secrets.DIGEST}=" in before.uri
        # a link that had no target, or a time range that left its list
        is_void = before.stamp == stamps.ABSENT or (is_range and self._stored.is_committed(video.batch))
        if listed is not None:
            self._keep(video, label_changes.with_labels_of(replace(listed, stamp=before.stamp), before))
        elif (
            self._stored.is_untouched(video) and before.dataset == "video" and stamps.read(before.uri) == stamps.ABSENT
        ):
            self._changes.withdrawn.append(before.uri)
            self._edit.drop_video(video)
            return
        elif (is_renewed or is_void) and not self._stored.clips(video):
            self._edit.drop_video(video)
            return
        elif before.uri in self._left_out.videos_of_bad_rows:
            self._changes.with_bad_rows.append(before.uri)
            return
        start = f"frame {before.start_frame}" if before.has_frame_range else f"{before.start:g} s"
        self._changes.missing.append(f"{before.uri} from {start}" if is_range else before.uri)
        if is_range:
            self._changes.to_remove += [row["clip_id"] for row in self._stored.clips(video)]
        else:
            self._changes.to_remove.append(before.uri)


def _describe_unread_metadata(file_by_video: dict[str, str]) -> str:
    first_file, *other_files = dict.fromkeys(file_by_video.values())
    others = f" and {number(len(other_files), 'other file')}" if other_files else ""
    return (
        f"{first_file}{others}: cannot be read, so {_count(list(file_by_video), 'could not be updated')}. The clips "
        "keep their earlier captions, licences and splits. Correct or delete each such file, and repeat the command."
    )


def _fingerprint(entry: Entry) -> int:
    """A hash of everything that the source says of a video."""
    return hash((_version(entry), entry.signed, entry.signed_label_file, repr(entry.stated), _how_to_read(entry)))


def _version(entry: Entry) -> str:
    """Returns a text that changes if the video or its imported labels may have changed."""
    if not entry.label_file:
        return entry.stamp
    labels = (entry.label_file, *entry.label_stamps, entry.poses_start, entry.poses_step, entry.camera)
    return f"{entry.stamp} {labels!a}"


def _how_to_read(entry: Entry) -> tuple[str, str, float | None, str]:
    separate_label_file = "" if entry.label_file == entry.uri else entry.label_file
    return entry.tag, repr(entry.camera), entry.fps, separate_label_file


def _size(entry: Entry) -> tuple[int | None, str]:
    """The size and time range of an entry. Only entries that agree in both can be the same video."""
    return stamps.size(entry.stamp), entry.tag


def _pair_by_stamp(arrivals: list[Entry], vacated: list[StoredVideo]) -> dict[StoredVideo, Entry]:
    """Pairs moved files by name and stamp, which both survive renaming a folder above. Times in whole seconds prove nothing."""

    def identify(entry: Entry) -> tuple[str, str, str]:
        return entry.uri.rpartition("/")[2], entry.stamp, entry.tag

    by_stamp = {identify(video.entry): video for video in vacated}
    exact = (entry for entry in arrivals if "://" not in entry.uri and not entry.stamp.endswith("0" * 9))
    return {by_stamp.pop(identify(entry)): entry for entry in exact if identify(entry) in by_stamp}


def _count(uris: list[str], what: str) -> str:
    """Counts videos and gives examples, as in `2 videos missing (a.mp4, b.mp4)`."""
    distinct = list(dict.fromkeys(uris))
    more = f" and {len(distinct) - _MAX_NAMED} more" if len(distinct) > _MAX_NAMED else ""
    return f"{number(len(uris), 'video')} {what} ({', '.join(map(files.printable, distinct[:_MAX_NAMED]))}{more})"
