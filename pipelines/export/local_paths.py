"""Keeps the names of the user's folders out of published metadata."""

import re
from collections.abc import Mapping
from typing import Any

from ...shared import config, files

_VERBATIM = ("clip_id", "caption", "licence", "embedding", "shard", "parts")
"""The fields of a clip that are published unchanged, even if they look like paths."""
_FOLDERS = re.compile(r"""(?:file://|(?<![^\s(='":]))/(?=[^\s/])(?:[^(),]*/)?""")
"""Matches the folders of an absolute path within a text, such as the name of a model that was loaded from a disk."""


def without_paths(facts: Mapping[str, Any]) -> dict[str, Any]:
    """Removes local folder names, which often hold the user's name, from a clip's metadata before it is published.

    A hash replaces the source video's folder, so that videos of the same name stay apart. The caption and the other
    fields in `_VERBATIM` are not changed.
    """
    source = public_source = facts["source"]
    if _FOLDERS.search(source) and not files.is_remote(source):
        folder, _, name = source.rstrip("/").rpartition("/")
        public_source = f"{config.digest(folder, 4)}/{name}"

    def strip_folders(value: Any) -> Any:
        """Recursively strips the folders from absolute paths in strings, dictionaries, lists and tuples."""
        if isinstance(value, float):  # first, because nearly all values are scores or coordinates
            return value
        if isinstance(value, str):
            return public_source if value == source else _FOLDERS.sub("", value)
        if isinstance(value, dict):
            return {name: strip_folders(item) for name, item in value.items()}
        if isinstance(value, (list, tuple)):
            return type(value)(map(strip_folders, value))
        return value

    return dict(facts) | {name: strip_folders(value) for name, value in facts.items() if name not in _VERBATIM}
