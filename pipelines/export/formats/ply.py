"""Colored points as a binary PLY file."""

import io
import shutil
import tempfile
from collections.abc import Iterable

import numpy as np

BEGINNING = b"ply\nformat binary_little_endian 1.0\ncomment worldreel\n"


def write(file: io.BufferedIOBase, batches: Iterable[tuple[np.ndarray, np.ndarray]]) -> None:
    """Writes batches of (positions, RGB colors) as a binary PLY point cloud.

    The points are buffered on disk, because the header must state their number.
    """
    count = 0
    with tempfile.TemporaryFile() as body:
        for positions, colors in batches:
            rows = np.empty(len(positions), [("p", "<f4", 3), ("color", "u1", 3)])
            rows["p"] = positions
            rows["color"] = colors
            body.write(rows.tobytes())
            count += len(rows)

        properties = [*(f"float {axis}" for axis in "xyz"), *(f"uchar {name}" for name in ("red", "green", "blue"))]
        header = "".join(f"property {declaration}\n" for declaration in properties)
        file.write(BEGINNING + f"element vertex {count}\n{header}end_header\n".encode())
        body.seek(0)
        shutil.copyfileobj(body, file)
