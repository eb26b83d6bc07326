"""Opens a dataset for the commands that change it: `annotate` and `remove`."""

import contextlib
from collections.abc import Iterator

from ...shared import output
from ...shared.errors import InputError
from ...shared.output import Output, kinds
from ...shared.process import messages
from ...shared.process.terminal import number
from ..engine import manifest
from ..engine.tars import Tars
from ..sources import left_out
from . import rewriting, upgrade
from .changes import MISSING

_WORKING = (
    *("recipe.yaml", "manifest", "artifacts", "failures", "removed.jsonl", MISSING, left_out.FILE_NAME),
    *("journal.jsonl", "journal", "progress.json", "metrics.prom"),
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
        if not keep_drafts:
            target.commit(dict.fromkeys(rewriting.list_drafts(target)))
        if moved := target.set_aside_superseded("shards"):
            messages.warning(
                f"{dataset_folder}: has {number(len(moved), 'outdated shard file')} "
                "with clips that were replaced or removed. "
                f"Such files are renamed so that no reader uses them, for example to {moved[0]}. You may delete them."
            )
        yield target


def _check_manifest(target: Output) -> None:
    """Raises InputError if a dataset has shards, but its manifest (the list of its videos) is missing or has a gap.

    The manifest assigns videos to numbered batches. Without it, new videos would get the numbers of finished batches.
    """
    uris = manifest.list_files(target.folder)
    is_whole = bool(uris) and uris[-1].endswith(f"-{len(uris) - 1:06d}.jsonl")
    if Tars(target).by_batch and not is_whole:
        raise InputError(
            f"{target.uri('manifest')}: lacks files that say which videos are labeled; "
            "restore them, or choose another folder"
        )
