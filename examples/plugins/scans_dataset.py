"""A dataset: worldreel annotate my_scans:FOLDER out"""

from typing import ClassVar, Literal

import numpy as np

from worldreel.annotate.datasets.dataset import About, Choice, Facts, Frame, Scene
from worldreel.shared import files


class MyScans(Choice):
    """Scenes in .npz files: `rgb` (T H W 3, uint8), `world_from_cam` (T 4 4) and `intrinsics` (T 4: fx fy cx cy,
    pixels)."""

    kind: Literal["my_scans"] = "my_scans"
    licence: ClassVar[str] = "CC-BY-4.0"
    about: ClassVar[About] = About(
        title="My scans", where="my disk", size="10 scenes", layout="NAME.npz", brings="frames and cameras"
    )

    def scenes(self, root):
        return files.list_files(root, (".npz",))

    def open(self, uri):
        return Scan(uri)


class Scan(Scene):
    def __init__(self, uri):
        with files.open_input(uri) as file:
            self.arrays = dict(np.load(file))
        frames, height, width = self.arrays["rgb"].shape[:3]
        self.facts = Facts(
            uri=uri,
            licence=MyScans.licence,
            fps=8.0,
            height=height,
            width=width,
            shots=(np.arange(frames),),
            metric=True,
            is_measured=True,  # leave this out if the cameras are estimates, such as those of COLMAP
        )

    def frame(self, number):
        return Frame(**{name: values[number] for name, values in self.arrays.items()})
