"""Names the files of the latent cache and of `reading.cache`, so that a listing shows which clip each one holds."""

import hashlib
import re
from collections.abc import Collection, Iterable
from itertools import islice

from ...shared import files
from ...shared.errors import InputError
from ...shared.files.paths import AnyPath
from ...shared.shards.tars import iter_tar

SUFFIX = ".clip"
NAME_LENGTH = 49
_FILE_NAME = re.compile(r"(?:(?P<clip>[0-9a-f]{16})-)?[0-9a-f]{32}\.clip")
"""Earlier releases did not begin the name with the clip."""


def name(clip_id: str, key: bytes) -> str:
    """Returns the name of an entry, without `SUFFIX`. `key` is a hash of 16 bytes of all that decides its content."""
    return f"{_hash_clip_id(clip_id)}-{key.hex()}"


def delete(paths: Iterable[AnyPath], clip_ids: Collection[str]) -> int:
    """Deletes those of a cache's files that hold one of these clips, and returns their number."""
    hashes = set(map(_hash_clip_id, clip_ids))
    uris = []
    unnamed_uris = []
    for path in paths:
        match = _FILE_NAME.fullmatch(path.name)
        if match and match["clip"] is None:
            unnamed_uris.append(str(path))
        elif match and match["clip"] in hashes:
            uris.append(str(path))

    stored_ids = files.for_each(_read_clip_id, unnamed_uris)
    uris += [uri for uri, clip_id in zip(unnamed_uris, stored_ids) if clip_id in clip_ids]
    files.for_each(files.remove, uris)
    return len(uris)


def _hash_clip_id(clip_id: str) -> str:
    return hashlib.blake2b(clip_id.encode(), digest_size=8).hexdigest()


def _read_clip_id(uri: str) -> str | None:
    """Reads the clip's ID from the name of an entry's second member. Returns None if the entry is gone or damaged."""
    try:
        with files.open_input(uri) as file:
            member = next(islice(iter_tar(uri, file), 1, None), None)
    except InputError:
        return None
    return member.name.partition(".")[0] if member else None
