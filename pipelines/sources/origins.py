"""Names the file that gave a video a value such as its caption, in a way that survives moving or renaming the video.

The origin of a table's value is the table's name. That of a sidecar file is a pattern such as `captions/*.txt`.
"""

from dataclasses import replace

from .entry import Entry

METADATA_TABLES = tuple(f"metadata{suffix}" for suffix in (".csv", ".tsv", ".jsonl", ".parquet", ".json"))
TABLES = ("videos.txt", *METADATA_TABLES)
SIDECAR_SUFFIXES = (".txt", ".caption", ".json", ".info.json")
CAPTION_FOLDERS = ("metas", "captions", "caption", "prompts", "texts")
SIDECARS = (
    *(f"*{suffix}" for suffix in SIDECAR_SUFFIXES),
    *(f"{folder}/*{suffix}" for folder in CAPTION_FOLDERS for suffix in SIDECAR_SUFFIXES),
)
RANGE = "tag"
"""The name of the value that stands for an entry's time range."""
FOLDER = "folder"
"""The origin of a split that only the name of a folder states."""
REMEMBERED = "remembered"
"""The origin of a split that an earlier `--split` gave to the video's source. It holds out a video that is
moved there, but changes no other stored split."""
COPY = "copy"
"""The origin of a held-out split that a video has because an identical file was put into that split."""

_PRECEDENCE = (COPY, *TABLES, *SIDECARS, FOLDER, REMEMBERED)


def of_sidecar(uri: str, caption_folder: str = "") -> str:
    """Returns the origin of a sidecar file's values. Without a `caption_folder`, the file lies beside its video."""
    suffix = max(filter(uri.lower().endswith, SIDECAR_SUFFIXES), key=len)
    return f"{caption_folder}/*{suffix}" if caption_folder else f"*{suffix}"


def overrides(entry: Entry, other: Entry, name: str) -> bool:
    """Tells whether the file that gave `entry` its value `name` is known to take precedence over that of `other`."""
    origin = entry.origins.get(name)
    other_origin = other.origins.get(name)
    if origin is None:
        return False
    if name == "caption" and not entry.tag and {origin, other_origin} == {"metadata.json", "*.txt"}:
        return origin == "*.txt"
    return other_origin is None or _PRECEDENCE.index(origin) < _PRECEDENCE.index(other_origin)


def copy_value(source: Entry, target: Entry, name: str) -> Entry:
    """Returns `target` with the value `name` of `source`, and with the origin of that value."""
    origins = {other: origin for other, origin in target.origins.items() if other != name}
    if name in source.origins:
        origins[name] = source.origins[name]
    return replace(target, **{name: getattr(source, name)}, origins=origins)
