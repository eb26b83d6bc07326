"""Declares the arguments of the three tasks of `worldreel annotate`: to cut a video, label a clip, and pack a shard.

`batch.py` creates these tasks, and `TaskRunner` in `pipelines/annotate/worker.py` runs them. The arguments are plain
dictionaries, because they travel to other processes and machines.
"""

from typing import Any, NotRequired, TypedDict

DraftRow = dict[str, Any]
"""An index row that is still being filled in. It may also hold flags of the engine, such as `is_stored`."""


class CutArguments(TypedDict):
    """Asks a worker to divide one video into clips, and to write their list."""

    entry: dict[str, Any]
    """The fields of the video's `Entry`."""
    to: str
    """The URI for the list of clips."""
    dataset_folder: NotRequired[str]
    """The dataset folder. Clips that the user has removed from it are not listed again."""
    cache_folder: NotRequired[str]
    """For a time range, the folder of the `VideoCache` that it shares with the other ranges of its video."""


class AnnotateArguments(TypedDict):
    """Asks a worker to label one clip, and to write it to a file of its own until it is packed into a shard."""

    entry: dict[str, Any]
    """The fields of the video's `Entry`."""
    cut_uri: str
    """The list of the video's clips."""
    number: int
    """The clip's number in that list."""
    to: str
    """The URI for the labeled clip."""
    earlier_tar: NotRequired[str]
    """A shard that already holds the clip, from which `--redo` reuses unchanged labels."""


class VideoToPack(TypedDict):
    """The clips that one video contributes to a shard."""

    entry: dict[str, Any]
    key: str
    rows: list[DraftRow]


class PackArguments(TypedDict):
    """Asks a worker to pack labeled clips into one tar, and to write its index."""

    name: str
    """The name of the shard, without a suffix."""
    folder: str
    """The folder in which the labeled clips wait."""
    shards_uri: str
    videos: list[VideoToPack]
    spent: list[str]
    """The IDs of the clips of the previous shard. That shard is committed, so their own files can be deleted."""
