"""Opens an OUT for the commands that change it: `annotate` and `remove`."""

import contextlib
import logging
from collections.abc import Iterator

from ...shared import output
from ...shared.output import Output, kinds
from ...shared.process import terminal
from ...shared.process.terminal import number
from ..engine.tars import Tars, shard_key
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
    """Locks OUT and upgrades its layout. A batch is reopened if one of its tars or indexes was deleted."""
    with output.write(out, kinds.ANNOTATION, working=_WORKING) as target:
        upgrade.upgrade_run(target)
        tars = Tars(target)
        lost = {
            key: shard
            for shard, keys in tars.by_shard.items()
            for key in keys
            if not target.is_whole(target.results[key])
        }
        if lost:
            said = f"{out}: {number(len(lost), 'tar')} or indexes were deleted; `worldreel annotate` labels their clips again"
            log.warning(terminal.plain(said))
            target.commit(
                dict.fromkeys([*lost, *(shard_key(name) for shard in lost.values() for name in tars.names(shard))])
            )
        yield target
