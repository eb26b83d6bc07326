"""Adds metadata to the videos that come with a label file, and predicts which labels can be imported."""

import itertools
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from ....shared import files, label_files
from ....shared.files import url_secrets
from ....shared.files.read_errors import left_to_worker
from .. import rows
from ..entry import Entry
from ..stamping import Stamper
from .exports import ExportRecords

_ENTRIES_AT_ONCE = 1000
_REQUESTS = 32
_FILES_EXAMINED = 8


def add_label_file_metadata(entries: Iterator[Entry]) -> Iterator[Entry]:
    """Yields all videos, and adds metadata to those that come with a file of cameras or depth from another tool.

    Such a video gets fingerprints of those files, for detecting changes, and any signed URL. If the files come from
    `worldreel export`, its `exported/` folder fills in a missing caption, licence and split. An `.npz` video is its own
    label file, unless it names another.
    """
    stamper = Stamper()
    records = ExportRecords()

    # An `.npz` video can hold its own labels.
    entries = map(_with_own_labels, entries)
    for first in entries:
        if not first.label_file:  # a source without label files is not read ahead
            yield first
            continue

        group = [first, *itertools.islice(entries, _ENTRIES_AT_ONCE - 1)]
        with ThreadPoolExecutor(_REQUESTS) as requests:
            apply = requests.map if files.is_remote(first.label_file) else map
            group = list(apply(records.describe, group))
        for entry, label_stamps in zip(group, stamper.read_labels(group)):
            signed = url_secrets.signed(entry.label_file)
            signed = "" if signed == entry.label_file else signed
            yield replace(entry, label_stamps=label_stamps, signed_label_file=signed)


def _with_own_labels(entry: Entry) -> Entry:
    """Uses an `.npz` video as its own label file, unless the entry names another one."""
    if entry.label_file or not entry.uri.lower().endswith(".npz"):
        return entry
    return replace(entry, label_file=entry.uri)


def ignore_label_files(entries: Iterator[Entry], source: str) -> Iterator[Entry]:
    """Detaches any supplied camera pose files from the input videos, for use when importing labels is turned off.

    It warns once that those files are ignored.
    """
    for entry in entries:
        if not entry.label_file:
            yield entry
            continue
        warn_not_imported(entry.label_file, source)
        yield replace(entry, label_file="")


def warn_not_imported(where: str, source: str) -> None:
    """Says once for each source that its pose files are ignored, and how to import them."""
    rows.warn_once(
        f"{source} import_labels",
        f"{files.printable(where)}: such pose files are not imported, because cut.import_labels is "
        "false for this dataset folder. To import them, add `--redo --set cut.import_labels=true`.",
    )


def predict_given_labels(entries: Iterable[Entry], *, with_depth: bool) -> frozenset[str]:
    """Guesses which labels (cameras, depth, instance masks) come with every video, and so need not be estimated.

    The guess rests on the label files of the first few videos. Damaged files are ignored.
    """
    names = {"cameras", "raw_depth", "instances"}
    for entry in itertools.islice(entries, _FILES_EXAMINED):
        if not entry.label_file:
            return frozenset()
        with left_to_worker():
            labels = label_files.open_labels(entry.label_file, with_depth=with_depth)
            if not labels.has_depth:
                names.discard("raw_depth")
            if not labels.has_masks:
                names.discard("instances")
    return frozenset(names)
