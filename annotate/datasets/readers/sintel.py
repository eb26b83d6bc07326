"""MPI Sintel, for evaluation: depth, cameras and forward flow of a film. Its binary files begin with `TAG`."""

import logging
import struct
from collections.abc import Iterator
from typing import Annotated, ClassVar, Literal

import numpy as np
from jaxtyping import Float64
from pydantic import Field as Option

from ....shared import files
from ....shared.errors import InputError
from ....shared.geometry import poses
from .. import reading
from ..dataset import About, Choice, Field, Frame, Scene

log = logging.getLogger(__name__)


TAG = 202021.25


class Sintel(Choice):
    """Reads MPI Sintel; each sequence of the training split is a scene."""

    kind: Literal["sintel"] = "sintel"
    licence: ClassVar[str] = "MPI Sintel (research benchmark)"
    about: ClassVar[About] = About(
        title="MPI Sintel",
        where="http://sintel.is.tue.mpg.de",
        size="23 sequences at 1024 x 436",
        layout="training/{final,clean,depth,camdata_left,flow,occlusions,invalid}/alley_1/frame_0001.{png,dpt,cam,flo}",
        brings="depth, cameras, forward flow, and the motion masks and scene flow derived from them",
    )
    fps: Annotated[float, Option(gt=0)] = 24.0
    """Frame rate of the film."""
    rendering: Literal["final", "clean"] = "final"
    """The render pass: final has blur, fog and grain, clean does not. A sequence without the final pass is read from
    the clean one."""
    integer_centers: bool = True
    """Whether the principal point is measured from the center of the first pixel. The dataset does not document
    this."""
    max_range_m: Annotated[float, Option(gt=0)] = 1000.0
    """Depth beyond this distance, in the dataset's nominal meters, is marked invalid."""

    def scenes(self, root: str) -> Iterator[str]:
        """Yields the URI of each Sintel sequence, and warns about sequences that lack the default render pass."""
        for split in reading.scenes_below(root, lambda names: "camdata_left/" in names):
            names = reading.folders_in(files.join(split, "camdata_left"))
            lacking = [name for name in names if not reading.frame_files(files.join(split, "final", name))]
            if lacking and self.rendering == "final":
                log.warning(f"{split}: lacks the final pass of {', '.join(lacking)}, so the clean pass is read.")
            yield from (files.join(split, name) for name in names)

    def open(self, uri: str) -> Scene:
        return _SintelScene(uri, self)


class _SintelScene(Scene):
    """The frames and labels of one Sintel sequence."""

    def __init__(self, uri: str, config: Sintel) -> None:
        """Lists the sequence's files, and keeps the frames that have an image, depth and a camera."""
        split, _, name = uri.rpartition("/")
        kinds = ("final", "clean", "depth", "camdata_left", "flow", "occlusions", "invalid")
        self._files = {kind: reading.frame_files(files.join(split, kind, name)) for kind in kinds}
        self._images = self._files[config.rendering] or self._files["clean"]
        if not self._images and self._files["final"]:
            raise InputError(f"{uri}: lacks the clean pass. Download it, or add `--set source.rendering=final`.")
        self._config = config
        numbers = reading.common_frames(
            uri, "an image, depth and a camera", self._images, self._files["depth"], self._files["camdata_left"]
        )
        # The film's sets were built to look right, and not to one scale, so their unit does not count as meters.
        self.facts = reading.build_facts(
            uri, config, self._images, numbers, labeled=self._files["depth"], is_measured=True
        )

    def frame(self, number: int) -> Frame:
        """Reads a Sintel frame with its depth and camera. Depth that is out of range becomes 0."""
        z = _read_floats(self._files["depth"][number], 1)[..., 0]
        intrinsics, cam_from_world = _read_camera(self._files["camdata_left"][number])
        if self._config.integer_centers:
            intrinsics += (0, 0, 0.5, 0.5)
        return Frame(
            rgb=reading.read_rgb(self._images[number]),
            z=np.where(np.isfinite(z) & (z > 0) & (z < self._config.max_range_m), z, 0).astype(np.float32),
            world_from_cam=poses.inverse(cam_from_world),
            intrinsics=intrinsics,
        )

    def flow(self, start: int, end: int) -> Field | None:
        """Reads the optical flow to the next frame, with its validity and occlusion masks.

        Other pairs give None. So does a frame that lacks a mask which others have, because all its flow would count.
        """
        lacks_mask = any(self._files[kind] and start not in self._files[kind] for kind in ("invalid", "occlusions"))
        if end != start + 1 or start not in self._files["flow"] or lacks_mask:
            return None
        values = _read_floats(self._files["flow"][start], 2)
        valid = np.all(np.isfinite(values) & (np.abs(values) < 1e9), axis=-1)
        if (invalid := self._read_mask("invalid", start)) is not None:
            valid &= ~invalid
        return Field.masked(values, valid, hidden=self._read_mask("occlusions", start))

    def _read_mask(self, kind: str, number: int) -> np.ndarray | None:
        """Reads a frame's `occlusions` or `invalid` mask, or returns None if the sequence has no such masks."""
        return reading.read_mask(self._files[kind][number], above=127) if self._files[kind] else None


def _read_floats(uri: str, channels: int) -> np.ndarray:
    """Reads a Sintel depth or flow file (a tag, the width, the height, then float32 values) as an H W C array."""
    data = files.read_bytes(uri)
    with reading.expect(uri, f"the tag {TAG} and {channels} floats per pixel"):
        tag, width, height = struct.unpack_from("<fii", data)
        if tag != TAG or len(data) != 12 + 4 * channels * width * height:
            raise InputError(
                f"the header gives the tag {tag} and {width} x {height} pixels, and the file has {len(data)} bytes"
            )
        return np.frombuffer(data, "<f4", offset=12).reshape(height, width, channels)


def _read_camera(uri: str) -> tuple[Float64[np.ndarray, " 4"], Float64[np.ndarray, "4 4"]]:
    """Reads a Sintel `.cam` file, and returns the intrinsics (fx, fy, cx, cy) and the world-to-camera pose."""
    data = files.read_bytes(uri)
    if len(data) != 4 + 8 * 21 or struct.unpack_from("<f", data)[0] != TAG:
        raise InputError(
            f"{uri}: is not a Sintel camera file. It has {len(data)} bytes, expected the tag {TAG} and 21 doubles."
        )
    numbers = np.frombuffer(data, "<f8", offset=4)
    k = numbers[:9].reshape(3, 3)
    cam_from_world = numbers[9:].reshape(3, 4)
    return k[[0, 1, 0, 1], [0, 1, 2, 2]].copy(), poses.validate(uri, cam_from_world)
