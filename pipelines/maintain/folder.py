"""Opens a dataset for the commands that change it: `annotate` and `remove`."""

import contextlib
from collections import Counter
from collections.abc import Iterator

from ...shared import output
from ...shared.errors import InputError
from ...shared.output import Output, kinds
from ...shared.process import messages
from ...shared.process.terminal import number
from ...shared.shards import replaced, undecided
from ..dataset import manifest, shard_statistics
from ..dataset.tars import NAME, Tars
from ..sources import left_out
from . import rewriting, upgrade

_WORKING = (
    *("recipe.yaml", "manifest", "artifacts", "failures", "removed.jsonl", left_out.FILE_NAME),
    *("journal.jsonl", "journal", "progress.json", "metrics.prom", undecided.FILE_NAME),
)


@contextlib.contextmanager
def open_for_writing(dataset_folder: str, *, keep_drafts: bool = False) -> Iterator[Output]:
    """Locks a dataset folder for writing, upgrades it from an older format if necessary, and cleans it up.

    Obsolete shards, such as those restored from a backup, are renamed so that no reader uses them. Unfinished output of
    an interrupted `worldreel remove` is deleted, unless `keep_drafts` is set.
    """
    with output.write(dataset_folder, kinds.ANNOTATION, working=_WORKING) as target:
        upgrade.upgrade_dataset(target)
        _check_manifest(target)
        manifest.protect(target.folder)
        replaced.sweep(target.folder)
        if not keep_drafts:
            target.commit(dict.fromkeys(rewriting.list_drafts(target)))
        if moved := target.set_aside_superseded("shards"):
            messages.warning(
                f"{dataset_folder}: has {number(len(moved), 'outdated shard file')} with clips that were replaced or "
                f"removed. Such files are renamed so that no reader uses them, for example to {moved[0]}. "
                "You may delete them."
            )
        yield target


@contextlib.contextmanager
def open_for_dry_run(dataset_folder: str) -> Iterator[Output]:
    """Opens a dataset folder without writing to it, unless it must first be upgraded or an update must be finished."""
    state = output.read(dataset_folder)
    if state is None or not upgrade.is_upgraded(state) or not output.is_settled(dataset_folder):
        with open_for_writing(dataset_folder, keep_drafts=True) as target:
            yield target
        return

    target = output.ReadOnlyOutput(state)
    _check_manifest(target)
    yield target


def _check_manifest(target: Output) -> None:
    """Raises InputError if a dataset has labeled videos that its manifest (the list of its videos) has lost.

    The manifest assigns videos to numbered batches. Without it, new videos would get the numbers of finished batches.
    """
    uris = manifest.list_files(target.folder)
    has_gap = not uris or not uris[-1].endswith(f"-{len(uris) - 1:06d}.jsonl")
    listed_counts = Counter(batch for uri in uris for batch, _ in manifest.read(uri))

    tars = Tars(target)
    lacks_videos = any(listed_counts[batch] < count for batch, count in _count_labeled_videos(tars).items())
    if lacks_videos or (tars.by_batch and has_gap):
        raise InputError(
            f"{target.uri('manifest')}: lacks files that say which videos are labeled, or one of them is truncated; "
            "restore them, or choose another folder"
        )


def _count_labeled_videos(tars: Tars) -> dict[int, int]:
    """Returns the least number of videos that each batch must have, judging by its shards and whether it is finished.

    Shards that were copied from another dataset do not count, because their batches have other names.
    """
    videos_by_batch: dict[int, set[str]] = {}
    for key, result in tars.target.results.items():
        name = NAME.fullmatch(key.partition("/")[2])
        if name is None or not name[0].startswith(tuple(tars.names(int(name["batch"])))):
            continue
        videos = videos_by_batch.setdefault(int(name["batch"]), set())

        # Other shards may know a moved video by another path. Those of the first releases have no fingerprint.
        if result.is_current and result.fingerprint and not result.facts.get("replaced"):
            videos.update(result.facts.get(shard_statistics.FACT, {}).get("videos", "").split())
    return {batch: max(len(videos), 1) for batch, videos in videos_by_batch.items()}
