"""TartanAir-V2: like TartanAir, with square images. Depth is a float32 stored in the four bytes of a PNG pixel."""

from collections.abc import Iterator
from typing import Annotated, ClassVar, Literal

import numpy as np
from jaxtyping import Float32
from pydantic import Field as Option

from ....shared import files
from ....shared.errors import InputError
from ....shared.files.npz import open_npz
from .. import reading
from ..dataset import About, Choice, Field, Scene
from . import tartanair

FLOW_ZERO = 32768
FLOW_STEPS_PER_PX = 64


class TartanAirV2(Choice):
    """Reads TartanAir-V2; the left front camera of each trajectory is a scene."""

    kind: Literal["tartanair_v2"] = "tartanair_v2"
    licence: ClassVar[str] = "CC-BY-4.0"
    """Source: docs/index.rst of github.com/castacks/tartanairpy."""
    about: ClassVar[About] = About(
        title="TartanAir-V2",
        where="https://tartanair.org",
        size="flights through many environments at 640 x 640",
        layout="ENV/Data_{easy,hard}/P000/: image_lcam_front/000000_lcam_front.png, "
        "depth_lcam_front/000000_lcam_front_depth.png, pose_lcam_front.txt, "
        "flow_lcam_front/000000_000001_flow.{png,npz}",
        brings="metric depth, cameras, flow; static scenes",
    )
    fps: Annotated[float, Option(gt=0)] | None = 10.0
    """Frame rate of the images, as tartanair.org/modalities.html states it. With null, every frame is used at the rate
    `cut.fps`, and the clips get the score `is_fps_guessed`."""

    def scenes(self, root: str) -> Iterator[str]:
        return reading.scenes_below(root, lambda names: "pose_lcam_front.txt" in names)

    def open(self, uri: str) -> Scene:
        """Opens the left front camera of a TartanAir-V2 trajectory by locating its images, depth, flow and poses."""
        image, depth, flows = (files.join(uri, f"{kind}_lcam_front") for kind in ("image", "depth", "flow"))
        return _TrajectoryV2(
            uri,
            self,
            images=reading.frame_files(image, r"(\d+)_lcam_front\.(png|jpg)"),
            depths=reading.frame_files(depth, r"(\d+)_lcam_front_depth\.png"),
            flows=flows,
            trajectory=files.join(uri, "pose_lcam_front.txt"),
        )


class _TrajectoryV2(tartanair.TartanAirTrajectory):
    """A trajectory of TartanAir-V2, which stores depth as PNG files, and optical flow as PNG or .npz files."""

    def read_depth(self, uri: str) -> Float32[np.ndarray, "H W"]:
        """Reads depth from a PNG whose blue, green, red and alpha are the bytes of a little-endian float32."""
        rgba = reading.read_pixels(uri)
        if rgba.dtype != np.uint8 or rgba.shape[2:] != (4,):
            raise InputError(f"{uri}: holds {rgba.dtype} of shape {rgba.shape}, expected four channels of 8 bits")
        return np.ascontiguousarray(rgba[..., [2, 1, 0, 3]]).view("<f4")[..., 0]

    def flow(self, start: int, end: int) -> Field | None:
        """Reads optical flow from an .npz (both directions) or a PNG (forward only). Returns None if there is none."""
        uris = self._flows.get((min(start, end), max(start, end)), {})
        if "flow.npz" in uris:
            return _read_npz_flow(uris["flow.npz"], "flow_fwd" if start < end else "flow_bwd")
        if start > end or "flow.png" not in uris:
            return None
        u_v_mask = reading.read_uint16(uris["flow.png"])[..., ::-1].astype(np.float32)
        return Field.masked((u_v_mask[..., :2] - FLOW_ZERO) / FLOW_STEPS_PER_PX, u_v_mask[..., 2] == 0)


def _read_npz_flow(uri: str, name: str) -> Field | None:
    with open_npz(uri) as arrays, reading.expect(uri, f"{name} of shape 1, 2, H, W"):
        if name not in arrays.names:
            return None
        flow = arrays.read(name)
        values = flow.reshape(2, *flow.shape[-2:]).transpose(1, 2, 0).astype(np.float32)
    return Field.masked(values, np.all(np.isfinite(values), axis=-1))
