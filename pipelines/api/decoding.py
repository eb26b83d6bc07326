"""`worldreel.decode`: a decoder for the `webdataset` library."""

import json
from typing import Any

from ...shared.errors import InputError
from ...shared.shards import members


def decode(key: str, data: bytes) -> Any:
    """Decodes one member of a shard. Use it as `webdataset.WebDataset(urls).decode(worldreel.decode)`.

    `key` is the member's name without the clip ID, such as `"depth.wrz"`, and `data` is its content. The frames and
    each label become a NumPy array. `cameras.npz` becomes a dict with the arrays `world_from_cam` and `intrinsics`. The
    metadata becomes a dict, to which the clip's `scale_source` is added. For any other member, the result is None, so
    `webdataset` tries its next decoder.

    Shards also contain the clips that `worldreel curate` dropped. Use `stream_clips` to get only the kept clips. With
    Ray Data, use `ray_dataset`, because `read_webdataset` would hold all decoded clips of a shard at once.

    Raises InputError if the member cannot be decoded.
    """
    name = key.removeprefix(".")
    try:
        if name in ("json", members.PUBLISHED_NAMES["json"]):
            return _decode_metadata(data)
        return members.decode_member(name, data)
    except ValueError as error:
        raise InputError(f"Cannot decode the member {name}: {error}. Download or copy its shard again.") from None


def _decode_metadata(data: bytes) -> dict[str, Any] | None:
    content = json.loads(data)
    if not isinstance(content, dict) or "seal" not in content:
        return None  # the JSON file of another dataset
    return members.parse_metadata(data)
