"""The split that a user gives a video: in a column `split` of a list, or by the name of a folder."""

import functools
import logging
import unicodedata

from ...shared.process import terminal
from ...shared.shards.index import SPLIT_FOLDERS

log = logging.getLogger(__name__)

_CELLS = SPLIT_FOLDERS | {"dev": "validation", "eval": "validation", "": ""}


def infer_from_path(root: str, uri: str) -> str:
    """Returns the split of the outermost folder below `root` that is named like one, such as `val/`, or else ""."""
    prefix = root.rstrip("/") + "/"
    folders = uri.removeprefix(prefix).lower().split("/")[:-1] if uri.startswith(prefix) else ()
    return next((SPLIT_FOLDERS[name] for name in folders if name in SPLIT_FOLDERS), "")


def parse_cell(uri: str, cell: str) -> str:
    """Parses a table's `split` cell to `train`, `validation` or `test`.

    An unknown value gives "" and a warning instead of an error, because the column may mean something else.
    """
    name = unicodedata.normalize("NFKC", cell).strip().rstrip(".").lower()
    if name not in _CELLS:
        _warn_once(uri, cell[:40] if name.isalpha() else "other values")
    return _CELLS.get(name, "")


@functools.cache
def _warn_once(uri: str, value: str) -> None:
    expected = "expected train, validation or test; correct it, or those videos may be trained on"
    log.warning(terminal.plain(f"{uri}: the column split holds {value}, {expected}"))
