"""Generates two videos from one image of a held-out room, each along another camera path."""

from pathlib import Path

from ...annotate.datasets.synthetic import rooms
from ...shared.clip import KEY_STRIDE
from ...train.inputs.camera import paths
from ...train.run.monitoring import sheet
from ..common import viewer
from ..generate import run as generate
from ..train.rooms import HELD_OUT
from .page import PATHS, ROOM

FREE_PATHS = (2, 3)
"""Two of the room's paths that lead to opposite sides."""


def generate_room(root: Path) -> None:
    """Draws the generated frames of both paths above the true ones, and writes the 3-D page of the first."""
    make = generate.generator(None)
    size = generate.size_of(None)
    rows = []
    pairs = []
    for number, path in enumerate(FREE_PATHS, 1):
        true = rooms.clip(HELD_OUT[0], **size.model_dump(), path=path)
        request = {"camera": paths.fit(paths.CameraPath.of(true), *true.shape)}
        clip = make(true.rgb[0], true.caption, request)
        pairs.append((clip, true))
        columns = [sheet.column(f"frame {t}", clip.rgb[t], true.rgb[t]) for t in range(0, size.frames, KEY_STRIDE)]
        rows.append(sheet.row(f"path {number}: generated frames above the ground truth", columns))
    sheet.write(root / PATHS, rows)
    clip, true = pairs[0]
    viewer.show(clip, str(root / ROOM), truth=true)
