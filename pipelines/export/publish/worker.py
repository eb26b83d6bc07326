"""The worker process of `worldreel publish`."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, TypedDict, cast

from ....shared import files, privacy, shards
from ....shared.errors import InputError
from ....shared.process import heartbeat
from ....shared.shards.members import PUBLISHED_NAMES
from ....shared.shards.row_types import IndexRow, with_columns
from ...engine.tasks import Task
from ...maintain.publications import conversions_folder
from . import content
from .content import Codec, Conversion, ShardItem
from .data_card import labels_of
from .staged_rows import PlannedClip, read_rows


class PublishArguments(TypedDict):
    """The arguments of a worker task of `worldreel publish`: re-encoding a clip, checking it, or packing a shard."""

    step: str
    """`convert`, `check` or `pack`."""
    stem: str
    name: str
    fingerprint: str
    rows_uri: str
    """The file with the index rows of the shard's clips."""
    clips: list[tuple[Any, ...]]
    """The fields of each `PlannedClip`."""
    published_tars: dict[str, str]
    """By clip ID, the published tars from which to copy the clips that cannot be read from the dataset."""


def conversion_name(shard_fingerprint: str, clip: PlannedClip) -> str:
    """Returns the name of a clip's file in `conversions_folder`."""
    return f"{shard_fingerprint}-{clip.offset}"


class Publisher:
    """Converts clips, checks them, and packs them into the shards of a publication."""

    def __init__(self, *, dataset_shards: str, publication_folder: str, codec: Codec) -> None:
        self._dataset_shards = dataset_shards
        self._published_shards = files.join(publication_folder, "shards")
        self._conversions = conversions_folder(publication_folder)
        self._codec: Codec = codec

    def __call__(self, task: Task) -> dict[str, Any]:
        """Runs one publishing task: it re-encodes a clip, checks that a clip is readable, or packs a shard."""
        arguments = cast(PublishArguments, task.arguments)
        clips = [PlannedClip(*fields) for fields in arguments["clips"]]
        rows = list(read_rows(arguments["rows_uri"], clips))
        conversion_uris = {
            clip.id: files.join(self._conversions, conversion_name(arguments["fingerprint"], clip))
            for clip in clips
            if clip.needs_conversion
        }
        items = self._read_items(rows, conversion_uris, arguments["published_tars"])

        match arguments["step"]:
            case "convert":
                self._convert(rows[0], conversion_uris[clips[0].id])
            case "check":
                next(items)
            case "pack":
                shards.write_shard(self._published_shards, arguments["name"], items, names=PUBLISHED_NAMES)
                files.for_each(files.remove, list(conversion_uris.values()))
        return {}

    def _read_items(
        self, rows: list[IndexRow], conversion_uris: Mapping[str, str], published_tars: Mapping[str, str]
    ) -> Iterator[ShardItem]:
        """Yields the ID, the tar members and the index row of each clip, ready to be packed into a shard.

        A clip in `published_tars` is copied from its published shard. All others come from the dataset, with their
        re-encoded labels if they are in `conversion_uris`.
        """
        for row in rows:
            heartbeat.report_progress()
            clip_id = row["clip_id"]
            if clip_id in published_tars:
                yield self._read_published_copy(row, published_tars[clip_id])
            elif clip_id in conversion_uris:
                yield content.assemble(self._dataset_shards, row, self._load_conversion(row, conversion_uris[clip_id]))
            else:
                yield content.assemble(self._dataset_shards, row, None)

    def _convert(self, row: IndexRow, uri: str) -> Conversion:
        conversion = content.convert(self._dataset_shards, row, self._codec)
        shards.write_artifact(uri, row["clip_id"], conversion.members, conversion.columns)
        return conversion

    def _load_conversion(self, row: IndexRow, uri: str) -> Conversion:
        """Reads the conversion of a clip, or repeats it if its file is missing or damaged."""
        with suppress(InputError):
            _, members, columns = shards.read_artifact(uri)
            return Conversion(members, columns)
        return self._convert(row, uri)

    def _read_published_copy(self, row: IndexRow, tar: str) -> ShardItem:
        """Recovers a clip that is unusable in the source dataset from the tar in which it was published earlier.

        Its caption, licence and split are updated from its current index row, `row`. So are the exclusions of `curate`,
        if the copy is complete and has the same labels, unless they would cost this last copy some of its frames.
        Raises InputError if the dataset card would misstate the copy's kinds of labels or their licences.
        """
        index = shards.read_stored_index(tar)
        position = index["clip_id"].to_pylist().index(row["clip_id"])
        (published_row,) = privacy.anonymize(index.slice(position, 1).to_pylist())

        # The filter appends its exclusions to the key of the labels.
        labels_key = str(row["work_key"]).partition(":")[0]
        published_key, _, published_exclusions = str(published_row["work_key"]).partition(":")
        has_same_licences = published_row["annotator_licences"] == row["annotator_licences"]
        if published_key != labels_key and not (has_same_licences and labels_of(published_row) == labels_of(row)):
            raise InputError(f"{tar}: has the clip {row['clip_id']} with other kinds of labels or other licences")

        keeps_all_frames = row["num_frames"] == published_row["num_frames"]
        if published_key == labels_key and not published_exclusions and keeps_all_frames:
            published_row = with_columns(row, {name: published_row[name] for name in ("shard", "parts")})
        else:
            published_row |= {name: row[name] for name in (*content.CORRECTABLE, "annotator_licences", "split")}
        conversion = None
        if content.needs_conversion(published_row, self._codec):
            conversion = content.convert(self._published_shards, published_row, self._codec)
        return content.assemble(self._published_shards, published_row, conversion)
