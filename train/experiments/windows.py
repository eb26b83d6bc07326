"""Experimental: clips longer than the model's window. Each window continues the frames that it shares with the one before.

All windows are put into one world. A model that warps or renders shows there what earlier frames saw, so what left the view
looks the same when it comes back; other models forget it. `Drift` measures how well each window continues the one before.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
from jaxtyping import Float, UInt8
from torch import Tensor

from ...shared import camera
from ...shared.clip import KEY_STRIDE, AnnotatedClip
from ...shared.errors import InputError
from ...shared.geometry import metrics, warp
from ..data import sample
from ..encoding import latents
from ..generate import sampling
from ..generate.sampling import NOTHING, Requested, Sampler, denoise
from ..models import dit
from ..models.world_model import Models
from . import splatting
from .detail import downscale_video


@dataclass(frozen=True, kw_only=True)
class Drift:
    """How much a window disagrees with the one before on the frames that they share."""

    color: float
    """Mean absolute difference of colors, in 0..1."""
    depth: float
    """Median absolute difference of log depth, after scaling."""
    scale: float
    """Factor on the window's lengths that fits its depth to the window before."""
    position: float
    """Distance of the two cameras at the end of the overlap, in median depths."""
    angle_deg: float
    """Angle in degrees between the two cameras at the end of the overlap."""


@torch.no_grad()
def generate_long(
    models: Models,
    image: UInt8[np.ndarray, "H W 3"],
    prompts: Sequence[str],
    *,
    num_windows: int,
    overlap: int,
    frames: int,
    height: int,
    width: int,
    sampler: Sampler,
    conditions: Requested = NOTHING,
) -> tuple[AnnotatedClip, list[Drift]]:
    """A clip of `num_windows` windows of `frames`, neighbors sharing `overlap` frames (4N + 1), and the drift at each seam.

    Each window has its own prompt; the last one holds for all that follow. So does the last value of a condition.

    Raises InputError for sizes that are not the model's, and for overlaps that do not end at a latent frame.
    """
    models.check_size(frames, height, width)
    if not 1 <= overlap < frames or (overlap - 1) % KEY_STRIDE:
        raise InputError(
            f"windows of {frames} frames overlap by {overlap}, but --overlap must be 1, 5, 9, ... and less than {frames}."
        )
    first = sample.image(image, height, width).to(models.device)
    clip = None
    drifts = []
    fixed = None
    for number in range(num_windows):
        prompt = prompts[min(number, len(prompts) - 1)]
        window_sampler = replace(sampler, seed=sampler.seed + number)
        of_window = {name: cut_values(values, number, frames, overlap) for name, values in conditions.items()}
        z0 = denoise(models, first, prompt, frames, window_sampler, fixed, of_window)
        window = sampling.decode(models, z0, first, prompt, window_sampler)
        if clip is None:
            clip = window
        else:
            drift, window = _align(clip, window, overlap)
            if sampler.render and (models.config.warp or models.renderer is not None):
                window = _recall(clip, window, overlap)
            clip = join(clip, window, overlap)
            drifts = [*drifts, drift]
        shown = sample.unit(torch.from_numpy(window.rgb[None, -overlap:])).to(models.device)
        first = shown[0, 0]
        # fewer frames fill no latent, and do not say what moves: the next window only begins with them
        if overlap > KEY_STRIDE * models.config.output_factor:
            fixed = _encode_overlap(models, z0, shown)
    assert clip is not None
    return replace(clip, caption=", then ".join(prompts), scores={**clip.scores, **_worst(drifts)}), drifts


def cut_values(values: np.ndarray, window: int, frames: int, overlap: int) -> np.ndarray:
    """Returns a condition's values for the frames of one window. Frames beyond the end repeat the last value."""
    return values.take(window * (frames - overlap) + np.arange(frames), axis=0, mode="clip")


def _worst(drifts: list[Drift]) -> dict[str, float]:
    """The largest value of each measure over all seams, as scores. The worst scale is the one furthest from 1."""
    if not drifts:
        return {}
    worst = {name: max(vars(drift)[name] for drift in drifts) for name in ("color", "depth", "position", "angle_deg")}
    worst["scale"] = max((drift.scale for drift in drifts), key=lambda scale: abs(np.log(scale)))
    return {f"drift_{name}": float(value) for name, value in worst.items()}


def count(frames: int, window: int, overlap: int) -> int:
    """The number of windows that hold `frames`. Raises InputError, with the nearest length, unless the last is a latent frame."""
    if frames < 1 + KEY_STRIDE or (frames - 1) % KEY_STRIDE:
        nearest = 1 + KEY_STRIDE * max(1, round((frames - 1) / KEY_STRIDE))
        raise InputError(f"A video cannot have {frames} frames: expected {KEY_STRIDE}N + 1, the nearest is {nearest}")
    return max(1, math.ceil((frames - overlap) / max(window - overlap, 1)))


def _encode_overlap(
    models: Models, z0: Float[Tensor, "1 F Z h w"], shown: Float[Tensor, "1 M H W 3"]
) -> Float[Tensor, "1 N Z h w"]:
    """The latents of the frames that the next window shares with this one. Their RGB comes from the finished clip.

    They are encoded again, because a latent depends on the frames before it.
    """
    videos = [downscale_video(shown, models.config.output_factor)]
    length = videos[0].shape[1]
    if dit.has_geometry(models.dit):
        geometry = latents.decode(models.vae, z0[:, :, models.base.channels :])
        videos.append(geometry[:, -length:].clamp(-1, 1))
    whole = length - (length - 1) % KEY_STRIDE
    return torch.cat([latents.encode(models.vae, video[:, :whole]).mean for video in videos], dim=2)


def _recall(before: AnnotatedClip, after: AnnotatedClip, overlap: int) -> AnnotatedClip:
    """The later window, in the earlier one's world. Static regions outside its first frame get their earlier colors."""
    assert after.cameras is not None and after.motion is not None  # noqa: PT018
    cameras = [torch.tensor(one[None]).float() for one in (after.cameras.world_from_cam, after.cameras.intrinsics)]

    def seen_from(clip: AnnotatedClip, t: int) -> tuple[Tensor, Tensor, Tensor]:
        """Warps frame t of a clip into each frame of the window: its colors, where it is in view, and where it is static."""
        assert clip.depth is not None and clip.cameras is not None and clip.motion is not None  # noqa: PT018
        parts = clip.depth.z, clip.cameras.world_from_cam, clip.cameras.intrinsics
        points = camera.pointmap(*(torch.tensor(part[t : t + 1]).float() for part in parts))
        static = torch.tensor(clip.motion.static(t) & clip.depth.valid[t])
        layer = splatting.splat(points[None], static[None], *cameras)
        shown = warp.sample(
            torch.cat((torch.tensor(clip.rgb[t]), ~static[..., None]), -1).float(), layer.source_uv()[0]
        )
        inside = warp.in_bounds(layer.source_uv()[0], *clip.shape[1:])
        is_static = inside & layer.is_covered()[0] & (shown[..., 3] == 0)
        return shown[..., :3].round().byte(), inside, is_static

    _, in_view, _ = seen_from(after, 0)
    rgb = torch.tensor(after.rgb)
    known = in_view | torch.tensor(after.motion.dynamic)
    for key in range(0, len(before.rgb) - overlap, KEY_STRIDE):
        colors, _, is_static = seen_from(before, key)
        rgb = torch.where((is_static & ~known)[..., None], colors, rgb)
        known = known | is_static
    return replace(after, rgb=rgb.numpy())


def _align(before: AnnotatedClip, after: AnnotatedClip, overlap: int) -> tuple[Drift, AnnotatedClip]:
    """Brings the later window into the earlier one's world and unit, by the depth and the first camera of the overlap."""
    assert before.depth is not None and before.cameras is not None  # noqa: PT018
    assert after.depth is not None and after.cameras is not None  # noqa: PT018
    valid = before.depth.valid[-overlap:] & after.depth.valid[:overlap]
    log_ratio = np.log(before.depth.z[-overlap:][valid]) - np.log(after.depth.z[:overlap][valid])
    if not log_ratio.size:  # the overlap shows only sky
        log_ratio = np.zeros(1)
    scale = float(np.exp(np.median(log_ratio)))
    unit = np.median(before.depth.z[before.depth.valid]) if before.depth.valid.any() else 1.0
    aligned = transform(after, before.cameras.world_from_cam[-overlap], scale)
    assert aligned.cameras is not None
    before_from_after = np.linalg.inv(before.cameras.world_from_cam[-1]) @ aligned.cameras.world_from_cam[overlap - 1]
    drift = Drift(
        color=float(np.abs(before.rgb[-overlap:].astype(float) - after.rgb[:overlap]).mean() / 255),
        depth=float(np.median(np.abs(log_ratio - np.median(log_ratio)))),
        scale=scale,
        position=float(np.linalg.norm(before_from_after[:3, 3]) / unit),
        angle_deg=float(metrics.angle_deg(torch.from_numpy(before_from_after[:3, :3]))),
    )
    return drift, aligned


def transform(clip: AnnotatedClip, world_from_window: np.ndarray, scale: float) -> AnnotatedClip:
    """The clip in another world frame, with all lengths multiplied by `scale`."""
    assert clip.depth is not None and clip.cameras is not None and clip.motion is not None  # noqa: PT018
    poses = clip.cameras.world_from_cam.copy()
    poses[:, :3, 3] *= scale
    rotation = (world_from_window[:3, :3] * scale).astype(np.float32)
    scene_flow = {"scene_flow": clip.motion.scene_flow @ rotation.T}
    if clip.motion.key_scene_flow is not None:
        scene_flow["key_scene_flow"] = clip.motion.key_scene_flow @ rotation.T
    return clip.with_(
        depth=replace(clip.depth, z=clip.depth.z * np.float32(scale)),
        cameras=replace(clip.cameras, world_from_cam=world_from_window @ poses),
        motion=replace(clip.motion, **scene_flow),
    )


def join(before: AnnotatedClip, after: AnnotatedClip, overlap: int) -> AnnotatedClip:
    """Joins all of the earlier clip and the frames of the later that do not overlap. Arrays that the later lacks are dropped."""
    pairs = len(after.rgb) - 1
    # the length of an array says whether it has an entry for each frame, each pair of frames, or each pair of latent frames
    shared = {pairs + 1: overlap, pairs: overlap - 1, pairs // KEY_STRIDE: (overlap - 1) // KEY_STRIDE}

    def extend(old: np.ndarray, new: np.ndarray | None) -> np.ndarray | None:
        return None if new is None else np.concatenate((old, new[shared[len(new)] :]))

    joined: dict[str, Any] = {"rgb": extend(before.rgb, after.rgb)}
    for slot in ("depth", "cameras", "flow", "key_flow", "motion"):
        if (label := getattr(before, slot)) is not None:
            arrays = {name: array for name, array in vars(label).items() if isinstance(array, np.ndarray)}
            later = vars(getattr(after, slot))
            joined[slot] = replace(label, **{name: extend(array, later[name]) for name, array in arrays.items()})
    if before.overlay is not None or after.overlay is not None:
        old, new = (np.zeros(clip.shape, bool) if clip.overlay is None else clip.overlay for clip in (before, after))
        joined["overlay"] = extend(old, new)
    return replace(before, frames=np.arange(len(joined["rgb"])), **joined)


def shorten(clip: AnnotatedClip, frames: int) -> AnnotatedClip:
    """Keeps the first frames of a clip, 4N + 1 of them."""
    return clip.cut(0, frames - 1).with_(scores=clip.scores)
