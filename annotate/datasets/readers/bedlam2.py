"""BEDLAM2: like BEDLAM, but with sharp images, half-float depth, and a camera table for each of the two renderings."""

import re
from collections.abc import Iterator
from typing import Annotated, ClassVar, Literal

from pydantic import Field

from ....shared import files
from ....shared.errors import InputError
from .. import reading
from ..dataset import About, Choice, Exclusion, Scene
from . import bedlam


class Bedlam2(Choice):
    """Reads BEDLAM2; each sequence is a scene."""

    kind: Literal["bedlam2"] = "bedlam2"
    licence: ClassVar[str] = "BEDLAM2 (non-commercial research, no redistribution)"
    about: ClassVar[About] = About(
        title="BEDLAM2",
        where="https://bedlam2.is.tuebingen.mpg.de",
        size="sequences at 1280 x 720 and 30 frames/s",
        layout="SCENE/exr_layers/{image,depth,masks}/seq_000000/"
        "seq_000000_0000_{image.png,depth.exr,env.png,00_body.png}, "
        "SCENE/ground_truth/meta_exr_depth_csv/seq_000000_camera.csv",
        brings="metric depth, cameras, person masks, motion masks",
    )
    fps: Annotated[float, Field(gt=0)] = 30.0
    """Frame rate of the images."""
    max_range_m: Annotated[float, Field(gt=0)] = 200.0
    """Depth beyond this distance in meters is marked invalid. The stored half floats end at 655 m."""
    edge_px: Annotated[int, Field(ge=0)] = 1
    """If a sequence has only motion-blurred images, depth within this many pixels of a depth edge is marked invalid."""
    exclude: tuple[Exclusion, ...] = (bedlam.EXCLUDED[1],)

    def scenes(self, root: str) -> Iterator[str]:
        for scene in reading.scenes_below(root, lambda names: "exr_layers/" in names):
            yield from bedlam.sequences(scene, "exr_layers/depth")

    def open(self, uri: str) -> Scene:
        """Opens a BEDLAM2 sequence with its sharp images, or with the motion-blurred ones if it has no others."""
        scene, _, name = uri.rpartition("/")
        image, depth, masks = (files.join(scene, "exr_layers", layer, name) for layer in ("image", "depth", "masks"))
        sharp = reading.frame_files(image, rf"{name}_(\d+)_image\.png")
        return bedlam.BedlamSequence(
            uri,
            self,
            images=sharp or reading.frame_files(files.join(scene, "png", name), rf"{name}_(\d+)\.(png|jpg)"),
            depths=reading.frame_files(depth, rf"{name}_(\d+)_depth\.exr"),
            masks=masks,
            cameras=_find_camera_table(files.join(scene, "ground_truth"), name),
            edge_px=0 if sharp else self.edge_px,
        )


def _find_camera_table(folder: str, name: str) -> str:
    """Finds the camera CSV file of the BEDLAM2 sequence `name`.

    The file of the sharp rendering is preferred to that of the motion-blurred one. If there are only files of
    sub-frames, the middle one is taken.
    """
    for kind in ("meta_exr_depth_csv", "meta_exr_csv"):
        names = [n for n in reading.folder(files.join(folder, kind)) if n.startswith(f"{name}_") and n.endswith(".csv")]
        names = sorted((n for n in names if "camera" in n), key=_subframe)
        whole_frame_names = [n for n in names if "subframe" not in n]
        if names:
            return files.join(folder, kind, whole_frame_names[0] if whole_frame_names else names[len(names) // 2])
    raise InputError(f"{folder}: has no camera table of {name}, expected meta_exr_depth_csv/{name}_camera.csv")


def _subframe(name: str) -> int:
    match = re.search(r"subframe_?(\d+)", name)
    return int(match[1]) if match else -1
