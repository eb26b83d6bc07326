"""Generates clips that are longer than the model's own, as overlapping windows of frames. This is experimental.

Each window starts from the last frames of the one before, and is aligned to its world frame. If the model warps or
renders its video, regions that come back into view are repainted from earlier frames. Other models invent them anew.
`Drift` measures how well each window continues the one before.
"""

import logging
from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch
from jaxtyping import Float, UInt8
from torch import Tensor

from ...shared import camera
from ...shared.arrays import ArraySpec
from ...shared.clip import KEY_STRIDE, AnnotatedClip, arrays_of, map_arrays, time_axis_lengths
from ...shared.geometry import metrics, warp
from ...shared.labels.similarity import transform
from ..config import Size
from ..data import sample
from ..encoding import latents
from ..generate import sampling
from ..generate.sampling import NOTHING, Requested, Sampler, denoise
from ..generate.windowing import cut_values
from ..models import dit
from ..models.world_model import Models
from . import splatting
from .detail import downscale_video

log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class Drift:
    """Measures how much two consecutive windows of a long generated video disagree on their overlapping frames."""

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
def start_long(
    models: Models,
    image: UInt8[np.ndarray, "H W 3"],
    prompts: Sequence[str],
    size: Size,
    sampler: Sampler,
    *,
    num_windows: int,
    overlap: int,
    conditions: Requested = NOTHING,
) -> sampling.PendingClip:
    """Generates a long clip as `num_windows` overlapping windows, each of which continues the one before.

    Each window has the given size, and shares `overlap` (4N + 1) frames with the next. It has its own prompt; the
    last prompt holds for all that follow, and so does the last value of a condition.

    The returned function labels the last window, on the CPU and in any thread. It gives the joined clip, whose
    scores hold the worst drift between neighboring windows.
    """
    frames = size.frames
    first_frame = sample.image(image, size.height, size.width).to(models.device)
    restores = sampler.render and (models.config.warp or models.renderer is not None)
    clip = None
    drifts = []
    overlap_latents = None

    def start_window(number: int) -> tuple[Tensor, sampling.PendingClip]:
        prompt = prompts[min(number, len(prompts) - 1)]
        window_sampler = replace(sampler, seed=sampler.seed + number)
        window_conditions = {name: cut_values(values, number, frames, overlap) for name, values in conditions.items()}
        z0 = denoise(models, first_frame, prompt, frames, window_sampler, overlap_latents, window_conditions)
        return z0, sampling.start_decoding(models, z0, first_frame, prompt, window_sampler)

    for number in range(num_windows - 1):
        z0, finish_window = start_window(number)
        clip, window, drifts = _append(clip, finish_window(), drifts, overlap, restores=restores)

        overlap_rgb = sample.normalize_rgb(torch.from_numpy(window.rgb[None, -overlap:])).to(models.device)
        first_frame = overlap_rgb[0, 0]
        # A shorter overlap fills no latent frame that shows motion, so the next window gets only its first frame.
        if overlap > KEY_STRIDE * models.config.output_factor:
            overlap_latents = _encode_overlap(models, z0, overlap_rgb)

    _, finish_last_window = start_window(num_windows - 1)

    def finish() -> AnnotatedClip:
        whole, _, all_drifts = _append(clip, finish_last_window(), drifts, overlap, restores=restores)
        _log_drifts(all_drifts)
        scores = {**whole.scores, **_worst_drift_scores(all_drifts)}
        return replace(whole, caption=", then ".join(prompts), scores=scores)

    return finish


def _append(
    clip: AnnotatedClip | None, window: AnnotatedClip, drifts: list[Drift], overlap: int, *, restores: bool
) -> tuple[AnnotatedClip, AnnotatedClip, list[Drift]]:
    """Continues a clip with a window. Returns the longer clip, the window as it was joined, and all drifts so far.

    With `restores`, regions that come back into view are repainted from earlier frames.
    """
    if clip is None:
        return window, window, drifts

    drift, window = _align(clip, window, overlap)
    if restores:
        window = _restore_revisited_regions(clip, window, overlap)
    return join(clip, window, overlap), window, [*drifts, drift]


def _log_drifts(drifts: list[Drift]) -> None:
    for window_number, drift in enumerate(drifts, 1):
        differences = ", ".join(f"{name} {value:.3g}" for name, value in vars(drift).items())
        log.debug(f"Windows {window_number} and {window_number + 1} differ in their shared frames by: {differences}")


def _worst_drift_scores(drifts: list[Drift]) -> dict[str, float]:
    """Returns the worst mismatch of each kind between consecutive windows of a long video, as scores of the clip.

    The worst scale is the factor farthest from 1.
    """
    worst = {name: max(vars(drift)[name] for drift in drifts) for name in ("color", "depth", "position", "angle_deg")}
    worst["scale"] = max((drift.scale for drift in drifts), key=lambda scale: abs(np.log(scale)))
    return {f"drift_{name}": float(value) for name, value in worst.items()}


def _encode_overlap(
    models: Models, z0: Float[Tensor, "1 F Z h w"], overlap_rgb: Float[Tensor, "1 M H W 3"]
) -> Float[Tensor, "1 N Z h w"]:
    """Encodes the last frames of one chunk of a long generated video, as the conditioning for the next chunk.

    `overlap_rgb` holds these frames. Their depth and flow are decoded from the chunk's latents `z0`, and encoded again.
    Slicing `z0` would not work, because each latent depends on the frames before it.
    """
    videos = [downscale_video(overlap_rgb, models.config.output_factor)]
    length = videos[0].shape[1]
    if dit.has_geometry(models.dit):
        geometry = latents.decode(models.vae, z0[:, :, models.base.channels :])
        videos.append(geometry[:, -length:].clamp(-1, 1))

    encodable_length = length - (length - 1) % KEY_STRIDE
    return torch.cat([latents.encode(models.vae, video[:, :encodable_length]).mean for video in videos], dim=2)


def _restore_revisited_regions(before: AnnotatedClip, after: AnnotatedClip, overlap: int) -> AnnotatedClip:
    """Repaints the static regions that come back into view in the clip `after` with their colors from `before`.

    The model has not seen what lies outside the first frame of `after`, and would otherwise invent it anew. Both clips
    must be in the same world frame, and share `overlap` frames.
    """
    assert after.cameras is not None and after.motion is not None  # noqa: PT018
    cameras = [torch.tensor(array[None]).float() for array in (after.cameras.world_from_cam, after.cameras.intrinsics)]

    def warp_frame(clip: AnnotatedClip, t: int) -> tuple[Tensor, Tensor, Tensor]:
        """Warps frame t into every frame of `after`. Returns colors, an in-view mask and a static mask."""
        assert clip.depth is not None and clip.cameras is not None and clip.motion is not None  # noqa: PT018
        labels = clip.depth.z, clip.cameras.world_from_cam, clip.cameras.intrinsics
        points = camera.pointmap(*(torch.tensor(label[t : t + 1]).float() for label in labels))
        static = torch.tensor(clip.motion.static(t) & clip.depth.valid[t])
        layer = splatting.splat(points[None], static[None], *cameras)
        warped = warp.sample(
            torch.cat((torch.tensor(clip.rgb[t]), ~static[..., None]), -1).float(), layer.source_uv()[0]
        )
        inside = warp.in_bounds(layer.source_uv()[0], *clip.shape[1:])
        is_static = inside & layer.is_covered()[0] & (warped[..., 3] == 0)
        return warped[..., :3].round().byte(), inside, is_static

    _, in_view, _ = warp_frame(after, 0)
    rgb = torch.tensor(after.rgb)
    is_final = in_view | torch.tensor(after.motion.dynamic)
    for frame in range(0, len(before.rgb) - overlap, KEY_STRIDE):
        colors, _, is_static = warp_frame(before, frame)
        rgb = torch.where((is_static & ~is_final)[..., None], colors, rgb)
        is_final = is_final | is_static
    return replace(after, rgb=rgb.numpy())


def _align(before: AnnotatedClip, after: AnnotatedClip, overlap: int) -> tuple[Drift, AnnotatedClip]:
    """Aligns the clip `after` to the world frame and scale of `before`, whose last `overlap` frames it repeats.

    The scale is the median depth ratio of these frames, and the pose comes from the first of them. Returns how much the
    two clips disagree on the overlap, and the aligned clip.
    """
    assert before.depth is not None and before.cameras is not None  # noqa: PT018
    assert after.depth is not None and after.cameras is not None  # noqa: PT018

    valid = before.depth.valid[-overlap:] & after.depth.valid[:overlap]
    log_ratio = np.log(before.depth.z[-overlap:][valid]) - np.log(after.depth.z[:overlap][valid])
    if not log_ratio.size:  # the overlap shows only sky
        log_ratio = np.zeros(1)
    scale = float(np.exp(np.median(log_ratio)))
    median_depth = np.median(before.depth.z[before.depth.valid]) if before.depth.valid.any() else 1.0
    aligned = transform(after, before.cameras.world_from_cam[-overlap], scale)
    assert aligned.cameras is not None

    before_from_after = np.linalg.inv(before.cameras.world_from_cam[-1]) @ aligned.cameras.world_from_cam[overlap - 1]
    drift = Drift(
        color=float(np.abs(before.rgb[-overlap:].astype(float) - after.rgb[:overlap]).mean() / 255),
        depth=float(np.median(np.abs(log_ratio - np.median(log_ratio)))),
        scale=scale,
        position=float(np.linalg.norm(before_from_after[:3, 3]) / median_depth),
        angle_deg=float(metrics.angle_deg(torch.from_numpy(before_from_after[:3, :3]))),
    )
    return drift, aligned


def join(before: AnnotatedClip, after: AnnotatedClip, overlap: int) -> AnnotatedClip:
    """Concatenates two clips and their labels in time, skipping the first `overlap` frames of `after`.

    Label arrays that either clip lacks are dropped. So are tracks, because each clip follows other points.
    """
    if before.overlay is not None or after.overlay is not None:
        before, after = (
            replace(clip, overlay=np.zeros(clip.shape, bool)) if clip.overlay is None else clip
            for clip in (before, after)
        )
    later_arrays = dict(arrays_of(after))
    num_shared = time_axis_lengths(overlap)

    def extend(spec: ArraySpec, array: np.ndarray) -> np.ndarray | None:
        if spec.time_axis is None:
            return array
        if spec not in later_arrays:
            return None
        return np.concatenate((array, later_arrays[spec][num_shared[spec.time_axis] :]))

    return map_arrays(before, extend, frames=np.arange(len(before.rgb) + len(after.rgb) - overlap), tracks=None)
