"""Models that run in a Python of their own: a driver process reads frames and writes labels. The protocol: docs/drivers.md."""

import zipfile
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal

import numpy as np
from jaxtyping import Int64, UInt8
from pydantic import Field

from annotate import drivers
from annotate.annotator import Annotate, Annotator, FlowModel, PairFlow
from shared import files
from shared.clip import AnnotatedClip, Cameras, Clip, Motion, RawDepth

if TYPE_CHECKING:  # it imports OpenCV, which a recipe does not need
    from annotate.drivers.process import Driver


class _ExternalModel(Annotator):
    """The options of all external models."""

    tries_small: ClassVar[bool] = False

    kind: Literal["external"] = "external"
    command: tuple[str, ...]
    """Starts the driver: a Python, and a script with its arguments. The name is enough for scripts of worldreel:
    depth_anything_3.py."""
    weights_licence: str = "unknown"
    """The licence of the model's weights, by which `curate` decides."""
    timeout_s: Annotated[float, Field(gt=0)] | None = None
    """Seconds that one clip may take; None: 120, and 2 for each frame."""

    def terms(self) -> str:
        return self.weights_licence

    def start_driver(self) -> "Driver":
        """Raises ValueError if the driver cannot load its model."""
        from annotate.drivers.process import Driver

        own_scripts = {path.name: str(path) for path in Path(drivers.__file__).parent.glob("*.py")}
        command = [own_scripts.get(part, part) for part in self.command]
        name = Path(next((part for part in command if part.endswith(".py")), command[0])).stem
        try:
            return Driver(command, {"PYTHONUNBUFFERED": "1"}, name)
        except FileNotFoundError:
            raise ValueError(f"command: no such program {command[0]!r}, expected the model's own Python") from None


class External(_ExternalModel):
    """Depth, cameras and masks of an external model. It fills every empty slot that it has labels for."""

    needs_cameras: ClassVar[bool] = False

    def load(self) -> Annotate:
        """Raises ValueError if the driver cannot load its model."""
        return _Labels(self.start_driver(), self.timeout_s)


class ExternalFlow(_ExternalModel):
    """Flow of an external model."""

    def load(self) -> FlowModel:
        """Raises ValueError if the driver cannot load its model."""
        return _Flow(self.start_driver(), self.timeout_s)


def _run(driver: "Driver", clip: Clip, timeout_s: float | None, **more: Any) -> Mapping[str, np.ndarray]:
    """The arrays that the driver wrote to `labels.npz`. Raises ValueError with its error message."""
    with files.scratch_folder() as folder:
        out = driver.run(clip, Path(folder), timeout_s, **more)
        try:
            with np.load(out / "labels.npz", allow_pickle=False) as file:
                return dict(file)
        except (OSError, ValueError, zipfile.BadZipFile) as error:
            raise ValueError(f"{clip.id}: {driver.name} wrote no labels.npz that can be read ({error})") from None


@dataclass
class _Labels:
    driver: "Driver"
    timeout_s: float | None

    def __call__(self, clip: AnnotatedClip, flow: FlowModel) -> AnnotatedClip:
        if clip.depth is not None and clip.cameras is not None:
            return clip
        labels, source = _run(self.driver, clip, self.timeout_s), self.driver.name
        if "z" not in labels and "world_from_cam" not in labels:
            raise ValueError(
                f"{clip.id}: {source} wrote {', '.join(labels) or 'nothing'}, expected z or world_from_cam"
            )
        metric, slots = bool(labels.get("metric", False)), {}
        if "z" in labels and clip.depth is None:
            z = _resize(labels["z"], clip, "z")
            z = np.where(np.isfinite(z) & (z > 0), z, 0).astype(np.float32)
            slots["depth"] = RawDepth(z=z, valid=z > 0, metric=metric, source=source)
        if "world_from_cam" in labels and clip.cameras is None:
            slots["cameras"] = _cameras(clip, labels, metric, source)
        if clip.motion is None and not {"dynamic", "instances"}.isdisjoint(labels):
            slots["motion"] = _motion(clip, labels, source)
        return clip.with_(**slots)


def _cameras(clip: AnnotatedClip, labels: Mapping[str, np.ndarray], metric: bool, source: str) -> Cameras:
    from annotate.cameras.estimate import world_from_cam

    frames, height, width = clip.shape
    poses, intrinsics = (np.asarray(labels.get(name, ()), np.float64) for name in ("world_from_cam", "intrinsics"))
    if poses.shape != (frames, 4, 4) or intrinsics.shape != (frames, 4):
        raise ValueError(
            f"{clip.id}: {source} wrote world_from_cam {poses.shape} and intrinsics {intrinsics.shape}, "
            f"expected {(frames, 4, 4)} and {(frames, 4)}"
        )
    z_height, z_width = labels["z"].shape[1:] if "z" in labels else (height, width)
    return Cameras(
        world_from_cam=world_from_cam(np.linalg.inv(poses)),
        intrinsics=intrinsics * np.tile((width / z_width, height / z_height), 2),
        metric=metric,
        source=source,
        focal_source="network",
    )


def _motion(clip: AnnotatedClip, labels: Mapping[str, np.ndarray], source: str) -> Motion:
    masks = {name: _resize(labels[name], clip, name) for name in ("dynamic", "instances", "sky") if name in labels}
    return Motion.of_masks(
        masks["dynamic"] > 0 if "dynamic" in masks else np.zeros(clip.shape, bool),
        source,
        instances=masks["instances"].astype(np.int32) if "instances" in masks else None,
        sky=masks["sky"] > 0 if "sky" in masks else None,
    )


def _resize(maps: np.ndarray, clip: Clip, name: str) -> np.ndarray:
    """The maps at the size of the clip, by the nearest pixel. Raises ValueError if there is not one for each frame."""
    import cv2

    if maps.ndim != 3 or len(maps) != len(clip.rgb):
        raise ValueError(f"{clip.id}: {name} is {maps.shape}, expected {len(clip.rgb)} maps")
    size = (clip.shape[2], clip.shape[1])
    return np.stack([cv2.resize(m.astype(np.float32), size, interpolation=cv2.INTER_NEAREST_EXACT) for m in maps])


@dataclass
class _Flow:
    driver: "Driver"
    timeout_s: float | None

    def __post_init__(self) -> None:
        self.source = self.driver.name

    def __call__(self, rgb: UInt8[np.ndarray, "T H W 3"], pairs: Int64[np.ndarray, "N 2"]) -> PairFlow:
        clip = Clip(id="pairs", rgb=rgb, fps=1.0, source="pairs", frames=np.arange(len(rgb)))
        labels = _run(self.driver, clip, self.timeout_s, pairs=pairs.tolist())
        expected = (len(pairs), *rgb.shape[1:3], 2)
        if "flow" not in labels or labels["flow"].shape != expected:
            raise ValueError(f"{self.source} wrote {', '.join(labels) or 'nothing'}, expected flow of shape {expected}")
        return PairFlow(flow=labels["flow"].astype(np.float32), uncertainty=labels.get("uncertainty"))
