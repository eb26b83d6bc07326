"""Reads TFRecord files and the `tf.train.Example`s in them without TensorFlow.

A record is its length (8 bytes), a checksum of the length, the data, and a checksum of the data, all little-endian. A checksum is a
CRC-32C, rotated right by 15 bits, plus a constant (TensorFlow, lib/io/record_writer.h). An Example is a protobuf message that maps
names to lists of bytes, of float32 or of int64 (TensorFlow, core/example/feature.proto).
"""

import functools
import struct
from collections.abc import Iterator

import numpy as np
from jaxtyping import Float32, Int64, UInt16, UInt32

from shared import files
from shared.errors import InputError

_HEAD = struct.Struct("<QI")
_MASK = 0xA282EAD8
_POLYNOMIAL = 0x82F63B78
_LANES, _LANE_BYTES = 4096, 64
"""The checksum of a block is vectorized over this many lanes of this many bytes."""
_BLOCK_BYTES = _LANES * _LANE_BYTES
_KINDS = {1: "bytes", 2: "float32", 3: "int64"}
_DECODED_BYTES = 1 << 20
"""Integers are decoded in chunks of this size, because decoding takes many times the memory."""


def count(uri: str) -> int:
    """Counts the records of a file from their headers. In a damaged file, the first damaged record is the last one counted."""
    records = 0
    try:
        for _ in _locate_records(uri):
            records += 1
    except InputError:
        records += 1
    return records


def record(uri: str, number: int) -> memoryview:
    """Returns the data of one record. Raises InputError if the record is missing, is truncated, or fails its checksum."""
    for i, (offset, length) in enumerate(_locate_records(uri)):
        if i < number:
            continue
        data = memoryview(files.read_up_to(uri, offset, length + 4))
        if len(data) < length + 4:
            raise InputError(f"{uri}: record {number} is truncated, found {len(data)} of its {length + 4} bytes")
        if _masked_crc32c(data[:length]) != int.from_bytes(data[length:], "little"):
            raise InputError(f"{uri}: record {number} fails its checksum, the file is damaged")
        return data[:length]
    raise InputError(f"{uri}: has no record {number}")


def _locate_records(uri: str) -> Iterator[tuple[int, int]]:
    """Offset and length of the data of every record."""
    at = number = 0
    while head := files.read_up_to(uri, at, _HEAD.size):
        if len(head) < _HEAD.size:
            raise InputError(f"{uri}: record {number} is truncated, its header has {len(head)} of {_HEAD.size} bytes")
        length, checksum = _HEAD.unpack(head)
        if _masked_crc32c(memoryview(head)[:8]) != checksum:
            raise InputError(
                f"{uri}: the length of record {number} fails its checksum, expected an intact TFRecord file"
            )
        yield at + _HEAD.size, length
        at += _HEAD.size + length + 4
        number += 1


def _masked_crc32c(data: memoryview) -> int:
    crc = crc32c(data)
    return ((crc >> 15 | crc << 17) + _MASK) & 0xFFFFFFFF


def crc32c(data: bytes | memoryview) -> int:
    """Computes the CRC of RFC 3720, at about 0.5 GB/s for long inputs."""
    blocks = len(data) // _BLOCK_BYTES
    state = 0xFFFFFFFF
    if blocks:
        words = np.frombuffer(data, "<u2", blocks * _BLOCK_BYTES // 2).reshape(blocks, _LANES, -1)
        state = _update(state, words)
    table = _table(8).tolist()
    for byte in data[blocks * _BLOCK_BYTES :]:
        state = table[(state ^ byte) & 0xFF] ^ state >> 8
    return state ^ 0xFFFFFFFF


def _update(state: int, words: UInt16[np.ndarray, "B L W"]) -> int:
    """The state of the CRC after all blocks.

    States are linear in their bits: the state after A and then B is the state after A and len(B) zeros, XOR the state after B
    from 0. So every lane has its own state, which is advanced from block to block as if the other lanes were zeros. In the end the
    states are combined.
    """
    table = _table(16)
    other_lanes = _over_zeros(_BLOCK_BYTES - _LANE_BYTES)
    lanes = np.zeros(_LANES, np.uint32)
    for number, block in enumerate(words):
        if number:
            lanes = _advance(other_lanes, lanes)
        else:
            lanes[0] = state
        for word in np.ascontiguousarray(block.T):
            lanes = table[(lanes ^ word) & 0xFFFF] ^ lanes >> 16
    length = _LANE_BYTES
    while len(lanes) > 1:
        lanes = _advance(_over_zeros(length), lanes[::2]) ^ lanes[1::2]
        length *= 2
    return int(lanes[0])


@functools.cache
def _table(bits: int) -> UInt32[np.ndarray, " N"]:
    """The state after `bits` bits, for each of their values."""
    state = np.arange(1 << bits, dtype=np.uint32)
    for _ in range(bits):
        state = np.where(state & 1, state >> 1 ^ _POLYNOMIAL, state >> 1).astype(np.uint32)
    return state


@functools.cache
def _over_zeros(num_bytes: int) -> UInt32[np.ndarray, "4 256"]:
    """For each byte of a state, the state that it becomes after so many zeros."""
    if num_bytes == 1:
        values = np.arange(256, dtype=np.uint32)
        states = np.stack([values << 8 * byte for byte in range(4)])
        return _table(8)[states & 0xFF] ^ states >> 8
    half = _over_zeros(num_bytes // 2)
    twice = _advance(half, half)
    return _advance(_over_zeros(1), twice) if num_bytes % 2 else twice


def _advance(over: UInt32[np.ndarray, "4 256"], states: UInt32[np.ndarray, "*shape"]) -> UInt32[np.ndarray, "*shape"]:
    """The states after the zeros that `over` is the table of."""
    first, second, third, fourth = (over[byte][states >> 8 * byte & 0xFF] for byte in range(4))
    return first ^ second ^ third ^ fourth


class Example:
    """Features by name. Errors are InputErrors that begin with `source`."""

    def __init__(self, data: memoryview, source: str) -> None:
        self._source = source
        self._features: dict[str, tuple[int, memoryview]] = {}
        try:
            for features in _messages(data):
                for entry in _messages(features):
                    # Field 1 is the name; field 2 is a message whose only field is the list, numbered by type.
                    parts = dict(_fields(entry))
                    for kind, values in _fields(parts[2]):
                        self._features[bytes(parts[1]).decode()] = kind, values
        except (ValueError, KeyError):
            raise InputError(f"{source}: is not a tf.train.Example") from None

    def __contains__(self, name: object) -> bool:
        """Whether the feature exists and is not empty."""
        return name in self._features and len(self._features[str(name)][1]) > 0

    def byte_strings(self, name: str) -> list[bytes]:
        return [bytes(value) for value in self._list(name, "bytes")]

    def floats(self, name: str) -> Float32[np.ndarray, " N"]:
        return np.concatenate([np.frombuffer(run, "<f4") for run in self._packed(name, "float32")])

    def integers(self, name: str) -> Int64[np.ndarray, " N"]:
        return np.concatenate([part for run in self._packed(name, "int64") for part in _decode_integers(run)])

    def uint16s(self, name: str) -> UInt16[np.ndarray, " N"]:
        """16-bit integers, which are stored as int64."""
        parts = []
        for part in (part for run in self._packed(name, "int64") for part in _decode_integers(run)):
            if part.min() < 0 or part.max() > 0xFFFF:
                raise InputError(f"{self._source}: feature {name} holds numbers of more than 16 bits")
            parts.append(part.astype(np.uint16))
        return np.concatenate(parts)

    def _list(self, name: str, expected: str) -> list[memoryview]:
        if name not in self:
            raise InputError(f"{self._source}: has no feature {name}")
        kind, values = self._features[name]
        if _KINDS.get(kind) != expected:
            raise InputError(f"{self._source}: feature {name} holds {_KINDS.get(kind, kind)}, expected {expected}")
        try:
            return list(_messages(values))
        except InputError as error:
            raise InputError(f"{self._source}: feature {name} holds {error}, expected a list") from None

    def _packed(self, name: str, kind: str) -> list[memoryview]:
        """The bytes of all numbers of a list. Every writer of Examples packs them into one run."""
        runs = self._list(name, kind)
        complete = (len(run) % 4 == 0 if kind == "float32" else run[-1] < 0x80 for run in runs if len(run))
        if not all(complete):
            raise InputError(f"{self._source}: feature {name} ends within a number")
        return runs


def _messages(data: memoryview) -> Iterator[memoryview]:
    """All values of field 1 of a message."""
    return (value for number, value in _fields(data) if number == 1)


def _fields(data: memoryview) -> Iterator[tuple[int, memoryview]]:
    """Number and bytes of the fields of a protobuf message. An Example has only fields of wire type 2: a length, then bytes."""
    at = 0
    while at < len(data):
        tag, at = _varint(data, at)
        if tag & 7 != 2:
            raise InputError(f"a field of wire type {tag & 7}")
        length, at = _varint(data, at)
        if at + length > len(data):
            raise InputError("a field that ends after its message")
        yield tag >> 3, data[at : at + length]
        at += length


def _varint(data: memoryview, at: int) -> tuple[int, int]:
    """An integer and where it ends. Each byte holds 7 bits, lowest first; its highest bit says whether more bytes follow."""
    value = shift = 0
    while at < len(data):
        byte = data[at]
        value |= (byte & 0x7F) << shift
        at, shift = at + 1, shift + 7
        if byte < 0x80:
            return value, at
    raise InputError("a number that does not end")


def _decode_integers(packed: memoryview) -> Iterator[Int64[np.ndarray, " N"]]:
    """Packed varints, in several parts."""
    data = np.frombuffer(packed, np.uint8)
    at = 0
    while at < len(data):
        last = np.flatnonzero(data[at : at + _DECODED_BYTES] < 0x80)
        first = np.concatenate(([0], last[:-1] + 1))
        part, at = data[at : at + int(last[-1]) + 1], at + int(last[-1]) + 1
        lengths = last - first + 1
        values = np.zeros(len(last), np.uint64)
        for byte in range(int(lengths.max())):
            present = lengths > byte
            values[present] |= (part[first[present] + byte] & 0x7F).astype(np.uint64) << np.uint64(7 * byte)
        yield values.view(np.int64)
