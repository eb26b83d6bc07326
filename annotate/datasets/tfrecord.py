"""Reads TFRecord files and the `tf.train.Example`s in them without TensorFlow.

A record is its length (8 bytes), a checksum of the length, the data, and a checksum of the data, all little-endian. A
checksum is a CRC-32C, rotated right by 15 bits, plus a constant (TensorFlow, lib/io/record_writer.h). An Example is a
protobuf message that maps names to lists of bytes, of float32 or of int64 (TensorFlow, core/example/feature.proto).
"""

import struct
from collections.abc import Iterator
from typing import Any

import google_crc32c
import numpy as np
from google.protobuf import descriptor_pb2, message_factory, text_format
from google.protobuf.message import DecodeError
from jaxtyping import Float32, Int64, UInt16

from ...shared import files
from ...shared.errors import InputError

_HEAD = struct.Struct("<QI")
_MASK = 0xA282EAD8
_EMPTY_BYTES = 2
"""The size of a feature with an empty list: its kind, and the length 0."""
_SCHEMA = """
name: "example.proto"
message_type {name: "Example" field {name: "features" number: 1 type: TYPE_MESSAGE type_name: "Features"}}
message_type {name: "Features"
  field {name: "entries" number: 1 label: LABEL_REPEATED type: TYPE_MESSAGE type_name: "Entry"}}
message_type {name: "Entry"
  field {name: "name" number: 1 type: TYPE_STRING} field {name: "feature" number: 2 type: TYPE_BYTES}}
message_type {
  name: "Feature"
  field {name: "bytes" number: 1 type: TYPE_MESSAGE type_name: "Bytes"}
  field {name: "float32" number: 2 type: TYPE_MESSAGE type_name: "Floats"}
  field {name: "int64" number: 3 type: TYPE_MESSAGE type_name: "Integers"}
}
message_type {name: "Bytes" field {name: "values" number: 1 label: LABEL_REPEATED type: TYPE_BYTES}}
message_type {name: "Floats" field {name: "values" number: 1 label: LABEL_REPEATED type: TYPE_FLOAT}}
message_type {name: "Integers" field {name: "values" number: 1 label: LABEL_REPEATED type: TYPE_INT64}}
"""
"""The protobuf schema of an Example. Features are parsed on demand, as integers take several times the memory."""
_MESSAGES = message_factory.GetMessages([text_format.Parse(_SCHEMA, descriptor_pb2.FileDescriptorProto())])


def count_records(uri: str) -> int:
    """Counts the records of a TFRecord file from their headers, up to and including the first damaged header."""
    records = 0
    try:
        for _ in _locate_records(uri):
            records += 1
    except InputError:
        records += 1
    return records


def read_record(uri: str, number: int) -> bytes:
    """Reads the data of one record of a TFRecord file. Raises InputError if it is missing, truncated or corrupt."""
    for i, (offset, length) in enumerate(_locate_records(uri)):
        if i < number:
            continue
        stored = files.read_up_to(uri, offset, length + 4)
        if len(stored) < length + 4:
            raise InputError(f"{uri}: record {number} is truncated, found {len(stored)} of its {length + 4} bytes")
        data = stored[:length]
        if _masked_crc32c(data) != int.from_bytes(stored[length:], "little"):
            raise InputError(f"{uri}: record {number} fails its checksum, the file is damaged")
        return data
    raise InputError(f"{uri}: has no record {number}")


def _locate_records(uri: str) -> Iterator[tuple[int, int]]:
    """Yields the byte offset and the length of each record's data in a TFRecord file, reading only the headers."""
    offset = number = 0
    while header := files.read_up_to(uri, offset, _HEAD.size):
        if len(header) < _HEAD.size:
            raise InputError(f"{uri}: record {number} is truncated, its header has {len(header)} of {_HEAD.size} bytes")
        length, checksum = _HEAD.unpack(header)
        if _masked_crc32c(header[:8]) != checksum:
            raise InputError(
                f"{uri}: the length of record {number} fails its checksum, expected an intact TFRecord file"
            )
        yield offset + _HEAD.size, length
        offset += _HEAD.size + length + 4
        number += 1


def _masked_crc32c(data: bytes) -> int:
    crc = google_crc32c.value(data)
    return ((crc >> 15 | crc << 17) + _MASK) & 0xFFFFFFFF


class Example:
    """A parsed `tf.train.Example`, whose features are read by name. Errors are InputErrors that begin with `source`."""

    def __init__(self, data: bytes, source: str) -> None:
        self._source = source
        example = self._parse("Example", data, "is not a tf.train.Example")
        self._features: dict[str, bytes] = {entry.name: entry.feature for entry in example.features.entries}

    def __contains__(self, name: object) -> bool:
        """Whether the feature exists and is not empty."""
        return len(self._features.get(str(name), b"")) > _EMPTY_BYTES

    def byte_strings(self, name: str) -> list[bytes]:
        return list(self._read_feature(name, "bytes"))

    def floats(self, name: str) -> Float32[np.ndarray, " N"]:
        return np.array(self._read_feature(name, "float32"), np.float32)

    def integers(self, name: str) -> Int64[np.ndarray, " N"]:
        return np.array(self._read_feature(name, "int64"), np.int64)

    def uint16s(self, name: str) -> UInt16[np.ndarray, " N"]:
        """Reads an int64 feature as uint16. Raises InputError if a value does not fit."""
        values = self.integers(name)
        if values.min() < 0 or values.max() > 0xFFFF:
            raise InputError(f"{self._source}: feature {name} holds numbers of more than 16 bits")
        return values.astype(np.uint16)

    def _read_feature(self, name: str, expected: str) -> Any:
        """Returns the values of a feature. Raises InputError if it is missing, empty, or not of the `expected` type."""
        if name not in self:
            raise InputError(f"{self._source}: has no feature {name}")

        feature = self._parse("Feature", self._features[name], f"feature {name} is damaged, expected a list")
        kinds = [field.name for field, _ in feature.ListFields()]
        if kinds != [expected]:
            raise InputError(
                f"{self._source}: feature {name} holds {' and '.join(kinds) or 'no list'}, expected {expected}"
            )

        if not (values := getattr(feature, expected).values):
            raise InputError(f"{self._source}: feature {name} holds no values")
        return values

    def _parse(self, message: str, data: bytes, refusal: str) -> Any:
        try:
            return _MESSAGES[message].FromString(data)
        except DecodeError:
            raise InputError(f"{self._source}: {refusal}") from None
