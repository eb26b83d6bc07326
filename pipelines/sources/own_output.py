"""Recognizes what worldreel wrote inside SOURCE, so that previews and exports are not labeled as footage."""

from collections.abc import Collection

from pipelines.sources import left_out
from shared import files
from shared.shards import selection

_MARKS = (
    ("an export", {"export.json", "exported/"}),
    ("an export", {"export.json", "lock"}),
    ("an export", {"transforms.json", "depth_exr/"}),
    ("a training run", {"recipe.yaml", "checkpoints/"}),
    ("a training run", {"recipe.yaml", "metrics.jsonl"}),
)
"""What a folder is if it holds all of these names."""
_MARKS_OF_A_RUN = {selection.FILE_NAME, "shards/"}
_NAMES_OF_A_RUN = {*_MARKS_OF_A_RUN, "report/", "manifest/", "recipe.yaml", "journal.jsonl", "lock", left_out.FILE_NAME}


def choose_footage(
    source: str, folder: str, names: Collection[str], on_skip: files.OnSkip = lambda uri, reason: None
) -> Collection[str]:
    """The names in a folder that may be footage. An export that is SOURCE itself was asked for, and is read.

    Other files in an annotated folder are searched, because OUT may be the folder of the videos.
    """
    kind = next((kind for kind, marks in _MARKS if all(mark in names for mark in marks)), None)
    if kind is not None and folder != source.rstrip("/"):
        on_skip(folder, f"{kind} of worldreel")
        return ()
    if selection.FILE_NAME in names or ("shards/" in names and ("manifest/" in names or "report/" in names)):
        return [name for name in names if name not in _NAMES_OF_A_RUN]
    return names
