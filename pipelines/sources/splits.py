"""The split that a user gives a video, by the name of a folder or in its metadata."""

import re
import unicodedata

from ...shared.errors import InputError
from ...shared.files import url_secrets
from ...shared.shards.index import SPLIT_NAMES

_HOST = re.compile(r"^\w+://[^/]*")


def parse(where: str, cell: str) -> str:
    """Parses a table's `split` cell to `train`, `validation` or `test`. An empty cell gives ""."""
    name = unicodedata.normalize("NFKC", cell).strip().rstrip(".").lower()
    if name and name not in SPLIT_NAMES:
        raise InputError(
            f"{where}: column split holds {url_secrets.redact(cell)[:40]}, expected train, validation or test. "
            "Correct the value, or rename the column if it means something else."
        )
    return SPLIT_NAMES.get(name, "")


def infer_from_path(root: str, uri: str) -> str:
    """Returns the split that the folders of a video name, as `val/` does, or else "".

    `root` is the source folder, or the video itself, for which its folder then stands. The outermost such folder below
    the source counts, or else the source folder's own name. Folders above it do not count, because `~/dev/` or `/test/`
    usually mean something else, and neither does the name of a host or a bucket.
    """
    folder = root.rstrip("/")
    if uri == folder:
        folder = folder.rpartition("/")[0]
    if not folder or not uri.startswith(f"{folder}/"):
        return ""

    inner_names = uri.removeprefix(f"{folder}/").split("/")[:-1]
    own_name = _HOST.sub("", folder).rpartition("/")[2]
    names = map(str.lower, (*inner_names, own_name))
    return next((SPLIT_NAMES[name] for name in names if name in SPLIT_NAMES), "")


def is_named_in_path(split: str, uri: str) -> bool:
    """Tells whether any of a video's folders, at whatever level, is named like this split."""
    return split in map(SPLIT_NAMES.get, uri.lower().split("/")[:-1])
