"""Annotators that get their labels from a script in another Python environment; see docs/external-models.md."""

import logging
import zipfile
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal

import numpy as np
from jaxtyping import Float64, Int64, UInt8
from pydantic import Field

from ...shared import files
from ...shared.clip import SCENE_FLOW_STRIDES, AnnotatedClip, Cameras, Clip, Instances, RawDepth
from ...shared.errors import InputError, report_unread
from ...shared.process import device
from ..annotator import Annotator, FlowModel, PairFlow
from ..labels import Dynamic, Labels, RawCameras, RawSceneFlow
from ..networks.sharing import shareable
from ..stage import Stage
from . import scripts, time_limits

if TYPE_CHECKING:  # it imports OpenCV, which a recipe does not need
    from .process import ModelProcess

log = logging.getLogger(__name__)

Arrays = Mapping[str, np.ndarray]
_Model = Callable[[Clip | None, float | None, dict[str, Any]], Mapping[str, Any]]
"""Returns the arrays of a script for a clip, a timeout in seconds, and further fields of the request.

Without a clip, it returns the message with which the script reported that it is ready.
"""

_MAIN_ARRAYS = {
    "raw_depth": "z",
    "raw_cameras": "world_from_cam",
    "instances": "instances",
    "dynamic": "dynamic",
    "raw_scene_flow": "scene_flow",
}
"""For each label, the array from which it is made."""
_READ_WITH = {
    "intrinsics": ("world_from_cam",),
    "metric": ("z", "world_from_cam"),
    "crop": ("z", "instances", "dynamic"),
    "z_sigma": ("z",),
    "sky": ("z", "instances", "dynamic"),
    "classes": ("instances",),
}
"""The optional arrays. Each is read only if the script also wrote one of the arrays that are listed for it."""


class _ExternalModel(Annotator):
    """The base class of annotators whose model runs as a subprocess in its own Python environment."""

    scores: ClassVar = ()
    supports_smoke_test: ClassVar[bool] = False
    is_shareable: ClassVar[bool] = True

    kind: Literal["external"] = "external"
    command: Annotated[tuple[str, ...], Field(min_length=1)]
    """Command that starts the model, as a list: the Python of its environment, a script, and the script's arguments.
    For a script that comes with worldreel, such as depth_anything_3.py, the name is enough."""
    weights_licence: str = "unknown"
    """Licence of the model's weights, as its model card states it. `curate` can filter clips by this licence.
    For the default weights of the included scripts, worldreel knows the licence."""
    timeout_s: Annotated[float, Field(gt=0)] | None = None
    """Time limit for one clip, in seconds. With null, the limit is 120 seconds plus 2 seconds per frame on a GPU, or
    30 seconds per frame on the CPU."""

    def terms(self) -> str:
        return scripts.find_licence(self.command) if self.weights_licence == "unknown" else self.weights_licence

    def check(self) -> None:
        if not self.gpus and scripts.find_included(self.command) and device.cards():
            log.warning(
                f"{self.name()} will run on the CPU, which is slow, because no GPU is reserved for it. "
                "Add `--set depth.gpus=1`, or `--set cameras.gpus=1` for a model under `cameras`. "
                "A dataset folder that has clips already also needs `--redo`."
            )

    def name(self) -> str:
        """Returns the name of the model's script, which messages and labels show."""
        return Path(next((part for part in self.command if part.endswith(".py")), self.command[0])).stem

    @shareable
    def start_model(self) -> _Model:
        """Starts the external model's process, and returns a function that runs the model on a clip.

        Raises InputError if the model cannot be loaded.
        """
        from .process import ModelProcess

        # A user's script may rely on a GPU that it has not reserved, so the GPUs are hidden only from our own.
        environment = {"WORLDREEL_DEVICE": "cuda" if self.gpus else "cpu"}
        if not self.gpus and scripts.find_included(self.command):
            environment["CUDA_VISIBLE_DEVICES"] = ""
        process = ModelProcess(scripts.resolve(self.command), self.name(), environment, has_gpu=self.gpus > 0)
        return partial(_run_model, process)


class External(_ExternalModel):
    """Gets depth or cameras from a model that runs in its own Python environment. Any other labels that the model
    writes are used too, unless the recipe has another network for them."""

    provides: ClassVar = tuple(_MAIN_ARRAYS)
    version: ClassVar[int] = 5

    refine_cameras: bool = True
    """Whether bundle adjustment on the optical flow removes the jitter from the model's cameras."""
    trust_poses: bool = False
    """Whether to keep poses that seem not to fit the video. They then cause a warning instead of a refusal."""

    def stages(self, key: str) -> tuple[Stage, ...]:
        """Defines the step of the labeling pipeline that runs this external model.

        `key` names the label that the model must produce: "depth" or "cameras". Its other outputs are optional.
        """
        required_label = f"raw_{key}"
        offers = tuple(label for label in self.provides if label != required_label)
        load = partial(self.load, _MAIN_ARRAYS[required_label])
        (stage,) = super().stages(key)
        version = stage.version + scripts.find_revision(self.command)
        return (replace(stage, load=load, provides=(required_label,), offers=offers, version=version),)

    def load(self, needed: str | None = None) -> "StartedModel":
        """Starts the script, which must write the array `needed` for each clip. Raises InputError if it cannot load."""
        return StartedModel(self, self.start_model(), needed)

    def label(self, model: _Model, needed: str | None, clip: AnnotatedClip) -> Labels:
        """Runs the external model on the clip's frames, and converts the arrays that it writes into labels.

        The conversion runs in each worker, even if several workers share the model. Raises InputError if the array
        `needed` is missing, and warns about arrays that are not used.
        """
        unlabeled_clip = Clip(
            id=clip.id,
            rgb=clip.rgb,
            fps=clip.fps,
            source=clip.source,
            frames=clip.frames,
            known_intrinsics=clip.known_intrinsics,
        )
        source = self.name()
        arrays = model(unlabeled_clip, self.timeout_s, {})
        if needed is not None and needed not in arrays:
            raise InputError(f"{clip.id}: {source} wrote {', '.join(arrays) or 'nothing'}, expected {needed}")

        for warning in np.ravel(arrays.get("warnings", ())):
            report_unread(str(warning))
        used_names = {*_MAIN_ARRAYS.values(), *SCENE_FLOW_STRIDES, "warnings"}
        used_names.update(name for name, others in _READ_WITH.items() if arrays.keys() & others)
        _warn_of_unread(source, [name for name in arrays if name not in used_names])

        output = _ModelOutput(clip, arrays, source)
        raw_depth = output.depth() if "z" in arrays else None
        instances = output.instances() if "instances" in arrays else None
        cameras = None
        if "world_from_cam" in arrays:
            cameras = RawCameras(cameras=output.cameras(), refine=self.refine_cameras, is_trusted=self.trust_poses)
        return Labels(
            raw_depth=raw_depth,
            raw_cameras=cameras,
            instances=instances,
            dynamic=output.dynamic(instances) if "dynamic" in arrays else None,
            raw_scene_flow=output.scene_flow(raw_depth) if arrays.keys() & SCENE_FLOW_STRIDES else None,
        )


@dataclass(frozen=True)
class StartedModel:
    """A running model for depth or cameras. Calling it labels a clip."""

    options: External
    model: _Model
    needed: str | None

    def __call__(self, clip: AnnotatedClip, flow: FlowModel) -> Labels:
        return self.options.label(self.model, self.needed, clip)

    def check_time_limits(self, key: str, workload: time_limits.Workload) -> None:
        """Raises InputError if the model is too slow for the `workload`. `key` is its section in the recipe."""
        options = self.options
        script = scripts.find_name(options.command)
        if script in time_limits.COSTS:
            speed = self.model(None, None, {})
            time_limits.check(script, speed, workload, key=key, timeout_s=options.timeout_s, has_gpu=options.gpus > 0)


class ExternalFlow(_ExternalModel):
    """Gets optical flow from a model that runs in its own Python environment."""

    def load(self) -> FlowModel:
        """Starts the script. Raises InputError if it cannot load its model."""
        return _ExternalFlowModel(self.start_model(), self.name(), self.timeout_s)


def _run_model(
    process: "ModelProcess", clip: Clip | None, timeout_s: float | None, extra_fields: dict[str, Any]
) -> Mapping[str, Any]:
    """Sends a clip to an external model's process, and returns the arrays of the `labels.npz` that it writes.

    Raises InputError if that file cannot be read, and passes on the errors of `ModelProcess.run`.
    """
    if clip is None:
        return process.ready_message
    with files.scratch_folder() as folder:
        output_folder = process.run(clip, Path(folder), timeout_s, **extra_fields)
        try:
            with np.load(output_folder / "labels.npz", allow_pickle=False) as file:
                return dict(file)
        except (OSError, ValueError, zipfile.BadZipFile) as error:
            raise InputError(f"{clip.id}: {process.name} wrote no labels.npz that can be read ({error})") from None


def _warn_of_unread(source: str, names: list[str]) -> None:
    if names:
        problem = f"{source} wrote arrays that are not read: {', '.join(sorted(names))}"
        report_unread(f"{problem}; docs/external-models.md lists the accepted array names and their requirements")


@dataclass
class _ModelOutput:
    """Converts an external model's arrays to labels at the clip's resolution. Wrong shapes raise InputError."""

    clip: Clip
    arrays: Arrays
    source: str

    def depth(self) -> RawDepth:
        z = self._read_resized_maps("z").astype(np.float32)
        valid = np.isfinite(z) & (z > 0)
        sky = self._sky()
        if sky is not None:
            valid &= ~sky
        z[~valid] = 0

        sigma = None
        if "z_sigma" in self.arrays:
            sigma = np.fmax(self._read_resized_maps("z_sigma").astype(np.float32), 0)  # NaN becomes 0
        return RawDepth(z=z, valid=valid, sky=sky, sigma=sigma, metric=self._is_metric(), source=self.source)

    def cameras(self) -> Cameras:
        """Returns the model's cameras, with poses in its own world frame and intrinsics in the clip's pixels."""
        from ...shared.camera import world_from_cam

        num_frames = len(self.clip.rgb)
        poses = self._read_finite_array("world_from_cam", (num_frames, 4, 4))
        intrinsics = self._read_finite_array("intrinsics", (num_frames, 4))

        # With depth, the model's intrinsics refer to its depth maps, which may be resized and cropped.
        if "z" in self.arrays:
            corner, size = self._read_crop()
            intrinsics = intrinsics * np.tile(size / self.arrays["z"].shape[:0:-1], 2) + (0, 0, *corner)
        return Cameras(
            world_from_cam=world_from_cam(np.linalg.inv([np.eye(4), *poses]))[1:],  # exactly rigid, in the same world
            intrinsics=intrinsics,
            metric=self._is_metric(),
            source=self.source,
            focal_source="network",
        )

    def instances(self) -> Instances:
        ids = self._read_resized_maps("instances").astype(np.int32)
        classes = [str(name) for name in self.arrays.get("classes", ())]
        if classes and len(classes) < ids.max():
            raise self._format_error(f"{len(classes)} classes", f"one for each of its {ids.max()} instances")
        return Instances(ids=ids, classes=classes, sky=self._sky(), source=self.source)

    def dynamic(self, instances: Instances | None) -> Dynamic:
        return Dynamic(
            mask=self._read_resized_maps("dynamic") > 0, instances=instances, sky=self._sky(), source=self.source
        )

    def scene_flow(self, depth: RawDepth | None) -> RawSceneFlow:
        """Reads the scene flow that an external model predicted, and expresses it in each frame's camera axes.

        The result includes the model's `depth`, which defines the unit of the vectors.
        """
        if depth is None:
            raise self._format_error("scene_flow without z", "both, because the depth gives the unit")

        has_poses = "world_from_cam" in self.arrays
        poses = self._read_finite_array("world_from_cam", (len(depth.z), 4, 4)) if has_poses else None
        steps = (self._read_resized_maps(name) if name in self.arrays else None for name in SCENE_FLOW_STRIDES)
        return RawSceneFlow.of_model(depth.z, poses, *steps)

    def _is_metric(self) -> bool:
        return bool(self.arrays.get("metric", False))

    def _sky(self) -> np.ndarray | None:
        return self._read_resized_maps("sky") > 0 if "sky" in self.arrays else None

    def _read_crop(self) -> tuple[Float64[np.ndarray, " 2"], Float64[np.ndarray, " 2"]]:
        """Returns the top left corner and the size, as (x, y) pixels, of the image region that the model saw."""
        if "crop" not in self.arrays:
            return np.zeros(2), np.array(self.clip.shape[:0:-1], np.float64)
        corner, end = self._read_finite_array("crop", (4,)).reshape(2, 2)
        if not (end > corner).all():
            raise self._format_error(f"the crop {self.arrays['crop'].tolist()}", "left, top, right and bottom")
        return corner, end - corner

    def _read_resized_maps(self, name: str) -> np.ndarray:
        """Resizes the model's per-frame array `name` to the clip's resolution, by nearest neighbor.

        Pixels outside the model's crop are 0. Scene flow has one map of 3-D vectors for each step.
        """
        maps = self.arrays[name]
        frames, height, width = self.clip.shape
        stride = SCENE_FLOW_STRIDES.get(name)
        count, channels = ((frames - 1) // stride, (3,)) if stride else (frames, ())
        if maps.ndim < 3 or len(maps) != count or maps.shape[3:] != channels or 0 in maps.shape[1:]:
            expected = f"{count} maps of 3-D vectors" if stride else f"{count} maps"
            raise self._format_error(f"{name} of shape {maps.shape}", expected)

        (left, top), (crop_width, crop_height) = self._read_crop()
        rows = np.floor((np.arange(height) + 0.5 - top) * maps.shape[1] / crop_height).astype(int)
        columns = np.floor((np.arange(width) + 0.5 - left) * maps.shape[2] / crop_width).astype(int)
        padded = np.pad(maps, ((0, 0), (1, 1), (1, 1), (0, 0))[: maps.ndim])
        return padded.take(rows + 1, axis=1, mode="clip").take(columns + 1, axis=2, mode="clip")

    def _read_finite_array(self, name: str, shape: tuple[int, ...]) -> np.ndarray:
        array = np.asarray(self.arrays.get(name, ()), np.float64)
        if array.shape != shape or not np.isfinite(array).all():
            raise self._format_error(f"{name} of shape {array.shape}", f"finite numbers of shape {shape}")
        return array

    def _format_error(self, actual: str, expected: str) -> InputError:
        return InputError(f"{self.clip.id}: {self.source} wrote {actual}, expected {expected}")


@dataclass
class _ExternalFlowModel:
    """Computes the optical flow of frame pairs with a model in another process, and checks the shape of its output."""

    model: _Model
    source: str
    timeout_s: float | None

    def __call__(self, rgb: UInt8[np.ndarray, "T H W 3"], pairs: Int64[np.ndarray, "N 2"]) -> PairFlow:
        clip = Clip(id="pairs", rgb=rgb, fps=1.0, source="pairs", frames=np.arange(len(rgb)))
        arrays = self.model(clip, self.timeout_s, {"pairs": pairs.tolist()})

        expected_shape = (len(pairs), *rgb.shape[1:3], 2)
        if "flow" not in arrays or arrays["flow"].shape != expected_shape:
            raise InputError(
                f"{self.source} wrote {', '.join(arrays) or 'nothing'}, expected flow of shape {expected_shape}"
            )
        _warn_of_unread(self.source, [name for name in arrays if name not in ("flow", "uncertainty")])
        return PairFlow(flow=arrays["flow"].astype(np.float32), uncertainty=arrays.get("uncertainty"))
