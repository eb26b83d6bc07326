"""Keeps the clips of a video whose content or time range has changed, and deletes them once the user asks for that.

The earlier footage is treated like a video that was moved to a name without a file (`shared.shards.undecided`). The
new file is then simply a new video, and the earlier one is recognized if it ever returns.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace

from ...shared.config import digest
from ...shared.output import Output
from ...shared.process import messages
from ...shared.process.terminal import number
from ...shared.shards import selection, undecided
from ..sources import Entry
from .edit import DatasetEdit
from .replacement import find_reason_to_keep_old_clips
from .stored import DatasetContents, StoredVideo


def is_earlier(entry: Entry) -> bool:
    return undecided.path_of(entry.uri) != entry.uri


def set_aside(stored: DatasetContents, edit: DatasetEdit, video: StoredVideo, path: str) -> str:
    """Gives the earlier footage of the video that is now at `path` a name of its own, and returns that name."""
    entry = video.entry
    name = undecided.name_version(path, digest([stored.sha256(video), stored.list_finished_ids(video)]))
    renamed = replace(entry, uri=name, known_as=entry.known_as or entry.uri, signed="")
    if entry.label_file == entry.uri:
        renamed = replace(renamed, label_file=name, signed_label_file="")

    if stored.is_replacing(video.batch):  # an interrupted command may have begun to label it again
        edit.cancel_change(video)
        edit.reopen(video.batch)
    edit.update(video, renamed)
    return name


def withhold(dataset_folder: str, ids_by_name: Mapping[str, Collection[str]]) -> None:
    """Lists these clips as undecided, and takes those that were not yet listed out of the report, which gets shared."""
    added_ids = set[str]().union(*ids_by_name.values()).difference(*undecided.read(dataset_folder).values())
    if added_ids and selection.has_selection(dataset_folder):
        from ...curate.report import gallery  # it is slow to import, and few commands need it

        with selection.write(dataset_folder) as curation:
            gallery.withdraw(curation, added_ids)
    undecided.write(dataset_folder, ids_by_name)


def list_undecided(target: Output, names: Collection[str]) -> None:
    """Rewrites the list of undecided clips, so that it has all that the dataset still stores under these names."""
    ids_by_name: dict[str, list[str]] = {}
    if names:
        stored = DatasetContents(target)
        listed = undecided.read(target.folder)
        for video in stored.videos():
            if (name := video.entry.uri) in names:
                # A shard that has lost a file does not tell which clips it holds.
                unseen = listed.get(name, []) if stored.find_incomplete(video.batch) else []
                ids_by_name[name] = [*{*ids_by_name.get(name, ()), *unseen, *stored.list_finished_ids(video)}]
    undecided.write(target.folder, ids_by_name)


def delete_replaced(target: Output) -> list[str]:
    """Deletes the undecided clips of each changed video whose new content has been labeled without a failure.

    Returns an error message for each other video. Its earlier clips stay undecided.
    """
    names = undecided.read(target.folder).keys()
    paths = set(map(undecided.path_of, names))
    stored = DatasetContents(target)
    earlier: dict[str, list[StoredVideo]] = defaultdict(list)
    present: dict[str, list[StoredVideo]] = defaultdict(list)
    for video in stored.videos():
        entry = video.entry
        if entry.uri in names:
            earlier[entry.uri].append(video)
        elif not is_earlier(entry):
            for path in paths & {entry.uri, undecided.path_of(entry.known_as)}:  # it may have been moved since
                present[path].append(video)

    errors = []
    num_deleted = 0
    edit = DatasetEdit(stored)
    for name, videos in earlier.items():
        path = undecided.path_of(name)
        at_path = [video for video in present[path] if video.entry.uri == path]
        if problem := _find_problem(stored, videos, at_path or present[path]):
            errors.append(f"{path}: has changed and cannot be labeled {problem}")
            continue
        present_tags = {video.entry.tag for video in present[path]}
        for video in videos:
            num_deleted += len(stored.list_finished_ids(video))
            edit.drop_video(video, "changed" if video.entry.tag in present_tags else "range")

    if num_deleted:
        edit.apply()
        list_undecided(target, names)
        messages.status(f"{target.folder}: deleted {number(num_deleted, 'earlier clip')} of changed videos")
    return errors


def _find_problem(stored: DatasetContents, earlier: Iterable[StoredVideo], present: Iterable[StoredVideo]) -> str:
    """Returns why the clips of the `present` videos cannot replace the `earlier` ones, with a remedy, or else ""."""
    old_rows = [row for video in earlier for row in stored.rows(video)]
    new_rows = [row for video in present for row in stored.rows(video) if stored.is_current(row)]
    if failure := next((row["reason"] for row in new_rows if row["status"] == "failed"), ""):
        return f"({failure}), so its old clips are kept. Repair the file, or add `--retry failed`."
    reason = find_reason_to_keep_old_clips(old_rows, new_rows)
    return reason and f"({reason}), so its old clips are kept. Correct the file or its range, or add `--changed keep`."
