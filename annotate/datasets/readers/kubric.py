"""Kubric: simulated objects on a floor, as published (MOVi, TFDS records) or as Kubric writes them (image files).

Depth is ray length, flow is (rows, columns), and the poses of cameras and objects have OpenGL's axes. Scene flow is
exact between any two frames, because every pixel moves with an object whose pose is known.

Use the rendered resolution: in downscaled copies, depth and flow are a quarter of a pixel off center. It is not
documented whether MOVi-F's flow is in pixels; the self-check rejects a scene where it is not.
"""

from collections.abc import Iterator
from typing import Annotated, Any, ClassVar, Literal

import numpy as np
from jaxtyping import Float64, Int32, UInt8
from pydantic import Field as Option

from ....shared import files, tables
from ....shared.errors import InputError
from ....shared.geometry import poses
from .. import reading, tfrecord
from ..dataset import About, Choice, Facts, Field, Frame, Scene
from . import kubric_records

MAX_DEPTH_STEP_M = 0.1
"""The largest usable quantization step of 16-bit depth. A sky at 1e10 m makes the steps too coarse for the scene."""
_KINDS = ("rgba", "rgb", "depth", "segmentation", "forward_flow", "backward_flow")


class Kubric(Choice):
    """Reads Kubric; each record of a TFDS file, and each folder with a metadata.json, is a scene."""

    kind: Literal["kubric"] = "kubric"
    licence: ClassVar[str] = "Apache-2.0 (code), CC-BY (assets)"
    about: ClassVar[About] = About(
        title="Kubric MOVi",
        where="gs://kubric-public/tfds (https://github.com/google-research/kubric)",
        size="24 frames per scene at 12 fps (use `--set cut.fps=12`); "
        "30 MB per scene at 256 x 256; MOVi-F is 512 x 512",
        layout="movi_{a,b,c,d,e,f}/SIZE/1.0.0/movi_e-train.tfrecord-00000-of-01024 (any number of these files); "
        "or SCENE/: "
        "rgba_00000.png, depth_00000.{tiff,npy,png}, segmentation_00000.png, {forward,backward}_flow_00000.png, "
        "metadata.json, data_ranges.json",
        brings="metric depth, cameras, flow, exact scene flow, instances, motion masks",
    )
    fps: Annotated[float, Option(gt=0)] = 12.0
    """Frame rate to assume if metadata.json does not give one."""
    max_range_m: Annotated[float, Option(gt=0)] = 1000.0
    """Depth beyond this distance in meters is treated as sky."""

    def scenes(self, root: str) -> Iterator[str]:
        for folder in reading.scenes_below(root, _holds_scenes):
            shards = [files.join(folder, name) for name in reading.folder(folder) if kubric_records.is_shard(name)]
            for shard in shards:
                yield from (f"{shard}/{number}" for number in range(tfrecord.count_records(shard)))
            if not shards:
                yield folder

    def open(self, uri: str) -> Scene:
        in_shard = kubric_records.is_shard(uri.rpartition("/")[0].rpartition("/")[2])
        return _KubricScene(uri, kubric_records.MoviRecord(uri) if in_shard else _SceneFolder(uri), self)


def _holds_scenes(names: list[str]) -> bool:
    return "metadata.json" in names or any(map(kubric_records.is_shard, names))


class _SceneFolder:
    """Reads a scene as Kubric writes it (image files and metadata.json), with the same interface as a MOVi record.

    `camera` has focal_length, sensor_width, and the positions and quaternions of every frame; each of `bodies` has
    positions and quaternions. `name` is the file that these come from, for error messages.
    """

    def __init__(self, uri: str) -> None:
        """Lists the scene's image files, and reads its poses, frame rate and quantization ranges."""
        self._uri = uri
        self._files = {kind: reading.frame_files(uri, rf"{kind}_(\d+)\.\w+") for kind in _KINDS}
        self._files["rgba"] = self._files["rgba"] or self._files["rgb"]
        self.numbers = reading.common_frames(uri, "both an image and depth", self._files["rgba"], self._files["depth"])
        self.height, self.width = self.image(int(self.numbers[0])).shape[:2]

        self.name = files.join(uri, "metadata.json")
        metadata = reading.read_json_object(self.name)
        ranges = files.join(uri, "data_ranges.json")
        self._ranges: dict[str, Any] = (
            tables.read_json(ranges) if files.exists(ranges) else metadata.get("metadata", metadata)
        )
        with reading.expect(self.name, "camera and instances with positions and quaternions"):
            self.camera = metadata["camera"]
            self.bodies = metadata.get("instances", [])
            rates = (metadata.get(part, {}).get("frame_rate") for part in ("metadata", "flags"))
            self.fps = next((float(rate) for rate in rates if rate), None)

    def image(self, number: int) -> UInt8[np.ndarray, "H W 3"]:
        return reading.read_rgb(self._files["rgba"][number])

    def depth(self, number: int) -> np.ndarray:
        """Reads a frame's ray lengths (H, W) as stored: floats in meters, or quantized to 16 bits."""
        uri = self._files["depth"][number]
        raw = reading.read_array(uri) if uri.endswith(".npy") else reading.read_pixels(uri)
        return raw[..., 0] if raw.ndim == 3 else raw

    def segmentation(self, number: int) -> Int32[np.ndarray, "H W"] | None:
        uri = self._files["segmentation"].get(number)
        return reading.read_instance_ids(uri) if uri else None

    def flow(self, kind: str, number: int) -> np.ndarray | None:
        """Reads a frame's `forward_flow` or `backward_flow`, quantized to 16 bits. Returns None if it has no file."""
        uri = self._files[kind].get(number)
        return reading.read_uint16(uri) if uri else None

    def range(self, kind: str) -> tuple[float, float]:
        """Returns the values that 0 and 65535 stand for."""
        limits: Any = self._ranges.get(kind, self._ranges.get(f"{kind}_range"))
        with reading.expect(f"{self._uri}: the range of {kind}", "a minimum and a maximum"):
            low, high = (limits["min"], limits["max"]) if isinstance(limits, dict) else limits
            return float(low), float(high)


class _KubricScene(Scene):
    """A Kubric scene from a folder or a TFDS record, with its labels converted to worldreel's conventions."""

    def __init__(self, uri: str, stored: _SceneFolder | kubric_records.MoviRecord, config: Kubric) -> None:
        """Converts the scene's camera and object trajectories to poses, and checks that every frame has a camera."""
        self._stored = stored
        self._config = config
        height = stored.height
        width = stored.width
        numbers = stored.numbers
        with reading.expect(stored.name, "camera and instances with positions and quaternions"):
            focal = stored.camera["focal_length"] / stored.camera["sensor_width"] * width
            self._k = np.array([focal, focal, width / 2, height / 2])
            self._world_from_cam = _poses(stored.name, stored.camera) @ poses.BLENDER_FROM_OPENCV
            self._world_from_body = [_poses(stored.name, body) for body in stored.bodies]

        num_cameras = len(self._world_from_cam)
        if numbers[-1] >= num_cameras:
            raise InputError(
                f"{stored.name}: holds {num_cameras} cameras, so the camera of frame {numbers[-1]} is missing"
            )

        fps = stored.fps or config.fps
        unused = reading.describe_unused(range(numbers[0], num_cameras), [numbers])
        self.facts = Facts(
            uri=uri,
            licence=config.licence,
            fps=fps,
            height=height,
            width=width,
            shots=(numbers,),
            unused=unused,
            metric=True,
            is_measured=True,
        )

    def frame(self, number: int) -> Frame:
        """Reads a Kubric frame, converts its ray lengths to z-depth, and marks very distant pixels as sky."""
        rays = poses.unproject(np.ones((self.facts.height, self.facts.width), np.float32), self._k)
        z = self._ray_lengths(number) / np.linalg.norm(rays, axis=-1)
        sky = ~(np.isfinite(z) & (z < self._config.max_range_m))
        return Frame(
            rgb=self._stored.image(number),
            z=np.where(sky | (z <= 0), 0, z).astype(np.float32),
            sky=sky,
            instances=self._stored.segmentation(number),
            world_from_cam=self._world_from_cam[number],
            intrinsics=self._k,
        )

    def _ray_lengths(self, number: int) -> Float64[np.ndarray, "H W"]:
        """Returns the distance from the camera to each pixel's point, in meters."""
        raw = self._stored.depth(number)
        if raw.dtype.kind == "f":
            return raw.astype(np.float64)

        low, high = self._stored.range("depth")
        if high - low > 65535 * MAX_DEPTH_STEP_M:
            depth_range = f"its 16-bit depth ranges from {low:.3g} to {high:.3g} m"
            raise InputError(
                f"{self.facts.uri}: {depth_range}, so it is quantized too coarsely; "
                f"expected steps of {MAX_DEPTH_STEP_M} m at most"
            )
        return self._dequantize(raw, "depth")

    def _dequantize(self, raw: np.ndarray, kind: str) -> Float64[np.ndarray, "*shape"]:
        """Converts 16-bit integers to the values that they stand for."""
        low, high = self._stored.range(kind)
        return raw / 65535 * (high - low) + low

    def flow(self, start: int, end: int) -> Field | None:
        kind = {1: "forward_flow", -1: "backward_flow"}.get(end - start)
        if kind is None or (raw := self._stored.flow(kind, start)) is None:
            return None
        rows_columns = self._dequantize(raw[..., :2], kind)
        values = np.ascontiguousarray(rows_columns[..., ::-1]).astype(np.float32)
        return Field(values=values, valid=np.ones(values.shape[:2], bool))

    def scene_flow(self, start: int, end: int, frame: Frame) -> Field | None:
        """Computes exact scene flow by moving each pixel's 3-D point with its rigid object.

        The background is static. Returns None if the frame has no instance masks.
        """
        if frame.instances is None:
            return None
        assert frame.z is not None
        valid = (frame.z > 0) & (frame.instances <= len(self._world_from_body))
        p_start = frame.pointmap()

        vectors = np.zeros((*frame.z.shape, 3), np.float32)
        for instance, world_from_body in enumerate(self._world_from_body, 1):
            on_object = valid & (frame.instances == instance)
            end_from_start = world_from_body[end] @ poses.inverse(world_from_body[start])
            p_end = poses.transform(end_from_start, p_start[on_object])
            vectors[on_object] = (p_end - p_start[on_object]).astype(np.float32)
        return Field(values=vectors, valid=valid)


def _poses(uri: str, body: dict[str, Any]) -> Float64[np.ndarray, "T 4 4"]:
    return poses.from_quaternions(uri, *(np.array(body[name], np.float64) for name in ("quaternions", "positions")))
