"""Finds the secrets that the workers of a cluster need to label videos."""

from collections.abc import Iterable

from ...annotate.annotator import Annotator
from ...annotate.text.server import KEY_VARIABLE, ServerCaptioner
from ...shared import files
from ...shared.plugins import is_built_in
from ..dataset import manifest
from ..engine import keys


def for_annotators(annotators: Iterable[tuple[str, object]]) -> frozenset[str]:
    """Returns the keys that a recipe's annotators use. Pass the recipe, or other pairs of an option and its value."""
    needed = keys.NONE
    for option, annotator in annotators:
        if isinstance(annotator, ServerCaptioner):
            needed |= {KEY_VARIABLE}
        elif isinstance(annotator, Annotator) and _may_use_hub(annotator, option):
            needed |= keys.HUB
    return needed


def for_videos(dataset_folder: str, source: str) -> frozenset[str]:
    """Returns the keys for the videos and label files in a dataset's manifest.

    A long list is recorded in parts while the workers run, and its later rows may name any bucket.
    """
    contents = b""
    for uri in manifest.list_files(dataset_folder):
        if needed := keys.for_storage(contents := files.read_bytes(uri)):
            return needed
    is_partly_recorded = contents.count(b"\n") > manifest.FILE_VIDEOS
    return keys.S3 if is_partly_recorded and not files.is_folder(source) else keys.NONE


def _may_use_hub(annotator: Annotator, option: str) -> bool:
    """Returns whether an annotator has weights on the Hub, or runs code that loads weights of its own choice."""
    if not is_built_in(type(annotator)) or getattr(annotator, "kind", None) == "external":
        return True
    networks = (network for stage in annotator.stages(option) for network in stage.networks)
    return any(not network.is_url and not network.is_file for network in networks)
