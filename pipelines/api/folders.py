"""The argument `out` of the readers, which names one dataset folder or several."""

import math
import os
import warnings
from collections.abc import Callable, Mapping, Sequence
from numbers import Real

from ...curate.corpus.footage import datasets
from ...shared import files
from ...shared.dataset.folder import locate
from ...shared.errors import InputError
from ...shared.process.terminal import number
from ..common.clip_filter import read_splits
from .splits import Split

Folders = str | os.PathLike[str] | Sequence[str | os.PathLike[str]]
MixedFolders = Folders | Mapping[str | os.PathLike[str], float]
"""The training readers also take each folder with its share."""


def list_folders(out: MixedFolders) -> list[str]:
    """Lists each folder once. As in training, their order depends neither on the caller's nor on parent folders."""
    if isinstance(out, Mapping):
        raise InputError("shares of folders would have no effect on this function, so pass a list of the folders")
    given = [os.fspath(folder) for folder in ([out] if isinstance(out, str | os.PathLike) else out)]
    if not given:
        raise InputError("the list of dataset folders is empty, expected at least one folder")
    distinct = {files.absolute(folder).rstrip("/"): folder for folder in given}
    return [distinct[path] for path in sorted(distinct, key=lambda path: (path.rpartition("/")[2], path))]


def list_shares(out: MixedFolders) -> tuple[list[str], list[float] | None]:
    """Works like `list_folders`, and also returns each folder's share of 1, if `out` gives shares."""
    if not isinstance(out, Mapping):
        return list_folders(out), None

    folders = list_folders(list(out))
    given = {os.fspath(folder): share for folder, share in out.items()}
    if len(folders) < len(out) or not all(isinstance(s, Real) and 0 < s < math.inf for s in given.values()):
        raise InputError(f"the shares of the folders are {given}, expected one number above 0 for each folder")
    return folders, [given[folder] / sum(given.values()) for folder in folders]


def find_withheld(folders: Sequence[str], split: Split) -> list[dict[str, str]]:
    """Returns for each folder the clips of `split` that another one withholds, with the reasons, and warns of them."""
    found = zip(folders, _search(folders))
    withheld = [_filter(folder, reasons, lambda _, own: split in ("all", own)) for folder, reasons in found]
    for folder, reasons in zip(folders, withheld):
        if reasons:
            example = f"For example, {min(reasons)} {reasons[min(reasons)]}."
            warnings.warn(f"{folder}: the reader leaves out {number(len(reasons), 'clip')}. {example}", stacklevel=2)
    return withheld


def explain_withheld(folder: str, folders: Sequence[str], is_wanted: Callable[[str, str], bool]) -> dict[str, str]:
    """Says why clips of a folder must not be read beside the other folders. `is_wanted` takes an ID and a split.

    Such a clip shows footage that was dropped or removed in another folder, or is a training clip and shows footage
    that another folder holds out.
    """
    return _filter(folder, _search(folders)[folders.index(folder)], is_wanted)


def _search(folders: Sequence[str]) -> list[dict[str, str]]:
    return datasets.find_withheld_in_mixture(list(map(locate, folders))) if len(folders) > 1 else [{}]


def _filter(folder: str, reasons: dict[str, str], is_wanted: Callable[[str, str], bool]) -> dict[str, str]:
    splits = read_splits(locate(folder)) if reasons else {}
    return {clip: reason for clip, reason in reasons.items() if clip in splits and is_wanted(clip, splits[clip])}
