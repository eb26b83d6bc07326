"""Corrupts video files in random ways."""

import random
import struct
from pathlib import Path


def mutant(number: int, good: bytes, rng: random.Random) -> tuple[str, bytes]:
    """Corrupts a valid mp4 in one of ten ways, chosen by `number`, and returns a file name and the new content."""
    kind = ("flip", "many", "cut", "zeros", "hole", "text", "wrong", "huge", "empty", "swap")[number % 10]
    data = bytearray(good)
    if kind == "flip":
        data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
    elif kind == "many":
        for _ in range(len(data) // 50):
            data[rng.randrange(len(data))] = rng.randrange(256)
    elif kind == "cut":
        data = data[: rng.randrange(1, len(data))]
    elif kind == "zeros":
        data = bytearray(len(data))
    elif kind == "hole":
        start = rng.randrange(len(data))
        data[start : start + 400] = bytes(len(data[start : start + 400]))
    elif kind == "text":
        data = bytearray(b"this is not a video\n" * 50)
    elif kind == "wrong":
        return f"{kind}_{number:03d}.{rng.choice(('avi', 'webm', 'ts', 'mpg'))}", bytes(data)
    elif kind == "huge":
        data = bytearray(huge(bytes(data), rng))
    elif kind == "empty":
        data = bytearray()
    else:
        middle = rng.randrange(len(data))
        data = data[middle:] + data[:middle]
    return f"{kind}_{number:03d}.mp4", bytes(data)


def huge(good: bytes, rng: random.Random) -> bytes:
    """Corrupts an mp4's header so that it declares a huge data size, frame count or resolution."""
    data = bytearray(good)
    box_type = rng.choice((b"stsz", b"avc1", b"tkhd", b"mdat", b"stco"))
    box_offset = data.find(box_type)
    if box_offset < 0:
        return bytes(data)
    if box_type == b"avc1":  # width and height of the sample entry
        data[box_offset + 28 : box_offset + 32] = struct.pack(">HH", 65535, 65535)
    elif box_type == b"tkhd":
        data[box_offset + 80 : box_offset + 88] = struct.pack(">II", 65535 << 16, 65535 << 16)
    elif box_type == b"mdat":
        data[box_offset - 4 : box_offset] = struct.pack(">I", 0xFFFFFFF0)
    else:  # how many samples or chunks there are
        count_offset = box_offset + (12 if box_type == b"stsz" else 8)
        data[count_offset : count_offset + 4] = struct.pack(">I", rng.choice((1_000_000, 0x7FFFFFFF, 0xFFFFFFFF)))
    return bytes(data)


def folder(path: Path, good: list[bytes], count: int, seed: int = 0) -> list[str]:
    """Writes `count` corrupted copies of the `good` videos into a folder, and returns their names."""
    rng = random.Random(seed)
    names = []
    for number in range(count):
        name, data = mutant(number, rng.choice(good), rng)
        (path / name).write_bytes(data)
        names.append(name)
    return names
