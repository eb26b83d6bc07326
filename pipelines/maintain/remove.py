"""`worldreel remove`: takes videos and clips out of a dataset folder for good."""

import contextlib
import os
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field, replace

from ...curate.find import expand_prefix
from ...curate.report import gallery
from ...shared import files, output
from ...shared.errors import InputError
from ...shared.files import stamps, url_secrets
from ...shared.output import kinds
from ...shared.process import messages, terminal
from ...shared.process.terminal import number
from ...shared.shards import absent, current, selection
from ...shared.shards.removals import clip_ids as read_removed_ids
from ..engine import journal
from ..engine.progress import Progress
from ..sources import Entry
from ..sources.lists import with_stamps
from . import folder, incomplete, publications, removed
from .edit import Edit
from .hashes import Hashes
from .removed import Removal, Removed
from .stored import DatasetContents, StoredRow, StoredVideo

_MAX_SHOWN = 20
"""The number of removed videos that the command lists."""


@dataclass(kw_only=True)
class _Found:
    """The videos and clips that the names given to `remove` match."""

    videos: list[StoredVideo] = field(default_factory=list)
    clips: list[tuple[StoredVideo, StoredRow]] = field(default_factory=list)
    """Single clips, each with its video."""
    names: set[str] = field(default_factory=set)
    """The names that matched something."""


def remove(out: str, names: Collection[str] = (), *, listed: str | None = None, dry_run: bool = False) -> None:
    """Removes videos (by path or URL) and clips (by ID) from a dataset, and prints the result.

    `listed` is a text file with further names, one per line. IDs may be abbreviated in `names`, but not in that file, where
    a truncated line could go unnoticed. Raises InputError, and removes nothing, if the dataset never had one of the names.
    """
    given = out
    out = files.absolute(out)
    typed_names = set(names)
    names = [url_secrets.remember(name) for name in (*names, *(_read_names(listed) if listed else ()))]
    if not names:
        raise InputError(f"{listed or out}: there is nothing to remove. Give the paths of videos or the IDs of clips.")
    if output.kind_of(out) is not kinds.ANNOTATION:
        raise InputError(f"{out}: was not written by worldreel annotate, so no clips can be removed from it")
    with folder.write(out, keep_drafts=True) as target:
        stored = DatasetContents(target)
        found = _find(stored, names)
        full_ids = _expand_prefixes(stored, typed_names - found.names)
        if full_ids:
            names = [full_ids.get(name, name) for name in names]
            found = _find(stored, names)

        edit = Edit(stored, is_resumable=True)
        rows = [*(row for video in found.videos for row in stored.rows(video)), *(row for _, row in found.clips)]
        if has_incomplete_tars := incomplete.is_blocked_by(stored, found.videos):
            rows += incomplete.drop_videos(stored, edit, found.videos)
        else:
            absent.check_whole(current.list_shards(stored.folder))
        earlier = _removed_earlier(out, [name for name in names if name not in found.names])
        num_clips = len({row["clip_id"] for row in rows if row["status"] == "annotated"})
        videos = list(dict.fromkeys(video.entry.uri for video in found.videos))
        if not dry_run:
            _plan(edit, stored, found)
            with _leaving_selection(out, {row["clip_id"] for row in rows}):
                publications.clear_hub_copies(out, {row["clip_id"] for row in rows})
                edit.apply()
            if files.exists(files.join(out, "progress.json")) and Progress.read(out).complete:
                DatasetContents(target).count_again()  # an unfinished dataset is counted when it resumes
            journal.record(out, "removed", videos=len(videos), clips=num_clips)
    counts = f"{number(len(videos), 'video')} and {number(num_clips, 'clip')}"
    messages.result(f"{counts} {'would be removed' if dry_run else 'removed'} from {given}.")
    messages.result(*(f"  {uri}" for uri in videos[:_MAX_SHOWN]))
    if len(videos) > _MAX_SHOWN:
        messages.result(f"  and {len(videos) - _MAX_SHOWN:,} more")
    messages.result(*(f"  {prefix} is clip {clip_id}" for prefix, clip_id in full_ids.items()))
    if earlier:
        messages.result(f"{earlier:,} of the given videos and clips had already been removed.")
    if has_incomplete_tars:
        messages.warning(
            "Some shards are incomplete, because one of their files is missing. "
            "Run `worldreel annotate` to label the remaining videos of those shards again."
        )
    _warn_of_copies(out)
    if dry_run:
        messages.next_step("repeat the command without `--dry-run` to remove them.")
    elif selection.has_selection(out):
        messages.next_step(f"{messages.command('curate', given)} to update the sampling weights and the report")


def _read_names(uri: str) -> list[str]:
    lines = (line.strip() for line in files.read_bytes(uri).removeprefix(b"\xef\xbb\xbf").splitlines())
    return [os.fsdecode(line) for line in lines if line]


def _find(stored: DatasetContents, names: list[str]) -> _Found:
    """The videos and clips with these names, and the videos that have the same bytes as a named one."""
    found = _Found()
    by_place = {files.absolute(name): name for name in names}
    clip_ids = set(names)
    for video in stored.videos():
        if name := by_place.get(files.absolute(video.entry.uri)):
            found.videos.append(video)
            found.names.add(name)
    places = {video.entry.uri for video in found.videos}
    sizes = {_size(video.entry) for video in found.videos}
    contents = set(map(stored.sha256, found.videos)) - {None}
    has_clip_ids = bool(clip_ids - found.names)
    for video in stored.videos():
        if video.entry.uri not in places and _size(video.entry) in sizes and stored.sha256(video) in contents:
            found.videos.append(video)
        for row in stored.rows(video) if has_clip_ids else ():
            if row["clip_id"] in clip_ids:
                found.names.add(row["clip_id"])
                if row["first_frame"] is None:  # the row of a video that could not be cut
                    found.videos.append(video)
                else:
                    found.clips.append((video, row))
    return found


def _expand_prefixes(stored: DatasetContents, names: set[str]) -> dict[str, str]:
    """Returns the whole clip ID for each of these names that abbreviates one. The name of a file is never a prefix."""
    earlier = Removed(stored.out)
    prefixes = [name for name in names if not os.path.lexists(name) and files.absolute(name) not in earlier.places]
    if not prefixes:
        return {}

    # Removed clips count too, so that repeating a command can never remove another clip.
    clip_ids = read_removed_ids(stored.out)
    clip_ids.update(row["clip_id"] for video in stored.videos() for row in stored.rows(video))
    expanded = {prefix: expand_prefix(prefix, clip_ids) for prefix in sorted(prefixes) if prefix not in clip_ids}
    return {prefix: clip_id for prefix, clip_id in expanded.items() if clip_id != prefix}


def _removed_earlier(out: str, names: list[str]) -> int:
    """Counts names that the dataset no longer has. Raises InputError for one that it never had."""
    earlier = Removed(out)
    clip_ids = {clip_id for removal in earlier.all for clip_id in (removal.clip, *removal.clips)}
    places = set(map(files.absolute, earlier.places))
    for name in names:
        if name not in clip_ids and files.absolute(name) not in places:
            listing = terminal.command("worldreel", "clips", out)
            raise InputError(
                f"{name}: is neither a video nor a clip of {out}, so nothing was removed. `{listing}` lists them."
            )
    return len(names)


def _plan(plan: Edit, stored: DatasetContents, found: _Found) -> None:
    """Lets an edit drop the videos and clips. The removals are written down at once, so that no clip is labeled again."""
    hashes = Hashes(stored.out)
    removals = list[Removal]()
    for video in (*found.videos, *(video for video, _ in found.clips)):
        url_secrets.remember(video.entry.signed)
    places = (Entry(uri=video.entry.uri, dataset=video.entry.dataset) for video in found.videos)
    for video, now in zip(found.videos, with_stamps(places)):
        plan.drop_video(video)
        labeled = stored.sha256(video)
        contents = {labeled: _size(video.entry)} if labeled else {}
        if (not labeled or now.stamp != video.entry.stamp) and _size(now) is not None and (sha256 := hashes.read(now)):
            contents[sha256] = _size(now)  # whoever names a file means what is in it now, too
        clips = tuple(row["clip_id"] for row in stored.rows(video))
        for sha256, size in (contents or {None: None}).items():
            removals.append(Removal(video=now.uri, sha256=sha256, size=size, clips=clips))
    rows_by_place: dict[str, list[StoredRow]] = {video.entry.uri: [] for video, _ in found.clips}
    for video in (video for video in stored.videos() if video.entry.uri in rows_by_place):  # in all its time ranges
        rows_by_place[video.entry.uri] += (row for row in stored.rows(video) if row["first_frame"] is not None)
    for video, row in found.clips:
        plan.drop_clips(video, [row])
        sha256 = stored.sha256(video) or hashes.read(video.entry)
        removal = Removal(
            video=video.entry.uri,
            sha256=sha256,
            clip=row["clip_id"],
            first_frame=row["first_frame"],
            last_frame=row["last_frame"],
        )
        others = rows_by_place[video.entry.uri]
        overlapping = {
            other["clip_id"] for other in others if removal.overlaps(other["first_frame"], other["last_frame"])
        }
        removals.append(replace(removal, spared=tuple(sorted(overlapping - {row["clip_id"]}))))
    removed.add(stored.out, removals)


@contextlib.contextmanager
def _leaving_selection(out: str, clip_ids: set[str]) -> Iterator[None]:
    """First takes the clips out of the selection and the report, so that no training samples them. In the end, the selection
    follows the other clips into their new tars."""
    if not selection.has_selection(out):
        yield
        return
    with selection.write(out) as target:
        selected = selection.read_selection(out, ["clip_id"])
        shown = gallery.keys_of(target, clip_ids)
        if selected is not None and not clip_ids.isdisjoint(selected["clip_id"].to_pylist()):
            shown.append("report/index.html")
        target.commit(dict.fromkeys(shown))
        selection.drop_clips(out, clip_ids)
        yield
        selection.follow_clips(out)


def _warn_of_copies(out: str) -> None:
    """Tells the user where the removed clips may still exist outside the dataset folder."""
    copies = {event["to"]: event["event"] for event in journal.read(out, "exported", "published")}
    if copies:
        places = (f"{how} to {to}" for to, how in copies.items())
        messages.warning(
            "These copies of the dataset may still hold the clips. Repeat the commands that wrote them:", *places
        )
    messages.note("Backups, exports, pages of `worldreel look` and trained models are not changed.")


def _size(entry: Entry) -> int | None:
    return stamps.size(entry.stamp)
