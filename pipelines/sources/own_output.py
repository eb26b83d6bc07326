"""Recognizes what worldreel wrote inside SOURCE, so that previews and exports are not labeled as footage."""

import sys
from collections.abc import Collection

from shared.process import terminal
from shared.shards import selection

_MARKS = (
    ("an export", {"export.json", "exported/"}),
    ("an export", {"export.json", "lock"}),
    ("an export", {"transforms.json", "depth_exr/"}),
    ("a training run", {"recipe.yaml", "checkpoints/"}),
    ("a training run", {"recipe.yaml", "metrics.jsonl"}),
)
"""What a folder is if it holds all of these names."""
_BESIDE_A_REPORT = (selection.FILE_NAME, "shards/")


def choose_footage(source: str, folder: str, names: Collection[str]) -> Collection[str]:
    """The names in a folder that may be footage. An export that is SOURCE itself was asked for, and is read.

    Of an annotated run only the report holds videos. The rest is searched, because OUT may be the folder of the videos.
    """
    kind = next((kind for kind, marks in _MARKS if all(mark in names for mark in marks)), None)
    if kind is not None and folder != source.rstrip("/"):
        print(terminal.plain(f"{folder}: is {kind} of worldreel, and is left out"), file=sys.stderr)
        return ()
    if "report/" in names and any(name in names for name in _BESIDE_A_REPORT):
        return [name for name in names if name != "report/"]
    return names
