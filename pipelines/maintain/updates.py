"""What can happen to a recorded video: it keeps its clips, is labeled again, is set aside or is forgotten."""

from dataclasses import replace

from ...shared.dataset.folder import HELD_OUT
from ...shared.shards import undecided
from ..dataset.batch import video_key
from ..sources import Entry, origins
from ..sources.left_out import LeftOut
from . import earlier_footage, label_changes, moves, stated
from .changes import Finding, SourceChanges
from .edit import DatasetEdit
from .stored import DatasetContents, StoredVideo


class Updates:
    """Collects the updates of a dataset's videos for one commit, and reports each to `changes`."""

    def __init__(self, stored: DatasetContents, left_out: LeftOut, changes: SourceChanges, *, keeps: bool) -> None:
        """`left_out` tells what the listing could not read. `keeps` stands for `--changed keep`."""
        self.stored = stored
        self.left_out = left_out
        self.changes = changes
        self.keeps = keeps
        self.edit = DatasetEdit(stored)
        self._undecided = undecided.read(stored.out)

    def is_undecided(self, video: StoredVideo) -> bool:
        return video.entry.uri in self._undecided and not self.keeps

    def complete(self, video: StoredVideo, listed: Entry) -> Entry:
        """Returns a video's listed entry with the values that the source does not state or cannot read."""
        old_entry = video.entry
        unread_files = self.left_out.unread_metadata.get(listed.uri, {})
        restored, unread_file = stated.keep_unread_values(old_entry, listed, unread_files)
        if unread_file:
            self.changes.with_unread_metadata[listed.uri] = unread_file
        if (old_entry.camera or old_entry.fps) and self.stored.has_failed(video):  # they may be the cause
            old_entry = replace(old_entry, camera={}, fps=None)

        completed = stated.keep_values(old_entry, restored)
        if self.left_out.list_uri is None:
            completed = stated.keep_values_of_table(old_entry, completed)
        if completed != restored:
            is_held_out = completed.origins.get("split") == origins.COPY
            self.changes.add(Finding.HELD_OUT if is_held_out else Finding.KEPT_VALUES, listed.uri)
        return completed

    def keep_clips(self, video: StoredVideo, listed: Entry) -> None:
        """Updates a video's path and metadata. Its calibration and frame rate stay those of its clips."""
        old_entry = video.entry
        new_entry = self.complete(video, listed)
        if new_entry.uri != old_entry.uri:
            self.changes.moved[moves.strip_common_suffix(old_entry.uri, new_entry.uri)] += 1
        if new_entry.user_metadata != old_entry.user_metadata:
            self.changes.add(Finding.CORRECTED, new_entry.uri)
        if old_entry.split in HELD_OUT and new_entry.split not in HELD_OUT:
            self.changes.add(Finding.RELEASED, new_entry.uri)
        has_same_calibration = label_changes.has_same_calibration(old_entry, new_entry)
        is_corrected = not has_same_calibration and not label_changes.adds_only_listed_fps(old_entry, new_entry)
        if is_corrected and self.stored.clips(video):
            self.changes.add(Finding.UNAPPLIED_CALIBRATION, new_entry.uri)

        # Clip IDs depend on the URI under which the video was first labeled.
        original_uri = old_entry.known_as or old_entry.uri
        new_entry = replace(
            new_entry,
            known_as="" if new_entry.uri == original_uri else original_uri,
            camera=old_entry.camera,
            fps=old_entry.fps,
            listed_fps=new_entry.listed_fps if has_same_calibration else old_entry.listed_fps,
        )
        # New origins alone are no reason to refuse a dataset that lacks a shard's file.
        has_new_origins = new_entry.origins != old_entry.origins and not self.stored.find_incomplete(video.batch)
        has_new_stamps = label_changes.version(new_entry) != label_changes.version(old_entry)
        if new_entry != old_entry or has_new_stamps or has_new_origins:
            self.edit.update(video, new_entry)

    def relabel(self, video: StoredVideo, listed: Entry) -> None:
        """Schedules a video to be labeled again, so that new clips will replace its old ones.

        If it has no finished clips, the video is dropped instead, so that its file is labeled as a new one.
        """
        new_entry = self.complete(video, listed)
        self.changes.add(Finding.CHANGED, video.entry.uri)
        if not self.stored.list_finished_ids(video):
            self.edit.drop_video(video)
            self.changes.successors[new_entry.key] = new_entry
            return

        self.changes.replacing[new_entry.key] = new_entry
        version = label_changes.version(new_entry)
        if self.stored.changed.get(video_key(video.entry), {}).get("stamp") != version:
            self.edit.begin_change(video, version)

    def set_aside(self, video: StoredVideo, path: str, finding: Finding) -> None:
        """Withholds a video's clips until the user decides whether those of the file at `path` replace them."""
        self.changes.add(finding, path)
        self.changes.num_earlier += 1
        name = earlier_footage.set_aside(self.stored, self.edit, video, path)
        self._undecided.setdefault(name, []).extend(self.stored.list_finished_ids(video))

    def forget(self, video: StoredVideo) -> None:
        """Drops a video that has left the source without giving a clip."""
        self.changes.add(Finding.WITHDRAWN, video.entry.uri)
        self.edit.drop_video(video)

    def commit(self) -> None:
        """Writes the updates. It cancels any relabeling that an earlier run began, and that is no longer needed."""
        stored = self.stored
        if stored.changed:
            for video in stored.videos():
                if video_key(video.entry) in stored.changed and video.entry.key not in self.changes.replacing:
                    self.edit.cancel_change(video)
                    self.edit.reopen(video.batch)

        # Clips are withheld before the commit and released after it, so that no interruption lets them out.
        withheld = {} if self.keeps else self._undecided
        if withheld:
            earlier_footage.withhold(stored.out, withheld)
        self.edit.apply()
        earlier_footage.list_undecided(stored.target, withheld)
