"""Virtual KITTI 2: drives through copies of KITTI's streets, with flow and scene flow.

Its principal points are measured from the center of the first pixel.
"""

from collections.abc import Iterator
from typing import Annotated, ClassVar, Literal

import numpy as np
from jaxtyping import Float64
from pydantic import Field as Option

from ....shared import files, tables
from ....shared.errors import InputError
from ....shared.geometry import poses
from .. import reading
from ..dataset import About, Choice, Field, Frame, Scene

SKY_CM = 65500
MOST_SCENE_FLOW_M = 10.0


class VirtualKitti2(Choice):
    """Reads Virtual KITTI 2; each camera of each variation of a drive is a scene."""

    kind: Literal["virtual_kitti2"] = "virtual_kitti2"
    licence: ClassVar[str] = "CC-BY-NC-SA-3.0"
    about: ClassVar[About] = About(
        title="Virtual KITTI 2",
        where="https://europe.naverlabs.com/proxy-virtual-worlds-vkitti-2",
        size="5 scenes in 10 variations at 1242 x 375",
        layout="Scene01/clone/frames/"
        "{rgb,depth,instanceSegmentation,forwardFlow,backwardFlow,forwardSceneFlow}/Camera_0/, "
        "Scene01/clone/{intrinsic,extrinsic}.txt",
        brings="metric depth, cameras, flow, scene flow, instances, motion masks",
    )
    fps: Annotated[float, Option(gt=0)] = 10.0
    """Frame rate of the images."""
    cameras: tuple[str, ...] = ("Camera_0", "Camera_1")
    """Which cameras of the stereo pair to use; each is a separate scene."""

    def scenes(self, root: str) -> Iterator[str]:
        for variation in reading.scenes_below(root, lambda names: "frames/" in names):
            for camera in reading.folder(files.join(variation, "frames/rgb")):
                if camera.rstrip("/") in self.cameras:
                    yield files.join(variation, camera.rstrip("/"))

    def open(self, uri: str) -> Scene:
        return _VirtualKittiScene(uri, self)


class _VirtualKittiScene(Scene):
    """The frames and labels of one camera in one variation of a Virtual KITTI 2 drive."""

    def __init__(self, uri: str, config: VirtualKitti2) -> None:
        """Lists this camera's image and label files, and reads its poses and intrinsics."""
        variation, _, camera = uri.rpartition("/")

        def frames(kind: str) -> dict[int, str]:
            return reading.frame_files(files.join(variation, "frames", kind, camera))

        self._images = frames("rgb")
        self._depths = frames("depth")
        self._masks = frames("instanceSegmentation")
        # keyed by the step between the two frames
        self._flows = {1: frames("forwardFlow"), -1: frames("backwardFlow")}
        self._scene_flows = {1: frames("forwardSceneFlow"), -1: frames("backwardSceneFlow")}

        camera_id = int(camera.rpartition("_")[2])
        self._cam_from_world = _read_camera_rows(files.join(variation, "extrinsic.txt"), camera_id, 16)
        self._k = _read_camera_rows(files.join(variation, "intrinsic.txt"), camera_id, 4)
        numbers = reading.common_frames(
            uri, "an image, depth and a camera", self._images, self._depths, self._cam_from_world, self._k
        )
        drive = variation.split("/")[-2]
        self.facts = reading.build_facts(
            uri, config, self._images, numbers, labeled=self._depths, recording=drive, metric=True, is_measured=True
        )

    def frame(self, number: int) -> Frame:
        """Reads a Virtual KITTI 2 frame with its depth in meters, its sky and instance masks, and its camera."""
        raw = reading.read_uint16(self._depths[number])
        sky = raw >= SKY_CM
        mask = self._masks.get(number)
        return Frame(
            rgb=reading.read_rgb(self._images[number]),
            z=np.where(sky, 0, raw / 100).astype(np.float32),
            sky=sky,
            instances=reading.read_instance_ids(mask) if mask else None,
            world_from_cam=self._world_from_cam(number),
            intrinsics=self._k[number] + (0, 0, 0.5, 0.5),
        )

    def _world_from_cam(self, number: int) -> Float64[np.ndarray, "4 4"]:
        return poses.inverse(poses.validate(self.facts.uri, self._cam_from_world[number].reshape(4, 4)))

    def flow(self, start: int, end: int) -> Field | None:
        uri = self._flows.get(end - start, {}).get(start)
        if uri is None:
            return None
        raw = reading.read_uint16(uri).astype(np.float64)
        size = np.array([self.facts.width - 1, self.facts.height - 1])
        return Field.masked((2 * raw[..., :2] / 65535 - 1) * size, raw[..., 2] > 0)

    def scene_flow(self, start: int, end: int, frame: Frame) -> Field | None:
        """Reads the scene flow between two adjacent frames in world coordinates, or returns None if there is none.

        The dataset stores p_cam(end) - p_cam(start), so the camera's own motion has to be removed.
        """
        uri = self._scene_flows.get(end - start, {}).get(start)
        if uri is None or end not in self._cam_from_world:
            return None
        assert frame.z is not None
        assert frame.intrinsics is not None
        assert frame.world_from_cam is not None

        raw = reading.read_uint16(uri)[..., :3].astype(np.float64)
        p_start = poses.unproject(frame.z, frame.intrinsics)
        p_end = p_start + (2 * raw / 65535 - 1) * MOST_SCENE_FLOW_M
        vectors = poses.transform(self._world_from_cam(end), p_end) - poses.transform(frame.world_from_cam, p_start)
        return Field.masked(vectors, (frame.z > 0) & ((raw > 0) & (raw < 65535)).all(-1))


def _read_camera_rows(uri: str, camera: int, count: int) -> dict[int, Float64[np.ndarray, " N"]]:
    """Reads one camera's rows of `intrinsic.txt` or `extrinsic.txt`, and returns their `count` values by frame."""
    table = tables.numbers(uri)
    if table.shape[1] != count + 2:
        raise InputError(
            f"{uri}: this camera file has rows of shape {table.shape}, expected frame, "
            f"camera and {count} numbers on each line"
        )
    return {int(row[0]): row[2:] for row in table if int(row[1]) == camera}
