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


def generate_room(demo_folder: Path) -> None:
    """Generates two videos of a held-out synthetic room with the included model, along different camera paths.

    Saves an image that compares both videos with the ground truth, and a 3-D view of the first.
    """
    generate_clip = generate.generator(None)
    size = generate.size_of(None)

    rows = []
    pairs = []
    for number, path in enumerate(FREE_PATHS, 1):
        ground_truth = rooms.clip(HELD_OUT[0], **size.model_dump(), path=path)
        conditions = {"camera": paths.fit(paths.CameraPath.from_clip(ground_truth), *ground_truth.shape)}
        clip = generate_clip(ground_truth.rgb[0], ground_truth.caption, conditions)
        pairs.append((clip, ground_truth))
        columns = [
            sheet.column(f"frame {t}", clip.rgb[t], ground_truth.rgb[t]) for t in range(0, size.frames, KEY_STRIDE)
        ]
        rows.append(sheet.row(f"path {number}: generated frames above the ground truth", columns))

    sheet.write(demo_folder / PATHS, rows)
    clip, ground_truth = pairs[0]
    viewer.show(clip, str(demo_folder / ROOM), truth=ground_truth)
