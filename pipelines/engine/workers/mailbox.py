"""Writes and reads the messages in a mailbox: a file in memory that a worker and its network process both have open.

Arrays travel beside the pickle, and not in it. Packing and unpacking therefore copy no array, and `write` and `read`,
which do, run none of the message's code and release the interpreter lock.
"""

import os
import pickle
from collections.abc import Sequence
from typing import Any

import numpy as np

KEPT_BYTES = 16 << 20
"""The memory that a mailbox keeps between calls, because writing to fresh pages takes three times as long."""

Parts = list[memoryview]
"""A packed message: its pickle, followed by the memory of each of its arrays."""


def pack(message: Any) -> Parts:
    buffers: list[pickle.PickleBuffer] = []
    pickled = pickle.dumps(message, protocol=5, buffer_callback=buffers.append)
    return [memoryview(pickled), *(buffer.raw() for buffer in buffers)]


def unpack(parts: Parts) -> Any:
    return pickle.loads(parts[0], buffers=parts[1:])


def measure(parts: Parts) -> tuple[int, ...]:
    """Returns the size of each part in bytes, which the reader must be told."""
    return tuple(part.nbytes for part in parts)


def write(mailbox: int, parts: Parts, offset: int = 0) -> None:
    for part in parts:
        while part.nbytes:  # one system call moves at most 2 GiB
            num_bytes = os.pwrite(mailbox, part, offset)
            part = part[num_bytes:]
            offset += num_bytes


def read(mailbox: int, sizes: Sequence[int], offset: int = 0) -> Parts:
    """Reads parts of these sizes, each into memory of its own, so that one kept array does not keep the others."""
    parts = [np.empty(size, np.uint8).data for size in sizes]
    for part in parts:
        while part.nbytes:
            num_bytes = os.preadv(mailbox, [part], offset)
            if not num_bytes:
                raise OSError(f"a message ends after {offset} bytes of its mailbox")
            part = part[num_bytes:]
            offset += num_bytes
    return parts
