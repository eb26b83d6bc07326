"""The split that a user states for a video, and the names that only look like one."""

import functools
import re
import unicodedata
from collections.abc import Mapping
from pathlib import PurePosixPath

from ...shared import tables
from ...shared.dataset.folder import HELD_OUT
from ...shared.errors import InputError
from ...shared.files import url_secrets
from ...shared.shards.index import SPLIT_NAMES

FOLDER_NAMES = {name: split for name, split in SPLIT_NAMES.items() if name not in ("valid", "dev", "eval")}
"""The folder names that state a split. The other names of a split have everyday meanings too."""

_HOST = re.compile(r"^\w+://[^/]*")
_HELD_OUT_NAME = re.compile(
    r"(val|valid|validation|dev|eval|evaluation|test|testing|holdout|heldout)(set|split|list|data|videos|clips|20\d\d)?"
)
_VIDEO_FOLDERS = ("videos", "video", "clips", "frames")


def parse(where: str, cell: str) -> str:
    """Parses a table's `split` cell to `train`, `validation` or `test`. An empty cell gives ""."""
    name = normalize(cell)
    if name and name not in SPLIT_NAMES:
        raise InputError(
            f"{where}: column split holds {url_secrets.redact(cell)[:40]}, expected train, validation or test. "
            "Correct the value, or rename the column if it means something else."
        )
    return SPLIT_NAMES.get(name, "")


def parse_option(name: str) -> str:
    """Parses the value of `--split` to `train`, `validation` or `test`."""
    if normalize(name) not in SPLIT_NAMES:
        raise InputError(f"--split {name}: expected train, validation or test")
    return SPLIT_NAMES[normalize(name)]


def normalize(name: str) -> str:
    return unicodedata.normalize("NFKC", name).strip().rstrip(".").lower()


def holds_out_more(split: str, other: str) -> bool:
    return split in HELD_OUT and other not in (split, "test")


def lies_in(uri: str, path: str) -> bool:
    """Tells whether a video is the file `path`, lies in that folder, or matches that pattern."""
    return f"{uri}/".startswith(f"{path}/") or PurePosixPath(uri).full_match(path)


def read_subfolders(folder: str, uri: str, names: Mapping[str, str] = FOLDER_NAMES) -> str:
    """Returns the split of the outermost subfolder of `folder` that holds the video and is named like one, or ""."""
    return next(filter(None, (names.get(name.lower()) for name in _list_subfolders(folder, uri))), "")


def infer_from_path(root: str, uri: str, names: Mapping[str, str] = FOLDER_NAMES) -> str:
    """Returns the split that a subfolder of the source folder `root` states for a video, or else `root` itself."""
    root = root.rstrip("/")
    own_name = _HOST.sub("", root).rpartition("/")[2] if uri.startswith(f"{root}/") else ""
    return read_subfolders(root, uri, names) or names.get(own_name.lower(), "")


def read_move(old_uri: str, new_uri: str, names: Mapping[str, str]) -> tuple[list[str], list[str]]:
    """Returns the splits of the folders that a moved video has left, and of those it has entered, outermost first."""
    left, entered = (uri.lower().split("/")[:-1] for uri in (old_uri, new_uri))
    for end in (0, -1):
        while left and entered and left[end] == entered[end]:
            del left[end], entered[end]
    return [names[name] for name in left if name in names], [names[name] for name in entered if name in names]


def find_suggestive_subfolder(folder: str, uri: str) -> str:
    """Returns the name of a subfolder of `folder` that holds the video and suggests that it is held out, or ""."""
    return next(filter(_suggests_held_out, _list_subfolders(folder, uri)), "")


def find_suggestive_parent(folder: str) -> str:
    """Returns the name of this folder or of its parent if it suggests held-out videos, and otherwise "".

    Folders further up usually mean something else, and so do a host, a bucket, and the `dev` of `~/dev/project`.
    """
    above, _, name = _HOST.sub("", folder).rpartition("/")
    parent = above.rpartition("/")[2]
    is_workspace = parent.lower() == "dev" and name.lower() not in _VIDEO_FOLDERS
    return next(filter(_suggests_held_out, (name,) if is_workspace else (name, parent)), "")


def is_suggestive_file(name: str) -> bool:
    """Tells whether the name of a list or tar, such as `kinetics_test.csv`, suggests that its videos are held out."""
    return any(map(_HELD_OUT_NAME.fullmatch, re.findall("[a-z]+", name.lower())))


def is_split_column(name: str, values: set[str]) -> bool:
    """Tells whether a column with these normalized values seems to hold out some videos."""
    if re.search("split|subset|partition|^set$", name.lower()):
        return any(_HELD_OUT_NAME.fullmatch(tables.column_name(value)) for value in values)
    is_unambiguous = bool(values & FOLDER_NAMES.keys())  # unlike a column `status` that says `valid`
    return is_unambiguous and values <= SPLIT_NAMES.keys() and any(SPLIT_NAMES[value] in HELD_OUT for value in values)


def _list_subfolders(folder: str, uri: str) -> list[str]:
    prefix = f"{folder.rstrip('/')}/"
    return uri.removeprefix(prefix).split("/")[:-1] if folder and uri.startswith(prefix) else []


@functools.lru_cache(maxsize=1024)
def _suggests_held_out(name: str) -> bool:
    if name.lower().endswith(".tar"):
        return is_suggestive_file(name)
    return _HELD_OUT_NAME.fullmatch(re.sub("[-_ ]", "", name.lower())) is not None
