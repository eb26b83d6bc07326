"""The safetensors files of a checkpoint, on a disk or in a bucket.

Of a bucket's file, a rank reads only its own rows. It reads short ranges in blocks, which saves a request for each
bias and step counter.
"""

import json
from contextlib import nullcontext
from functools import lru_cache
from pathlib import Path
from typing import Any

from safetensors import SafetensorError, safe_open
from safetensors.torch import load, save_file
from torch import Tensor

from ....shared import files
from ....shared.files.paths import AnyPath, BucketPath

_LENGTH_BYTES = 8
"""A file begins with the length of its JSON header, in this many bytes."""
_BLOCK_BYTES = 2**18
"""Downloading this much takes less time than waiting for the answer to a request."""


def write(path: Path, tensors: dict[str, Tensor], metadata: dict[str, str]) -> None:
    """Saves tensors as a safetensors file. Raises StorageError if the file cannot be written."""
    with files.explain_errors(path, "write"):
        path.parent.mkdir(parents=True, exist_ok=True)
        try:
            save_file(tensors, path, metadata=metadata)
        except SafetensorError as error:
            raise files.StorageError(f"{path}: cannot write it: {error}") from None
        files.make_weights_readable(path.parent)


def open_file(path: AnyPath) -> Any:
    """Opens a safetensors file on a disk or in a bucket, as a context manager like `safetensors.safe_open`."""
    return nullcontext(_BucketFile(path)) if isinstance(path, BucketPath) else safe_open(path, "pt")


class _BucketFile:
    """Reads a safetensors file in a bucket with range requests, through the interface of `safetensors.safe_open`."""

    def __init__(self, path: BucketPath) -> None:
        length = int.from_bytes(files.read_range(path, 0, _LENGTH_BYTES), "little")
        self._path = path
        self._header = json.loads(files.read_range(path, _LENGTH_BYTES, length))
        self._metadata = self._header.pop("__metadata__")
        self._data_offset = _LENGTH_BYTES + length
        self._data_bytes = max((entry["data_offsets"][1] for entry in self._header.values()), default=0)
        self._read_block = lru_cache(maxsize=8)(self._download_block)

    def metadata(self) -> dict[str, str]:
        return self._metadata

    def keys(self) -> list[str]:
        return list(self._header)

    def get_slice(self, name: str) -> "_BucketTensor":
        return _BucketTensor(self, self._header[name])

    def get_tensor(self, name: str) -> Tensor:
        return self.get_slice(name)[:]

    def read(self, offset: int, length: int) -> bytes:
        """Reads a range of the data that follows the header."""
        if length > _BLOCK_BYTES:
            return files.read_range(self._path, self._data_offset + offset, length)
        skipped = offset % _BLOCK_BYTES
        blocks = map(self._read_block, range(offset - skipped, offset + length, _BLOCK_BYTES))
        return b"".join(blocks)[skipped : skipped + length]

    def _download_block(self, offset: int) -> bytes:
        return files.read_range(self._path, self._data_offset + offset, min(_BLOCK_BYTES, self._data_bytes - offset))


class _BucketTensor:
    """A lazy tensor of a safetensors file in a bucket. Slicing it downloads the requested rows."""

    def __init__(self, file: _BucketFile, entry: dict[str, Any]) -> None:
        self._file = file
        self._entry = entry

    def get_shape(self) -> list[int]:
        return self._entry["shape"]

    def __getitem__(self, rows: slice) -> Tensor:
        """Downloads a range of the tensor's rows, and decodes them by wrapping them in a small safetensors file."""
        num_rows, *row_shape = self.get_shape()
        start, stop, _ = rows.indices(num_rows)
        begin, end = self._entry["data_offsets"]
        row_bytes = (end - begin) // num_rows
        data = self._file.read(begin + start * row_bytes, (stop - start) * row_bytes)

        entry = self._entry | {"shape": [stop - start, *row_shape], "data_offsets": [0, len(data)]}
        header = json.dumps({"rows": entry}).encode()
        return load(len(header).to_bytes(_LENGTH_BYTES, "little") + header + data)["rows"]
