"""The parts of the contact sheets that a run writes: titled columns of two images, and lines of text."""

from collections.abc import Sequence

import cv2
import numpy as np

from ....shared import files
from ....shared.files.paths import AnyPath

TILE_PX = 192
"""The width of one image."""
_BACKGROUND = 48


def column(title: str, upper: np.ndarray, lower: np.ndarray) -> np.ndarray:
    """Stacks two RGB images of the same size below a title."""
    height, width = upper.shape[:2]
    size = (TILE_PX, 2 * round(TILE_PX * height / width))
    stacked = cv2.resize(np.vstack((upper, lower)), size, interpolation=cv2.INTER_AREA)
    return np.pad(
        np.vstack((_draw_text(title, TILE_PX), stacked)), ((0, 8), (2, 2), (0, 0)), constant_values=_BACKGROUND
    )


def row(title: str, columns: Sequence[np.ndarray]) -> np.ndarray:
    """Puts columns side by side below a title."""
    joined = np.hstack(columns)
    return np.vstack((_draw_text(title, joined.shape[1]), joined))


def write(path: AnyPath, rows: Sequence[np.ndarray]) -> None:
    files.write_whole(path, cv2.imencode(".png", np.vstack(rows)[..., ::-1])[1].tobytes())


def _draw_text(text: str, width: int) -> np.ndarray:
    strip = np.full((20, width, 3), _BACKGROUND, np.uint8)
    return cv2.putText(strip, text, (2, 14), cv2.FONT_HERSHEY_SIMPLEX, 0.45, (255, 255, 255), 1, cv2.LINE_AA)
