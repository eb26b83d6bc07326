"""Stands in for a 4-D model: true depth, cameras and scene flow with chosen errors, and no mask."""

from dataclasses import dataclass, replace
from pathlib import Path

import cv2
import numpy as np
import pyarrow.parquet as pq

from tests.support import command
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
    factor: float = 1.0
    includes_camera: bool = False
    arrays: tuple[str, ...] = tuple(SCENE_FLOW_STRIDES)


def predict(truth: AnnotatedClip, errors: Errors, seed: int = 0) -> dict[str, np.ndarray]:
    """Returns the stand-in's arrays of scene flow by name, along the world's axes."""
    rng = np.random.default_rng(seed)
    arrays = {}
    for name in errors.arrays:
        stride = SCENE_FLOW_STRIDES[name]
        vectors = errors.factor * (getattr(truth.motion, name) + _make_noise(truth, errors, stride, rng))
        if errors.includes_camera:
            vectors = vectors - np.diff(truth.cameras.world_from_cam[::stride, :3, 3], axis=0)[:, None, None]
        arrays[name] = vectors.astype(np.float32)
    return arrays


def _make_noise(truth: AnnotatedClip, errors: Errors, stride: int, rng: np.random.Generator) -> np.ndarray:
    lengths = np.linalg.norm(truth.motion.steps(stride)[0], axis=-1)
    shape = (len(lengths), 8, 12, 3)
    coarse = rng.standard_t(3, shape) / 3**0.5 if errors.has_outliers else rng.normal(size=shape)
    coarse *= errors.noise * lengths[lengths > 1e-4].mean() / 3**0.5
    noise = np.stack([cv2.resize(one, truth.shape[:0:-1], interpolation=cv2.INTER_CUBIC) for one in coarse])
    if errors.is_along_ray:
        return noise[:1] * (0.3, 0.3, 1.7) * truth.depth.z[:-stride:stride, ..., None] / 4
    return noise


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


def run(folder: Path, truth: AnnotatedClip, vectors: dict[str, np.ndarray]) -> Outcome:
    """Imports the vectors with true depth and cameras, and runs the real `annotate` and `curate` on them."""
    num_frames, height, width = truth.shape
    cameras = {"poses": truth.cameras.world_from_cam, "intrinsics": truth.cameras.intrinsics}
    np.savez(folder / "model.npz", video=truth.rgb, fps=truth.fps, depth=truth.depth.z, **cameras, **vectors)

    out = folder / "out"
    cut = {"fps": truth.fps, "frames": num_frames, "min_frames": num_frames, "height": height, "width": width}
    options = (f"--set=cut.{name}={value}" for name, value in cut.items())
    command.terminal_output("annotate", f"npz:{folder / 'model.npz'}", out, "--recipe=embedded", "--inline", *options)
    options = "--set=report.previews=0", f"--set=min_frames={num_frames}"
    command.terminal_output("curate", out, *options, code=None)  # it fails if the only clip is not kept

    (clip,) = read_clips(out)
    (row,) = pq.read_table(out / "selection.parquet").to_pylist()
    true_lengths = np.linalg.norm(truth.motion.key_scene_flow, axis=-1)
    exclusions = kept.exclusions_in(row, Frames(0, num_frames - 1))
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
