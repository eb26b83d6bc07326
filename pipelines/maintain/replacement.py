"""Replaces finished clips, for `--retry`, `--redo` and changed videos. None is deleted before its replacement is sound.

Where a retry or a redo fails on a finished clip, `pipelines.engine.packing` copies the old one into the new tar.
"""

import itertools
import sys
from collections import defaultdict
from collections.abc import Iterable

from pipelines.engine import manifest, packing
from pipelines.engine.manifest import Run, is_outdated
from pipelines.engine.shard import Folders, artifacts_folders, failure_files, read_failures, remove_leftovers
from pipelines.maintain.edit import Edit
from pipelines.maintain.stored import Recorded, Stored
from shared import files
from shared.errors import InputError
from shared.files import stamps
from shared.files.lock import Lock
from shared.process import terminal


def reopen_shards(folders: Folders, run: Run, retry: str, lock: Lock) -> None:
    """Unpack every shard that holds clips or videos to retry, and forget their failed attempts.

    With `failed`, videos that were used only in part are cut again, too. A shard with clips of a missing video stays as it is.
    """
    stored, by_shard = Stored(folders.out), defaultdict(list)
    for video in stored.videos():
        by_shard[manifest.shard_name(run.name, video.shard)].append(video)
    for shard, indexes in stored.indexes_by_name.items():
        rows = packing.read_rows(indexes) if shard.startswith(f"{run.name}-") else []
        reasons = [row["reason"] for row in rows if row["status"] != "screened" and row["reason"]]
        is_quarantined = any(not reason.startswith("refused") for reason in reasons)
        if is_quarantined or (retry == "failed" and (reasons or any(row["unused"] for row in rows))):
            if gone := _find_irreplaceable(stored, by_shard[shard]):
                why = f"cannot be read, so shard {shard} is not retried; restore it, or take it out with `worldreel remove`"
                print(terminal.plain(f"{gone.entry.uri}: {why}"), file=sys.stderr)
                continue
            lock.check()
            packing.unpack(indexes, folders.reopened(shard))
    for uri in failure_files(folders.failures):
        if retry == "failed" or read_failures(uri)[-1].kind != "refused":
            files.remove(uri)


def refuse_losing_clips(out: str, run: Run) -> None:
    """A run that replaces another cuts every video again, so it cannot keep the clips of a missing one."""
    stored = Stored(out)
    to_cut = (video for video in stored.videos() if manifest.shard_name(run.name, video.shard) not in stored.committed)
    if gone := _find_irreplaceable(stored, to_cut):
        raise InputError(
            f"{files.printable(gone.entry.uri)}: cannot be read, so --redo would lose its clips; restore it, "
            "or take it out with `worldreel remove`"
        )


def drop_runs(folders: Folders, runs: list[Run]) -> None:
    """Removes the runs that another one has replaced. The manifest goes last, so that a killed command finds the rest."""
    for name in (run.name for run in runs):
        packing.remove_run(folders.shards, name)
        for folder in (*artifacts_folders(folders.out), folders.failures):
            remove_leftovers(folder, keep=lambda shard, name=name: not shard.startswith(name))
        for uri in manifest.list_files(folders.out, name):
            files.remove(uri)


def drop_outdated(out: str) -> tuple[bool, list[str]]:
    """Removes the outdated clips whose replacement is sound. Call it when all shards are committed.

    Returns whether anything was replaced or refused, and a sentence for each video that keeps its outdated clips.
    """
    stored, troubles = Stored(out), []
    edit, outdated = Edit(stored), _find_outdated(stored)
    successors = [each for each in stored.videos() if each.entry.key in outdated and not is_outdated(each.entry)]
    for video in successors:
        rows, before = stored.rows(video), outdated[video.entry.key]
        was_whole = not any(row["unused"] for old in before for row in stored.clips(old))
        failure = next((row["reason"] for row in rows if row["status"] != "screened" and row["reason"]), "")
        damage = next((row["unused"] for row in rows if row["unused"] and was_whole), "")
        if damage or not stored.clips(video):
            edit.drop_video(video)  # it may be a copy in progress, so the next run looks at it again
            why = failure or damage or next((row["reason"] for row in rows), "it gives no clip")
            advice = "so it counts as out of reach, and its old clips are kept; restore it, or give it another name"
            troubles.append(f"{video.entry.uri}: has changed and cannot be labeled ({why}), {advice}")
        elif failure:
            advice = "so its old clips are kept too; add --retry failed, or `worldreel remove` the failed clips"
            troubles.append(f"{video.entry.uri}: has changed, and some of its new clips failed ({failure}), {advice}")
        else:
            for old in before:
                edit.drop_video(old)
    edit.apply()
    return bool(successors), troubles


def _find_outdated(stored: Stored) -> dict[str, list[Recorded]]:
    by_key: dict[str, list[Recorded]] = defaultdict(list)
    for video in stored.videos():
        if is_outdated(video.entry):
            by_key[video.entry.key].append(video)
    return by_key


def _find_irreplaceable(stored: Stored, videos: Iterable[Recorded]) -> Recorded | None:
    """One of these videos that has annotated clips and cannot be read any more. Cutting it again would lose them."""
    videos, reader = (video for video in videos if video.entry.dataset == "video"), stamps.Reader()
    while group := list(itertools.islice(videos, 1000)):
        for video, stamp in zip(group, reader.read([video.entry.signed or video.entry.uri for video in group])):
            is_gone = stamp in (stamps.ABSENT, stamps.UNREACHABLE)
            if is_gone and stored.clips(video):
                return video
    return None
