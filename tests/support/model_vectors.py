"""Stands in for a 4-D model: true depth, cameras and scene flow with chosen errors, and no mask."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import cv2
import numpy as np
import pyarrow.parquet as pq

from tests.support import command
from tests.support.jointed import Scene
from worldreel.shared.clip import KEY_STRIDE, SCENE_FLOW_STRIDES, AnnotatedClip
from worldreel.shared.labels.exclusions import Frames
from worldreel.shared.labels.weights import LabelWeights
from worldreel.shared.shards import kept, read_clips

MIN_MOTION_M = 0.02
"""A pixel counts as moving if it moves this far in four frames."""


@dataclass(frozen=True, kw_only=True)
class Errors:
    """How a stand-in's vectors differ from the true ones."""

    noise: float = 0.0
    """The length of smooth noise on all pixels, as a share of the objects' mean motion."""
    has_outliers: bool = False
    """Whether the noise has heavy tails, instead of being Gaussian."""
    is_along_ray: bool = False
    """Whether the noise is mostly in depth, grows with the distance, and is the same in all frames."""
    object_offset_m: float = 0.0
    """The length of an error that is constant over each object and piece of furniture, and new in each frame."""
    offset_m: float = 0.0
    """The length of an error that all pixels share, and that is new in each frame."""
    is_steady: bool = False
    """Whether the noise and the offsets are the same in all frames instead."""
    blur_px: float = 0.0
    """The standard deviation of a blur, which mixes the vectors of an object with those around its outline."""
    factor: float = 1.0
    """With 0, the model misses all moving objects."""
    includes_camera: bool = False
    arrays: tuple[str, ...] = tuple(SCENE_FLOW_STRIDES)


def predict(
    truth: AnnotatedClip, errors: Errors, seed: int = 0, objects: np.ndarray | None = None
) -> dict[str, np.ndarray]:
    """Returns the stand-in's arrays of scene flow by name, along the world's axes.

    `objects` numbers the pixels for `object_offset_m`; see `number_objects`. Both arrays get equally long offsets.
    """
    rng = np.random.default_rng(seed)
    objects = truth.motion.instances if objects is None else objects
    arrays = {}
    for name in errors.arrays:
        stride = SCENE_FLOW_STRIDES[name]
        vectors = errors.factor * (getattr(truth.motion, name) + _make_noise(truth, errors, stride, rng))
        if errors.blur_px:
            vectors = np.stack([cv2.GaussianBlur(one, (0, 0), errors.blur_px) for one in vectors])
        vectors = vectors + _make_offsets(objects[:-stride:stride], objects.max(), errors, seed)
        if errors.includes_camera:
            vectors = vectors - np.diff(truth.cameras.world_from_cam[::stride, :3, 3], axis=0)[:, None, None]
        arrays[name] = vectors.astype(np.float32)
    return arrays


def number_objects(scene: Scene) -> np.ndarray:
    """Numbers each person and each piece of furniture of a scene (T H W). The room is 0."""
    bodies = scene.world.bodies
    numbers = [0, *(body.instance or len(bodies) + n for n, body in enumerate(bodies))]
    return np.take(numbers, np.stack([hits.body for hits in scene.hits]))


def _make_offsets(objects: np.ndarray, last_object: int, errors: Errors, seed: int) -> np.ndarray:
    directions = np.random.default_rng(seed).normal(size=(len(objects), last_object + 1, 3))
    directions /= np.linalg.norm(directions, axis=-1, keepdims=True)
    offsets = errors.offset_m * directions[:, :1] + errors.object_offset_m * directions
    offsets[:, 0] = errors.offset_m * directions[:, 0]
    return np.stack([offsets[0 if errors.is_steady else n][frame] for n, frame in enumerate(objects)])


def _make_noise(truth: AnnotatedClip, errors: Errors, stride: int, rng: np.random.Generator) -> np.ndarray:
    lengths = np.linalg.norm(truth.motion.steps(stride)[0], axis=-1)
    shape = (len(lengths), 8, 12, 3)
    coarse = rng.standard_t(3, shape) / 3**0.5 if errors.has_outliers else rng.normal(size=shape)
    coarse *= errors.noise * lengths[lengths > 1e-4].mean() / 3**0.5
    noise = np.stack([cv2.resize(one, truth.shape[:0:-1], interpolation=cv2.INTER_CUBIC) for one in coarse])
    if errors.is_along_ray:
        return noise[:1] * (0.3, 0.3, 1.7) * truth.depth.z[:-stride:stride, ..., None] / 4
    return noise[:1] if errors.is_steady else noise


def paint_plain(truth: AnnotatedClip) -> AnnotatedClip:
    """Gives the moving objects one flat color, in which optical flow finds nothing."""
    return replace(truth, rgb=np.where(truth.motion.dynamic[..., None], np.uint8(120), truth.rgb))


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """What `annotate` and `curate` made of a stand-in's vectors."""

    clip: AnnotatedClip
    row: dict
    """The clip's row of the selection."""
    weights: np.ndarray
    """The training weight in all directions of each moving pixel, or 0 if its stored vector is not the stand-in's."""
    dynamic_room_share: float
    unknown_room_share: float

    @property
    def trained_share(self) -> float:
        return float((self.weights >= 0.25).mean())

    @property
    def is_whole(self) -> bool:
        """Whether the clip is kept with all labels but the objects' scene flow, so that the model cost nothing else."""
        return self.row["keep"] and {"cameras", "depth", "dynamic"} <= set(self.row["trusted"])


def run(folder: Path, truth: AnnotatedClip, vectors: dict[str, np.ndarray]) -> Outcome:
    """Imports the vectors with true depth and cameras, and runs the real `annotate` and `curate` on them."""
    return run_all(folder, [(truth, vectors)])[0]


def run_all(folder: Path, cases: Sequence[tuple[AnnotatedClip, dict[str, np.ndarray]]]) -> list[Outcome]:
    """Does the same for several clips of one size, which go into one dataset folder as the results of one model."""
    (folder / "model").mkdir()
    for n, (truth, vectors) in enumerate(cases):
        cameras = {"poses": truth.cameras.world_from_cam, "intrinsics": truth.cameras.intrinsics}
        np.savez(
            folder / f"model/{n:03}.npz", video=truth.rgb, fps=truth.fps, depth=truth.depth.z, **cameras, **vectors
        )

    out = folder / "out"
    first, _ = cases[0]
    num_frames, height, width = first.shape
    cut = {"fps": first.fps, "frames": num_frames, "min_frames": num_frames, "height": height, "width": width}
    options = (f"--set=cut.{name}={value}" for name, value in cut.items())
    command.terminal_output("annotate", f"npz:{folder / 'model'}", out, "--recipe=embedded", "--inline", *options)
    options = "--set=report.previews=0", f"--set=min_frames={num_frames}", "--set=duplicates=null"
    command.terminal_output("curate", out, *options, code=None)  # it fails if no clip is kept

    rows = {row["clip_id"]: row for row in pq.read_table(out / "selection.parquet").to_pylist()}
    clips = sorted(read_clips(out), key=lambda clip: clip.source)
    return [_compare(clip, rows[clip.id], *case) for clip, case in zip(clips, cases, strict=True)]


def _compare(clip: AnnotatedClip, row: dict, truth: AnnotatedClip, vectors: dict[str, np.ndarray]) -> Outcome:
    true_lengths = np.linalg.norm(truth.motion.key_scene_flow, axis=-1)
    exclusions = kept.exclusions_in(row, Frames(0, len(clip.rgb) - 1))
    weights = LabelWeights(kept.mark_behind_scene(clip, row), exclusions).scene_flow(KEY_STRIDE).along

    stored = clip.motion.key_scene_flow @ truth.cameras.world_from_cam[0, :3, :3].T
    misses = np.linalg.norm(stored - vectors.get("key_scene_flow", truth.motion.key_scene_flow), axis=-1)
    is_of_model = clip.motion.dynamic[:-KEY_STRIDE:KEY_STRIDE] & (misses < 0.1 * true_lengths)
    return Outcome(
        clip=clip,
        row=row,
        weights=(weights * is_of_model)[true_lengths > MIN_MOTION_M],
        dynamic_room_share=float(clip.motion.dynamic[~truth.motion.dynamic].mean()),
        unknown_room_share=float(clip.motion.unknown[~truth.motion.dynamic].mean()),
    )
