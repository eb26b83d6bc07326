"""Reads whole arrays or single frames of an npz file, on a disk or in a bucket.

Unlike `numpy.load`, this module checks an array's header before it allocates memory, and needs the memory of only one
frame. It never unpickles.
"""

import contextlib
import io
import math
import struct
import tokenize
import zipfile
import zlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np

from .. import limits
from ..errors import InputError
from ..process import heartbeat
from . import zips

_MAX_HEADER_BYTES = 4096
_MAX_TEXT_BYTES = 16 << 20
_BLOCK_BYTES = 1 << 20
_LOCAL_HEADER = struct.Struct("<26xHH")
"""A zip member's local header. It ends with the lengths of the name and the extra field, which precede the data."""


@dataclass(frozen=True, kw_only=True)
class ArrayHeader:
    """The shape, dtype and memory layout of one array of an npz file, as its npy header states them."""

    shape: tuple[int, ...]
    dtype: np.dtype
    is_fortran_order: bool
    offset: int
    """The position of the first value within the array's zip member."""

    @property
    def num_bytes(self) -> int:
        return math.prod(self.shape) * self.dtype.itemsize


class NpzFile:
    """An open npz file. Its methods raise InputError if an array is missing, damaged, pickled or absurdly large."""

    def __init__(self, uri: str, archive: zipfile.ZipFile) -> None:
        self.uri = uri
        self._archive = archive
        self._members = {member.filename.removesuffix(".npy"): member for member in archive.infolist()}
        self.names = frozenset(self._members)

    def read_header(self, name: str, *, allows_text: bool = False) -> ArrayHeader:
        """Reads the shape and dtype of an array in the npz file, and checks them against the number of stored bytes.

        The array must hold booleans or real numbers. `allows_text` also accepts strings.
        """
        header = self._read_unchecked_header(name)
        if header.dtype.kind not in ("biufU" if allows_text else "biuf"):
            content = (
                "pickled objects, which are never loaded" if header.dtype.hasobject else f"values of {header.dtype}"
            )
            raise InputError(f"{self.uri}: is not an npz of plain numbers, because `{name}` holds {content}")
        stored_bytes = self._members[name].file_size - header.offset
        has_plausible_axes = all(0 <= length <= limits.MAX_AXIS_LENGTH for length in header.shape)
        if header.num_bytes != stored_bytes or not has_plausible_axes:
            raise InputError(
                f"{self.uri}: is damaged, because `{name}` announces the shape {header.shape}, but holds "
                f"{stored_bytes:,} bytes. Copy or write the file again."
            )
        return header

    def read_shape(self, name: str) -> tuple[int, ...] | None:
        """Reads the shape of an array. Returns None for an array of objects, which is never unpickled."""
        header = self._read_unchecked_header(name)
        return None if header.dtype.hasobject else header.shape

    def read(self, name: str, *, allows_text: bool = False, max_bytes: int = limits.MAX_MEMBER_BYTES) -> np.ndarray:
        """Reads a whole array of the npz file as read-only. Raises InputError if it is larger than `max_bytes`."""
        header = self.read_header(name, allows_text=allows_text)
        self._check_size(name, header, header.num_bytes, max_bytes)
        with self._open(name) as member:
            _skip(member, header.offset)
            values = np.frombuffer(member.read(header.num_bytes), header.dtype)
            return values.reshape(header.shape, order="F" if header.is_fortran_order else "C")

    def read_scalar(self, name: str) -> Any:
        """Returns the one number or text in an array, or None if the file lacks the array."""
        if name not in self.names:
            return None
        shape = self.read_header(name, allows_text=True).shape
        if math.prod(shape) != 1:
            raise InputError(f"{self.uri}: `{name}` has the shape {shape}, expected one value")
        array = self.read(name, allows_text=True, max_bytes=_MAX_TEXT_BYTES)
        if array.dtype.kind != "U":
            return array.item()

        # NumPy does not check that the characters are Unicode.
        encoding = "utf-32-be" if array.dtype.str.startswith(">") else "utf-32-le"
        return array.tobytes().decode(encoding, errors="replace").rstrip("\0")

    def read_frames(
        self, name: str, indices: Iterable[int], *, max_bytes: int = limits.MAX_MEMBER_BYTES
    ) -> Iterator[np.ndarray]:
        """Yields single frames of an array in the npz file, by their indices along its first axis. Do not modify them.

        An uncompressed array is read by byte ranges. A compressed one is decompressed up to the last index, so the
        indices should ascend. Only an array in Fortran order is loaded whole. `max_bytes` limits each read.
        """
        header = self.read_header(name)
        indices = list(indices)
        if indices and max(indices) >= header.shape[0]:
            raise InputError(f"{self.uri}: `{name}` ends before frame {max(indices)}")
        if header.is_fortran_order:  # the values of a frame are spread over the whole array
            yield from np.ascontiguousarray(self.read(name, max_bytes=max_bytes)[indices])
            return

        frame_bytes = math.prod(header.shape[1:]) * header.dtype.itemsize
        self._check_size(name, header, frame_bytes, max_bytes)
        offsets = [header.offset + index * frame_bytes for index in indices]

        # Reading all frames in order also verifies the checksum, which byte ranges cannot.
        uses_ranges = self._members[name].compress_type == zipfile.ZIP_STORED and len(indices) < header.shape[0]
        read_parts = self._read_ranges if uses_ranges else self._read_in_order
        with zips.refusing_damage(self.uri):
            for data in read_parts(name, offsets, frame_bytes):
                heartbeat.report_progress()
                yield np.frombuffer(data, header.dtype).reshape(header.shape[1:])

    def verify(self, name: str) -> None:
        """Reads an array to its end without keeping it, and raises InputError if its checksum is wrong."""
        header = self.read_header(name)
        with self._open(name) as member:
            _skip(member, header.offset + header.num_bytes)

    def checksum(self, name: str) -> int:
        """Returns the CRC-32 that the file states for an array."""
        return self._members[name].CRC

    def has_only_zeros(self, name: str) -> bool:
        """Tells from its first bytes and its checksum whether all bytes of an array are 0, without reading the rest."""
        header = self.read_header(name)
        with self._open(name) as member:
            header_crc = zlib.crc32(member.read(header.offset))
            if any(member.read(_MAX_HEADER_BYTES)):
                return False
        return self.checksum(name) == zips.crc32_after_zeros(header_crc, header.num_bytes)

    def _read_unchecked_header(self, name: str) -> ArrayHeader:
        if name not in self.names:
            raise InputError(f"{self.uri}: lacks the array `{name}`")
        with self._open(name) as member:
            return _parse_header(member.read(_MAX_HEADER_BYTES))

    def _read_ranges(self, name: str, offsets: list[int], length: int) -> Iterator[bytes]:
        """Yields `length` bytes at each offset of an uncompressed array, by seeking directly in the zip file."""
        stream = self._archive.fp
        assert stream is not None
        stream.seek(self._members[name].header_offset)
        name_length, extra_length = _LOCAL_HEADER.unpack(stream.read(_LOCAL_HEADER.size))
        start = stream.tell() + name_length + extra_length
        for offset in offsets:
            stream.seek(start + offset)
            yield stream.read(length)

    def _read_in_order(self, name: str, offsets: list[int], length: int) -> Iterator[bytes]:
        """Yields `length` bytes at each offset of an array, by reading through its zip member from the start."""
        with contextlib.ExitStack() as stack:
            member = stack.enter_context(self._open(name))
            position = 0
            for offset in offsets:
                if offset < position:
                    stack.close()
                    member = stack.enter_context(self._open(name))
                    position = 0
                _skip(member, offset - position)
                yield member.read(length)
                position = offset + length

    def _open(self, name: str) -> contextlib.AbstractContextManager[io.BufferedIOBase]:
        return zips.open_member(self.uri, self._archive, self._members[name].filename)

    def _check_size(self, name: str, header: ArrayHeader, num_bytes: int, max_bytes: int) -> None:
        if num_bytes > max_bytes:
            raise InputError(
                f"{self.uri}: `{name}` announces the shape {header.shape}, which needs {num_bytes >> 20:,} MiB at "
                f"once, expected {max_bytes >> 20:,} MiB at most"
            )


@contextlib.contextmanager
def open_npz(uri: str) -> Iterator[NpzFile]:
    """Opens an npz file, and reads only the list of its arrays."""
    with zips.open_zip(uri) as archive:
        yield NpzFile(uri, archive)


def _parse_header(start_of_member: bytes) -> ArrayHeader:
    """Parses the header of an npy file. Raises ValueError if there is none."""
    stream = io.BytesIO(start_of_member)
    major_version, _ = np.lib.format.read_magic(stream)
    parse = np.lib.format.read_array_header_1_0 if major_version == 1 else np.lib.format.read_array_header_2_0
    try:
        shape, is_fortran_order, dtype = parse(stream)
    except SyntaxError, TypeError, tokenize.TokenError:
        raise ValueError("the header of an array cannot be parsed") from None
    return ArrayHeader(shape=shape, dtype=dtype, is_fortran_order=is_fortran_order, offset=stream.tell())


def _skip(member: io.BufferedIOBase, num_bytes: int) -> None:
    """Skips bytes of a file inside a zip by reading them, and reports progress to the worker's watchdog.

    Unlike `seek`, reading lets `zipfile` verify the checksum.
    """
    while num_bytes > 0:
        block = member.read(min(num_bytes, _BLOCK_BYTES))
        if not block:
            raise EOFError
        num_bytes -= len(block)
        heartbeat.report_progress()
