"""Opens an OUT for the commands that change it: `annotate` and `remove`."""

import contextlib
import logging
from collections.abc import Iterator

from ...shared import output
from ...shared.errors import InputError
from ...shared.output import Output, kinds
from ...shared.process import terminal
from ...shared.process.terminal import number
from ..engine import manifest
from ..engine.tars import Tars
from ..sources import left_out
from . import upgrade
from .changes import MISSING

log = logging.getLogger(__name__)


_WORKING = (
    *("recipe.yaml", "manifest", "artifacts", "failures", "removed.jsonl", MISSING, left_out.FILE_NAME),
    *("journal.jsonl", "journal", "progress.json", "metrics.prom"),
)


@contextlib.contextmanager
def write(out: str) -> Iterator[Output]:
    """Locks OUT and upgrades its layout. Tars and indexes that were replaced, and have come back, are set aside."""
    with output.write(out, kinds.ANNOTATION, working=_WORKING) as target:
        upgrade.upgrade_run(target)
        _check_manifest(target)
        if moved := target.set_aside_superseded("shards"):
            found = f"has {number(len(moved), 'file')} whose clips were replaced or removed since"
            log.warning(terminal.plain(f"{out}: {found}; they are set aside, as in {moved[0]}, and may be deleted"))
        yield target


def _check_manifest(target: Output) -> None:
    """Raises InputError if files of the manifest are missing. New videos would get the batches of finished ones."""
    uris = manifest.list_files(target.folder)
    is_whole = bool(uris) and uris[-1].endswith(f"-{len(uris) - 1:06d}.jsonl")
    if Tars(target).by_batch and not is_whole:
        raise InputError(
            f"{target.uri('manifest')}: lacks files that say which videos are labeled; restore them, or choose another folder"
        )
