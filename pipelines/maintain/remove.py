"""`worldreel remove`: takes videos and clips out of a dataset folder for good."""

import contextlib
import os
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field, replace

from ...curate.find import expand_prefix
from ...curate.report import gallery
from ...curate.verdicts import not_copies, reviews
from ...shared import files, output, tables
from ...shared.errors import InputError
from ...shared.files import stamps, url_secrets
from ...shared.output import Output, kinds
from ...shared.process import messages, terminal
from ...shared.process.terminal import number
from ...shared.shards import absent, current, selection, undecided
from ...shared.shards.removals import clip_ids as read_removed_ids
from ...shared.shards.row_types import ColumnValues
from ..dataset import journal
from ..dataset.progress import Progress
from ..sources import Entry
from ..sources.lists import with_stamps
from . import folder, incomplete, publications, removed
from .earlier_footage import is_earlier, list_undecided
from .edit import DatasetEdit
from .hashes import VideoHashCache
from .removed import Blocklist, Removal
from .removed_footage import RemovedFootage
from .stored import DatasetContents, StoredRow, StoredVideo

_MAX_SHOWN = 20
"""The number of removed videos that the command lists."""
_MIN_PREFIX_LENGTH = 8
"""Among 400,000 clips, a mistyped name of so many hexadecimal digits begins an ID in one of 10,000 cases."""


@dataclass(kw_only=True)
class _Matches:
    """The videos and clips of a dataset that match the paths and clip IDs passed to `worldreel remove`."""

    videos: list[StoredVideo] = field(default_factory=list)
    clips: list[tuple[StoredVideo, StoredRow]] = field(default_factory=list)
    """Single clips, each with its video."""
    names: set[str] = field(default_factory=set)
    """The names that matched something."""


def remove(
    out: str,
    names: Collection[str] = (),
    *,
    listed: str | None = None,
    decision: str | None = None,
    dry_run: bool = False,
) -> None:
    """Removes videos (by path or URL) and clips (by ID) from a dataset, and prints the result.

    `listed` is a text file with further names, one per line. IDs may be abbreviated in `names`, but not in that file,
    where a truncated line could go unnoticed. Raises InputError, and removes nothing, if the dataset never had one of
    the names.

    `decision` is the value of `--copies`: `drop` for a takedown, which bars the footage, or `keep` to only clear away
    videos. None means `drop`, but is refused if the file of a labeled video is gone.
    """
    if decision not in (None, "keep", "drop"):
        raise InputError(f"--copies {decision}: expected keep or drop")
    is_takedown = decision != "keep"
    typed_folder = out
    out = files.absolute(out)
    typed_names = set(names)
    names = [url_secrets.remember(name) for name in (*names, *(_read_names(listed) if listed else ()))]
    if not names:
        raise InputError(f"{listed or out}: there is nothing to remove. Give the paths of videos or the IDs of clips.")
    if output.kind_of(out) is not kinds.ANNOTATION:
        raise InputError(f"{out}: was not written by worldreel annotate, so no clips can be removed from it")

    with contextlib.ExitStack() as locks:
        # Both locks come first, because a removal holds from the moment it is logged.
        opened = folder.open_for_dry_run(out) if dry_run else folder.open_for_writing(out, keep_drafts=True)
        target = locks.enter_context(opened)
        curation = locks.enter_context(selection.write(out)) if selection.has_selection(out) and not dry_run else None

        stored = DatasetContents(target)
        matches = _find_matches(stored, names, with_duplicates=is_takedown)
        full_ids = _expand_prefixes(stored, typed_names - matches.names)
        if full_ids:
            names = [full_ids.get(name, name) for name in names]
            matches = _find_matches(stored, names, with_duplicates=is_takedown)

        _check_earlier_footage(stored, names, matches)
        if matches.clips and not is_takedown:
            raise InputError("--copies keep: expected only videos, but clip IDs were given, so nothing was removed")

        edit = DatasetEdit(stored, is_resumable=True)
        rows = [*(row for video in matches.videos for row in stored.rows(video)), *(row for _, row in matches.clips)]
        has_incomplete_tars = is_takedown and incomplete.is_blocked_by(stored, matches.videos)
        if has_incomplete_tars:
            rows += incomplete.drop_videos(stored, edit, matches.videos)
        else:
            absent.check_whole(current.list_shards(stored.folder))
        num_already_removed = _count_already_removed(stored, [name for name in names if name not in matches.names])
        num_clips = len({row["clip_id"] for row in rows if row["status"] == "annotated"})
        videos = list(dict.fromkeys(video.entry.uri for video in matches.videos))

        removed_ids = {row["clip_id"] for row in rows}
        footage = RemovedFootage(stored, rows if is_takedown else [])
        copies = {copy: original for copy, original in footage.find_copies().items() if copy not in removed_ids}
        copies = _without_denied(stored, rows, copies)
        if decision is None:
            _refuse_unclear_purpose(stored, matches)

        if not dry_run:
            if is_takedown:
                _prepare_removal(edit, stored, matches, footage)
            else:
                for video in matches.videos:
                    edit.drop_video(video, "cleared")
            with _updating_selection(curation, removed_ids, copies):
                publications.clear_hub_copies(out, removed_ids)
                edit.apply()
            list_undecided(target, undecided.read(out).keys())
            if files.exists(files.join(out, "progress.json")) and Progress.read(out).complete:
                DatasetContents(target).count_again()  # an unfinished dataset is counted when it resumes
            journal.record(out, "removed", videos=len(videos), clips=num_clips)

    counts = f"{number(len(videos), 'video')} and {number(num_clips, 'clip')}"
    messages.result(f"{counts} {'would be removed' if dry_run else 'removed'} from {typed_folder}.")
    messages.result(*(f"  {uri}" for uri in videos[:_MAX_SHOWN]))
    if len(videos) > _MAX_SHOWN:
        messages.result(f"  and {len(videos) - _MAX_SHOWN:,} more")
    messages.result(*(f"  {prefix} is clip {clip_id}" for prefix, clip_id in full_ids.items()))
    if num_already_removed:
        messages.result(f"{num_already_removed:,} of the given videos and clips had already been removed.")
    if has_incomplete_tars:
        messages.warning(
            "Some shards are incomplete, because one of their files is missing. "
            "Run `worldreel annotate` to label the remaining videos of those shards again."
        )

    if copies:
        messages.warning(
            f"The same footage is also in {number(len(copies), 'other clip')}, such as {min(copies)}. Such clips are "
            "left out from now on, but not deleted. To delete the footage completely, remove them too. "
            + not_copies.advise(typed_folder)
        )

    _warn_of_copies(out)
    if dry_run:
        messages.next_step("repeat the command without `--dry-run` to remove them.")
    elif selection.has_selection(out):
        messages.next_step(f"{messages.command('curate', typed_folder)} to update the sampling weights and the report")


def _read_names(uri: str) -> list[str]:
    return [name for _, name in tables.names(uri, keeps_raw_bytes=True)]  # a file's name need not be valid text


def _find_matches(stored: DatasetContents, names: list[str], *, with_duplicates: bool) -> _Matches:
    """Looks up video paths and clip IDs in the dataset. `with_duplicates` adds the videos with identical bytes."""
    matches = _Matches()
    name_by_uri = {files.absolute(name): name for name in names}
    clip_ids = set(names)
    for video in stored.videos():
        if name := name_by_uri.get(files.absolute(video.entry.uri)):
            matches.videos.append(video)
            matches.names.add(name)

    # The second pass finds duplicates, and treats the remaining names as clip IDs.
    uris = {video.entry.uri for video in matches.videos}
    sizes = {_size(video.entry) for video in matches.videos}
    hashes = set(map(stored.sha256, matches.videos)) - {None}
    logged_ids = set()
    for removal in Blocklist(stored.out).all:  # a video may have been renamed since its removal was interrupted
        if removal.clip is None and files.absolute(removal.video) in name_by_uri:
            sizes.add(removal.size)
            logged_ids.update(removal.clips)
    has_clip_ids = bool(clip_ids - matches.names)
    for video in stored.videos():
        if with_duplicates and video.entry.uri not in uris and _size(video.entry) in sizes:
            is_logged = bool(logged_ids) and any(row["clip_id"] in logged_ids for row in stored.rows(video))
            if is_logged or stored.sha256(video) in hashes:
                matches.videos.append(video)
        if not has_clip_ids:
            continue
        for row in stored.rows(video):
            if row["clip_id"] in clip_ids:
                matches.names.add(row["clip_id"])
                if row["first_frame"] is None:  # the row of a video that could not be cut
                    matches.videos.append(video)
                else:
                    matches.clips.append((video, row))
    return matches


def _without_denied(stored: DatasetContents, rows: Sequence[ColumnValues], copies: dict[str, str]) -> dict[str, str]:
    """Applies `--not-a-copy` to {copy: removed clip}. Such a clip may still show another of the removed `rows`."""
    if not copies:
        return copies
    denied = not_copies.NotCopies(reviews.read_record(stored.out).not_copies)
    remaining = {}
    for copy, original in copies.items():
        if not denied.denies(copy, original):
            remaining[copy] = original
            continue
        others = [row for row in rows if not denied.denies(copy, row["clip_id"])]
        if other := RemovedFootage(stored, others).find_copies().get(copy):
            remaining[copy] = other
    return remaining


def _refuse_unclear_purpose(stored: DatasetContents, matches: _Matches) -> None:
    """Raises InputError if a named video has clips, but no file any more.

    The user may be taking the footage down, or tidying up after converting or correcting the file. The dataset cannot
    tell, because the new file need not be labeled yet.
    """
    named_uris = set(map(files.absolute, matches.names))
    removed_ids = read_removed_ids(stored.out)  # an interrupted takedown may be repeated
    for video in matches.videos:
        has_clips = any(row["clip_id"] not in removed_ids for row in stored.clips(video))
        if has_clips and files.absolute(video.entry.uri) in named_uris and _is_gone(video.entry):
            raise InputError(
                f"{files.printable(video.entry.uri)}: no longer exists, but another file may show its footage, so "
                "nothing was removed. If you are only clearing away an old file, add `--copies keep`. "
                "If nobody may get this footage, add `--copies drop`."
            )


def _is_gone(entry: Entry) -> bool:
    return is_earlier(entry) or stamps.read(entry.signed or entry.uri) == stamps.ABSENT


def _check_earlier_footage(stored: DatasetContents, names: list[str], matches: _Matches) -> None:
    """Says if a path also has clips of an earlier file. Raises InputError if it is not decided which are meant."""
    uris = set(map(files.absolute, names))
    others = {video.entry.uri for video in stored.videos()} - {video.entry.uri for video in matches.videos}
    for name in sorted(name for name in others if undecided.path_of(name) in uris):
        path = undecided.path_of(name)
        if name in undecided.read(stored.out):
            raise InputError(
                f"{path}: has changed since it was labeled, so it could mean two videos, and nothing was removed. "
                f"To remove the earlier one, or both, give its name: {name}. "
                "To remove only the new one, first run `worldreel annotate` with `--changed keep`."
            )
        messages.note(f"The clips of an earlier file at {path} stay. To delete them too, remove {name}.")


def _expand_prefixes(stored: DatasetContents, names: set[str]) -> dict[str, str]:
    """Expands abbreviated clip IDs, as git does with short hashes, and returns {prefix: full ID}.

    `names` may also contain file paths, which are skipped. Raises InputError for a prefix that could mean a video.
    """
    blocklist = Blocklist(stored.out)
    prefixes = [name for name in names if not os.path.lexists(name) and files.absolute(name) not in blocklist.places]
    if not prefixes:
        return {}

    # Removed clips count too, so that repeating a command can never remove another clip.
    clip_ids = read_removed_ids(stored.out)
    clip_ids.update(row["clip_id"] for video in stored.videos() for row in stored.rows(video))
    expanded = {prefix: expand_prefix(prefix, clip_ids) for prefix in sorted(prefixes) if prefix not in clip_ids}
    full_ids = {prefix: clip_id for prefix, clip_id in expanded.items() if clip_id != prefix}

    known_paths = [*(video.entry.uri for video in stored.videos()), *blocklist.places, *os.listdir()]
    for prefix in full_ids:
        if _could_name_video(prefix, known_paths):
            raise InputError(
                f"{prefix}: could be the name of a video or the beginning of a clip's ID, so nothing was removed. "
                f"Give the video's path or the whole ID, as {messages.command('clips', stored.out)} prints them."
            )
    return full_ids


def _could_name_video(name: str, known_paths: list[str]) -> bool:
    """Tells whether a name is short like `a001`, is a number like a stock video's, or is a part of a known path."""
    return len(name) < _MIN_PREFIX_LENGTH or name.isdigit() or any(name in path.lower() for path in known_paths)


def _count_already_removed(stored: DatasetContents, names: list[str]) -> int:
    """Checks that each of these video paths or clip IDs was removed by an earlier command, and counts them.

    Raises InputError for a name that the dataset never had.
    """
    blocklist = Blocklist(stored.out)
    clip_ids = {clip_id for removal in blocklist.all for clip_id in (removal.clip, *removal.clips)}
    uris = set(map(files.absolute, blocklist.places))
    for name in names:
        if name in clip_ids or files.absolute(name) in uris:
            continue
        if original := _find_original(stored, name):
            raise InputError(
                f"{name}: is not in {stored.out}, so nothing was removed. But the dataset has an identical video. "
                f"To remove that footage, name it instead: {files.printable(original)}"
            )
        listing = terminal.command("worldreel", "clips", stored.out)
        raise InputError(
            f"{name}: is neither a video nor a clip of {stored.out}, so nothing was removed. `{listing}` lists them."
        )
    return len(names)


def _find_original(stored: DatasetContents, name: str) -> str | None:
    """Returns the labeled video that has the bytes of this file, if there is one. `annotate` skips such copies."""
    (entry,) = with_stamps([Entry(uri=files.absolute(name))])
    of_size = [video for video in stored.videos() if _size(video.entry) == _size(entry)] if _size(entry) else []
    sha256 = VideoHashCache(stored.out).read(entry) if of_size else None
    return next((video.entry.uri for video in of_size if sha256 and stored.sha256(video) == sha256), None)


def _prepare_removal(edit: DatasetEdit, stored: DatasetContents, matches: _Matches, footage: RemovedFootage) -> None:
    """Adds the deletion of the matched videos and clips to `edit`, a pending change of the dataset.

    It also lists them in the blocklist `removed.jsonl` at once, before anything is deleted, so that no reader
    delivers them, and they are never labeled again.
    """
    hashes = VideoHashCache(stored.out)
    removals = list[Removal]()
    for video in dict.fromkeys((*matches.videos, *(video for video, _ in matches.clips))):
        url_secrets.remember(video.entry.signed)

    # A video is blocked by its hash: both the one that was labeled, and the one that its file has now.
    entries = (Entry(uri=video.entry.uri, dataset=video.entry.dataset) for video in matches.videos)
    for video, current_entry in zip(matches.videos, with_stamps(entries)):
        edit.drop_video(video)
        stored_sha256 = stored.sha256(video)
        size_by_hash = {stored_sha256: _size(video.entry)} if stored_sha256 else {}
        may_have_changed = not stored_sha256 or current_entry.stamp != video.entry.stamp
        if may_have_changed and _size(current_entry) is not None and (sha256 := hashes.read(current_entry)):
            size_by_hash[sha256] = _size(current_entry)
        clips = tuple(row["clip_id"] for row in stored.rows(video))
        for sha256, size in (size_by_hash or {None: None}).items():
            removals.append(Removal(video=current_entry.uri, sha256=sha256, size=size, clips=clips))

    # A clip is blocked by its frame range, with an exception for the existing clips that overlap it.
    rows_by_uri: dict[str, list[StoredRow]] = {video.entry.uri: [] for video, _ in matches.clips}
    for video in stored.videos():
        if video.entry.uri in rows_by_uri:  # one file may be listed with several time ranges
            rows_by_uri[video.entry.uri] += (row for row in stored.rows(video) if row["first_frame"] is not None)
    for video, row in matches.clips:
        edit.drop_clips(video, [row])
        sha256 = stored.sha256(video) or hashes.read(video.entry)
        removal = Removal(
            video=video.entry.uri,
            sha256=sha256,
            clip=row["clip_id"],
            first_frame=row["first_frame"],
            last_frame=row["last_frame"],
        )
        others = rows_by_uri[video.entry.uri]
        overlapping = {
            other["clip_id"] for other in others if removal.overlaps(other["first_frame"], other["last_frame"])
        }
        removals.append(replace(removal, spared=tuple(sorted(overlapping - {row["clip_id"]}))))
    fingerprints = footage.read_fingerprints()
    footage.record_search()
    removed.add(stored.out, (removal.with_fingerprints(fingerprints) for removal in removals))


@contextlib.contextmanager
def _updating_selection(target: Output | None, clip_ids: set[str], copies: dict[str, str]) -> Iterator[None]:
    """Keeps the curated training selection consistent while clips are deleted from the shards.

    On entry, it deletes the clips from the selection and the report, and rejects their `copies`. On exit, it points
    the remaining clips to their rewritten tars. `target` holds the results of `curate`, and is None if the dataset has
    none.
    """
    if target is None:
        yield
        return

    dataset_folder = target.folder
    gallery.withdraw(target, clip_ids)
    selection.drop_clips(dataset_folder, clip_ids, copies)
    yield
    selection.update_clip_locations(dataset_folder)


def _warn_of_copies(dataset_folder: str) -> None:
    """Tells the user where the removed clips may still exist outside the dataset folder."""
    copies = {event["to"]: event["event"] for event in journal.read(dataset_folder, "exported", "published")}
    if copies:
        places = (f"{how} to {to}" for to, how in copies.items())
        messages.warning(
            "These copies of the dataset may still hold the clips. Repeat the commands that wrote them:", *places
        )
    messages.note("Backups, exports, pages of `worldreel look` and trained models are not changed.")


def _size(entry: Entry) -> int | None:
    return stamps.size(entry.stamp)
