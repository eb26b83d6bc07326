"""Reads the `.wrz` arrays of a worldreel shard. It needs only numpy and pyarrow: copy this file along with shards."""

import json

import numpy as np
import pyarrow as pa


def read_member(data: bytes) -> np.ndarray:
    """Depth (0 where not valid), flow in pixels, scene flow, points, tracks, masks or instances; frames first, channels last."""
    line, body = data.split(b"\n", 1)
    header = json.loads(line)
    kind = header["kind"]
    shape = header["shape"]
    count = int(np.prod(header["shape"]))
    size = {"bits": 1 / 8, "int32": 4, "track": 4}.get(kind, 2)
    raw = pa.Codec("zstd").decompress(body, int(np.ceil(count * size)), asbytes=True)
    if kind == "bits":
        return np.unpackbits(np.frombuffer(raw, np.uint8), count=count).reshape(shape).astype(bool)
    planes = np.frombuffer(raw, np.uint8).reshape(int(size), *shape)
    codes: np.ndarray = sum(plane.astype(f"u{int(size)}") << (8 * place) for place, plane in enumerate(planes))  # type: ignore
    if header["delta"] or kind == "track":
        codes = (codes >> 1) ^ -(codes & 1)  # 0, 1, 2, 3 ... mean 0, -1, 1, -2 ...
    if header["delta"]:
        codes = codes.cumsum(-1, dtype=codes.dtype).cumsum(-2, dtype=codes.dtype)
    if kind == "int32":
        return codes.astype(np.int32)
    if kind == "track":
        return (codes.astype(np.int32).cumsum(0, dtype=np.int32) * header["step"]).astype(np.float32)
    if kind == "log":
        return np.where(codes > 0, np.exp(header["offset"] + header["step"] * (codes - 1.0)), 0).astype(np.float32)
    if kind == "half":
        if header["delta"]:
            codes = np.where(codes >> 15, codes & 0x7FFF, ~codes)
        values = codes.astype(np.uint16).view(np.float16).astype(np.float32) * np.float32(header["step"])
    else:
        values = (codes * header["step"] + header["offset"]).astype(np.float32)
    return np.moveaxis(values, 1, -1) if values.ndim == 4 else values
