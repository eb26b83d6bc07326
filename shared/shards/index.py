"""The schema of the index beside every shard, which has one row for each clip.

Each score has its own column `score.NAME`, float32 and null where a clip has none, so that scores can be added and
thresholds tried without reading a shard.
"""

import numpy as np
import pyarrow as pa
from jaxtyping import Int32

from ..errors import InputError

FORMAT = 1
"""Version of shards and tables. Readers refuse a newer one."""

SCORE = "score."
VERSION = "shard_version"
"""The column with the version of a row's shard. selection.parquet stores it, and `iter_index` adds it on request."""

PARTS = pa.list_(
    pa.struct(
        [
            ("name", pa.string()),  # the member's suffix: "depth.wrz"
            ("offset", pa.int64()),  # of its first byte in the tar
            ("size", pa.int64()),
        ]
    )
)

_FLOATS = pa.list_(pa.float32())
_INSTANCE = [
    ("id", pa.int32()),
    ("first", pa.int32()),
    ("last", pa.int32()),
    ("share", pa.float32()),
    ("box", _FLOATS),
    ("size", pa.float32()),
    ("path", pa.list_(_FLOATS)),
    ("path_length", pa.float32()),
    ("rotation_deg", pa.float32()),
    ("rigid", pa.float32()),
]
"""The fields of an entry of the column `instances`; see `shared.labels.instances.Instance`."""
_OBJECT_MOTION = [
    ("instance", pa.int32()),
    ("class", pa.string()),
    ("direction", pa.string()),
    ("has_ground", pa.bool_()),  # whether the ground gave the vertical; null in indexes of earlier releases
]

WORDS = pa.schema(
    [
        ("camera_motion", pa.list_(pa.string())),  # ["truck_left", "pan_right", "slow", "steady"]; null if not known
        (
            "object_motion",  # of each dynamic instance, the largest first; null if the clip has no instances
            pa.list_(pa.struct(_OBJECT_MOTION)),
        ),
    ]
)
"""Motion in words; see `shared.labels.motion_words`."""

TIMES = pa.schema(
    [
        ("seconds", pa.list_(pa.float64())),  # the time of each frame since the first; null if the clip has one rate
        ("jumps", pa.list_(pa.int32())),  # the frames before which time jumps; null in indexes of earlier releases
    ]
)

INDEX = pa.schema(
    [
        ("clip_id", pa.string()),
        ("status", pa.string()),  # annotated, screened or failed: only annotated clips have parts
        ("reason", pa.string()),  # why it was screened out or failed; empty otherwise
        ("source", pa.string()),  # uri of the video or scene, where it was seen last
        ("source_sha256", pa.string()),  # of a video or capture; null for datasets, and in indexes of earlier releases
        ("unused", pa.string()),  # how much of the source is unreadable, and why; empty if all could be read
        ("dataset", pa.string()),  # "video", the name that a list gives, or the dataset's kind
        ("recording", pa.string()),  # equal for a dataset's scenes of one recording; see `shared.shards.recordings`
        ("first_frame", pa.int64()),  # in the source
        ("last_frame", pa.int64()),
        ("num_frames", pa.int32()),
        ("height", pa.int32()),
        ("width", pa.int32()),
        ("fps", pa.float32()),
        ("caption", pa.string()),
        ("caption_source", pa.string()),  # the model and its licence; empty or null if the caption came with the video
        ("licence", pa.string()),  # of the pixels
        ("annotators", pa.map_(pa.string(), pa.string())),  # label -> name of the annotator or dataset
        ("annotator_licences", pa.list_(pa.string())),
        ("degenerate", pa.string()),  # the cameras' flags; null if none
        ("metric", pa.bool_()),
        ("instances", pa.list_(pa.struct(_INSTANCE))),  # the dynamic ones, the largest first; null if the clip has none
        *zip(WORDS.names, WORDS.types),
        *zip(TIMES.names, TIMES.types),
        ("embedding", pa.list_(pa.float32())),  # a unit vector; null unless the recipe asks for it
        ("phash", pa.int64()),  # perceptual hash of a frame near the middle; null where there is none
        ("sketch", pa.string()),  # see `shared.shards.sketch`; null in indexes of earlier releases
        ("source_pixels", pa.int64()),  # of a frame of the source, without bars; null where `sketch` is
        ("work_key", pa.string()),  # hash of clip, recipe and models: another value means other labels
        ("split", pa.string()),  # given by a folder, a list or a publication; `curate` keeps it
        ("format", pa.int32()),
        ("shard", pa.string()),  # file name of the tar beside this index
        ("parts", PARTS),
    ]
)
"""Every index has these columns, then its `score.*` columns."""

SPLIT_NAMES = {
    **dict.fromkeys(("train", "training"), "train"),
    **dict.fromkeys(("val", "valid", "validation", "dev", "eval"), "validation"),
    **dict.fromkeys(("test", "testing"), "test"),
}
"""The `split` that a video gets from each of these names, in a folder's name or in its metadata."""

_OUTSIDE = r"^/|^$|://|(^|/)\.\.(/|$)|\x00"
"""Matches names that lead out of the folder that they are joined to."""


def check_paths(table: pa.Table, uri: str, tar_bytes: int | None = None) -> pa.Table:
    """Validates a table of clips from a possibly untrusted source, and returns it unchanged.

    Raises InputError if a clip ID or a shard name leads out of the dataset folder, as `../x` does, or if a byte range
    lies outside a tar of `tar_bytes` bytes.
    """
    import pyarrow.compute as pc  # not at the top: every command and worker would spend 60 ms on it

    for column in ("clip_id", "shard"):
        if column in table.column_names:
            outside = table[column].filter(pc.match_substring_regex(table[column], _OUTSIDE))  # pyright: ignore[reportAttributeAccessIssue]
            if len(outside):
                raise InputError(
                    f"{uri}: {column} {outside[0].as_py()!r} leads out of the folder, "
                    "so this table is damaged or forged."
                )

    if "parts" in table.column_names and tar_bytes is not None:
        parts = table["parts"].combine_chunks().flatten()
        offset, size = (parts.field(name).to_numpy(zero_copy_only=False) for name in ("offset", "size"))
        is_outside = (offset < 0) | (size < 0) | (size > tar_bytes) | (offset > tar_bytes - size)
        if is_outside.any():
            first = is_outside.argmax()
            byte_range = f"{size[first]} bytes at the offset {offset[first]}"
            raise InputError(
                f"{uri}: this shard index lists {byte_range}, but its tar has only {tar_bytes} bytes: "
                "it is damaged or forged."
            )
    return table


def distinct_texts(texts: pa.ChunkedArray | pa.Array) -> tuple[list[str], Int32[np.ndarray, " N"]]:
    """Returns the distinct strings of a column, and each row's index into them. Null counts as the empty string."""
    joined = texts.combine_chunks() if isinstance(texts, pa.ChunkedArray) else texts
    encoded = joined.fill_null("").dictionary_encode()
    return encoded.dictionary.to_pylist(), encoded.indices.to_numpy()
