"""Measures of generated clips: VBench's formulas, Fréchet distances, errors of geometry, and the signs of three known failures.

The caller provides the networks (features of frames, frames between frames); nothing is downloaded.
Convention: features have one row for each frame; flow is in pixels; lengths are in units of the clip's median depth.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from itertools import pairwise

import numpy as np
import torch
from jaxtyping import Bool, Float, UInt8
from torch import Tensor
from torch.nn import functional as F

from shared import camera
from shared.clip import KEY_STRIDE, AnnotatedClip
from shared.errors import InputError
from shared.geometry import align, metrics, warp
from train.models import outputs

MIN_DEPTH_SHARE = 0.5
"""Object motion is unknown if the share of pixels with depth is smaller."""
MIN_CAMERA_PATH = 0.02
"""Length of the camera's path, in median depths, below which the camera counts as static."""
MAX_FLOW_GAP = 0.01
"""The largest `flow_gap` of a consistent clip, in image diagonals; see `find_signatures`."""
MAX_DEPTH_GAP = 0.05
"""The largest `depth_gap` of a consistent clip; see `find_signatures`."""
MAX_LEAK = 0.2
"""The most scene flow that static pixels may have; see `outputs.scene_flow_leak`."""

Frames = UInt8[np.ndarray, "T H W 3"]
Features = Float[Tensor, "T D"]


Backbone = Callable[[Frames], Features]
"""Computes features of every frame: DINO ViT-B/16 for subjects, CLIP ViT-B/32 and DreamSim for backgrounds."""
Interpolator = Callable[[Frames], Frames]
"""Makes the frame between each two neighboring ones: AMT-S in VBench."""


def sampled_frames(num_frames: int, fps: float) -> list[int]:
    """The frames that VBench compares: about eight a second by the frame rate of the file."""
    return list(range(0, num_frames, max(1, round(fps / 8))))


def sum_between_sampled(
    motion: Float[np.ndarray, "P H W 2"], flow: Float[np.ndarray, "P H W 2"], fps: float
) -> Float[np.ndarray, "Q H W 2"]:
    """Sums `motion` (the flow, or a part of it) along the flow, from each sampled frame to the next. At 8 fps nothing is summed.

    VBench runs its network on the sampled frames instead; this needs no network.
    """
    frames = sampled_frames(len(flow) + 1, fps)
    if len(frames) == len(flow) + 1:
        return motion
    steps, flow_steps = torch.tensor(motion), torch.tensor(flow)
    sums = []
    for start, end in pairwise(frames):
        path, total = flow_steps[start : start + 1], steps[start : start + 1]
        for t in range(start + 1, end):
            uv = warp.targets(path)
            path, total = path + warp.sample(flow_steps[t : t + 1], uv), total + warp.sample(steps[t : t + 1], uv)
        sums.append(total)
    return torch.cat(sums).numpy() if sums else motion[:0]


def is_dynamic(flow: Float[np.ndarray, "P H W 2"]) -> bool:
    """VBench's rule for one video, on flow between neighboring sampled frames.

    A pair moves if the mean of its ⌊0.05 HW⌋ longest vectors exceeds 6 · min(H, W) / 256 pixels; of N = P + 1 frames, round(N / 4)
    pairs must move (halves to even). A clip in which only the camera moves is dynamic too: see `object_flow`.
    """
    pairs, height, width = flow.shape[:3]
    lengths = torch.from_numpy(np.ascontiguousarray(flow)).norm(dim=-1).flatten(1)
    fastest = lengths.topk(max(1, int(0.05 * height * width)), dim=1).values.mean(1)
    moving = int((fastest > 6 * min(height, width) / 256).sum())
    return pairs > 0 and moving >= round(4 * (pairs + 1) / 16)


def object_flow(clip: AnnotatedClip) -> tuple[Float[np.ndarray, "P H W 2"], Bool[np.ndarray, "P H W"]]:
    """Flow minus the part that the camera's motion causes, and where depth is valid; elsewhere it is 0.

    Raises InputError for a clip without depth, cameras and flow.
    """
    if clip.depth is None or clip.cameras is None or clip.flow is None:
        raise InputError(f"{clip.id}: object motion needs depth, cameras and flow")
    world_from_cam = torch.tensor(clip.cameras.world_from_cam)
    next_from_this = camera.invert(world_from_cam[1:]) @ world_from_cam[:-1]
    intrinsics, valid = torch.tensor(clip.cameras.intrinsics), torch.tensor(clip.depth.valid[:-1])
    remainder, known = np.zeros_like(clip.flow.forward), np.zeros_like(clip.depth.valid[:-1])
    for t in range(len(remainder)):  # one by one, to save memory on large clips
        this = slice(t, t + 1)
        z = torch.tensor(clip.depth.z[this]).double().clamp_min(1e-6)
        rigid, z_next = camera.rigid_flow(z, next_from_this[this], intrinsics[this], intrinsics[t + 1 : t + 2])
        usable = valid[this] & (z_next > 1e-6)
        known[this] = usable
        remainder[this] = torch.where(usable[..., None], torch.tensor(clip.flow.forward[this]) - rigid, 0)
    return remainder, known


def is_object_dynamic(clip: AnnotatedClip) -> bool | None:
    """VBench's rule on `object_flow`. None means unknown: the clip lacks depth, cameras or flow, or most pixels have no depth."""
    if clip.depth is None or clip.cameras is None or clip.flow is None:
        return None
    remainder, known = object_flow(clip)
    if known.size == 0 or known.mean() < MIN_DEPTH_SHARE:
        return None
    return is_dynamic(sum_between_sampled(remainder, clip.flow.forward, clip.fps))


def consistency(features: Features) -> float:
    """Subject (DINO) or background (CLIP) consistency: mean over frames i >= 1 of (cos(i, i-1)⁺ + cos(i, 0)⁺) / 2."""
    unit = F.normalize(features.double(), dim=-1)
    to_previous, to_first = (unit[1:] * unit[:-1]).sum(-1), unit[1:] @ unit[0]
    return float((to_previous.clamp_min(0) + to_first.clamp_min(0)).mean() / 2)


def faithfulness(image: Float[Tensor, "1 D"], features: Features) -> float:
    """Image-to-video subject (DINO) or background (DreamSim): 0.4 max_i cos(x0, i)⁺ + 0.3 mean + 0.3 min of cos(i, i+1)⁺.

    `image` holds the features of the image that the video was made from.
    """
    unit = F.normalize(features.double(), dim=-1)
    to_image = (unit @ F.normalize(image.double(), dim=-1)[0]).clamp_min(0)
    to_previous = (unit[1:] * unit[:-1]).sum(-1).clamp_min(0)
    return float(0.4 * to_image.max() + 0.3 * to_previous.mean() + 0.3 * to_previous.min())


def smoothness(rgb: Frames, interpolate: Interpolator) -> float:
    """Motion smoothness: every odd frame against the one interpolated from its even neighbors, (255 - mean |ΔI|) / 255."""
    even = rgb[::2]
    odd = rgb[1::2][: len(even) - 1]
    return float((255 - np.abs(interpolate(even).astype(np.float64) - odd.astype(np.float64)).mean()) / 255)


class Gaussian:
    """Mean and covariance of features that are added in parts and not kept in memory."""

    def __init__(self) -> None:
        self.count, self.mean, self.scatter = 0, torch.zeros(()), torch.zeros(())

    def add(self, features: Float[Tensor, "N D"]) -> None:
        features = features.double()
        count, mean = len(features), features.mean(0)
        shift, total, centered = mean - self.mean, self.count + count, features - mean
        self.scatter = self.scatter + centered.T @ centered + shift.outer(shift) * (self.count * count / total)
        self.mean = self.mean + shift * (count / total)
        self.count = total

    @property
    def covariance(self) -> Float[Tensor, "D D"]:
        """The unbiased estimate, which divides by N - 1."""
        return self.scatter / (self.count - 1)


def frechet(real: Gaussian, generated: Gaussian) -> float:
    """Fréchet distance of two sets of features (FID, FVD). Few samples bias it upwards, so report their number.

    |μ - μ'|² + Tr(Σ + Σ' - 2 (Σ Σ')^½); the trace of the root is the sum of the roots of the eigenvalues of Σ^½ Σ' Σ^½.
    """
    if min(real.count, generated.count) < 2:
        raise InputError(
            f"a Fréchet distance of {real.count} and {generated.count} samples: expected at least two of each"
        )
    first, second = real.covariance, generated.covariance
    values, vectors = torch.linalg.eigh(first)
    root = vectors * values.clamp_min(0).sqrt() @ vectors.T
    trace_of_root = torch.linalg.eigvalsh(root @ second @ root).clamp_min(0).sqrt().sum()
    distance = (real.mean - generated.mean).square().sum() + first.trace() + second.trace() - 2 * trace_of_root
    return max(0.0, float(distance))  # with fewer samples than features, the roots of rounding errors add up


def measure_geometry(clip: AnnotatedClip, reference: AnnotatedClip) -> dict[str, float]:
    """Errors of a generated clip's depth and cameras against `reference`, the same clip with labels estimated from its pixels.

    Depth is compared after the clip's median scale, and after a scale and shift (`_fitted`); cameras after a similarity: ATE, and
    RTE and RRE from frame to frame. `length` (in median depths) and `rotation_deg` are the motion of the reference's camera,
    because a static camera is easy to match. Raises InputError if no depth can be compared.
    """
    if clip.depth is None or clip.cameras is None or reference.depth is None or reference.cameras is None:
        raise InputError(f"{clip.id}: the geometry metrics need depth and cameras of the clip and of its reference")
    both = torch.from_numpy(clip.depth.valid & reference.depth.valid)
    if not reference.depth.valid.any() and reference.cameras.degenerate:
        raise InputError(
            f"{clip.id}: depth cannot be estimated from its frames, whose cameras are flagged {reference.cameras.degenerate}"
        )
    if not both.any():
        raise InputError(f"{clip.id}: clip and reference share no pixel with valid depth")
    ours, theirs = torch.tensor(clip.depth.z)[both].double(), torch.tensor(reference.depth.z)[both].double()
    scaled = metrics.scaled_depth(ours, theirs)
    stride = max(1, len(ours) // 100_000)
    scale, shift = align.lad_scale_shift(ours[::stride], theirs[::stride])
    fitted = metrics.depth(ours * scale + shift, theirs)
    unit = float(theirs.median())
    poses = metrics.cameras(
        torch.tensor(clip.cameras.world_from_cam), torch.tensor(reference.cameras.world_from_cam), scene_depth=unit
    )
    return {
        "log_rmse": scaled["log_rmse"],
        "delta_1.25": scaled["delta_1"],
        "log_rmse_fitted": fitted["log_rmse"],
        "delta_1.25_fitted": fitted["delta_1"],
        "ate": poses["ate"] / unit,
        "rte": poses["rpe_translation"] / unit,
        "rre_deg": poses["rpe_rotation_deg"],
        "length": poses["path"] / unit,
        "rotation_deg": poses["rotation_deg"],
        "near_still": poses["near_still"],
    }


@dataclass(frozen=True, kw_only=True)
class Signatures:
    """Which of the three known failures a clip shows, and the measures that decide it."""

    measures: Mapping[str, float]
    static_collapse: bool
    """Neither the image nor the camera moves."""
    geometric_inconsistency: bool
    """Depth, cameras and scene flow do not explain the flow, or the depths of two views contradict each other."""
    camera_scene_confusion: bool
    """Static pixels have scene flow."""


def find_signatures(clip: AnnotatedClip) -> Signatures:
    """Looks for the known failures in a clip. Raises InputError unless it has depth, cameras, flow, key flow and motion.

    `flow_gap` is the median of |π(P + F3d) - (u + F2d)| over key pairs, in image diagonals; `depth_gap` the median relative
    difference between a static point's z in the next latent frame and the depth there; `leak` see `outputs.scene_flow_leak`;
    `length` the camera's path in median depths.
    """
    if clip.depth is None or clip.cameras is None or clip.flow is None or clip.motion is None:
        raise InputError(f"{clip.id}: the failure signatures need depth, cameras, flow and motion")
    if not clip.depth.valid.any():
        raise InputError(f"{clip.id}: has no pixel with valid depth, expected some to measure lengths by")
    flow_gap, depth_gap = _key_gaps(clip)
    unit = float(np.median(clip.depth.z[clip.depth.valid]))
    measures = {
        "dynamic": float(is_dynamic(sum_between_sampled(clip.flow.forward, clip.flow.forward, clip.fps))),
        "length": metrics.path_length(torch.tensor(clip.cameras.world_from_cam)) / unit,
        "flow_gap": flow_gap,
        "depth_gap": depth_gap,
        "leak": clip.scores.get("scene_flow_leak", _scene_flow_leak(clip, unit)),
    }
    if (moves := is_object_dynamic(clip)) is not None:
        measures["object_dynamic"] = float(moves)
    return Signatures(
        measures=measures,
        static_collapse=not measures["dynamic"] and measures["length"] < MIN_CAMERA_PATH,
        geometric_inconsistency=flow_gap > MAX_FLOW_GAP or depth_gap > MAX_DEPTH_GAP,
        camera_scene_confusion=measures["leak"] > MAX_LEAK,
    )


def measure_quality(
    clip: AnnotatedClip,
    *,
    image: UInt8[np.ndarray, "H W 3"] | None = None,
    subject: Backbone | None = None,
    image_subject: Backbone | None = None,
    background: Backbone | None = None,
    image_background: Backbone | None = None,
    interpolate: Interpolator | None = None,
) -> dict[str, float]:
    """The columns of Table 1 for one clip, as far as the networks and the clip's flow are given.

    `image` is the image that the clip was made from; by default its first frame.
    VBench takes CLIP for background consistency (`background`) and DreamSim for i2v background (`image_background`).
    """
    scores: dict[str, float] = {}
    if clip.flow is not None:
        scores["dynamic"] = float(is_dynamic(sum_between_sampled(clip.flow.forward, clip.flow.forward, clip.fps)))
    if (moves := is_object_dynamic(clip)) is not None:
        scores["object dynamic"] = float(moves)
    if interpolate is not None:
        scores["m.s."] = smoothness(clip.rgb, interpolate)
    for column, backbone in (("i2v-s", image_subject), ("i2v-b", image_background)):
        if backbone is not None:
            features = backbone(clip.rgb)
            scores[column] = faithfulness(features[:1] if image is None else backbone(image[None]), features)
    for column, backbone in (("s.c.", subject), ("b.c.", background)):
        if backbone is not None:
            scores[column] = consistency(backbone(clip.rgb))
    return scores


def _scene_flow_leak(clip: AnnotatedClip, unit: float) -> float:
    assert clip.motion is not None
    if clip.motion.key_scene_flow is None:
        return 0.0
    dynamic = torch.tensor(clip.motion.dynamic[::KEY_STRIDE][:-1])
    return outputs.scene_flow_leak(torch.tensor(clip.motion.key_scene_flow), dynamic, unit)


def _key_gaps(clip: AnnotatedClip) -> tuple[float, float]:
    """The `flow_gap` and `depth_gap` of `find_signatures`."""
    assert clip.depth is not None
    assert clip.cameras is not None
    assert clip.motion is not None
    if clip.key_flow is None or clip.motion.key_scene_flow is None:
        raise InputError(f"{clip.id}: geometric consistency needs key flow and key scene flow")
    keys = slice(None, None, KEY_STRIDE)
    world_from_cam = torch.tensor(clip.cameras.world_from_cam[keys])
    intrinsics = torch.tensor(clip.cameras.intrinsics[keys])
    z, valid = torch.tensor(clip.depth.z[keys]).double(), torch.tensor(clip.depth.valid[keys])
    moved = camera.pointmap(z, world_from_cam, intrinsics)[:-1] + torch.tensor(clip.motion.key_scene_flow)
    p_next = camera.transform(camera.invert(world_from_cam[1:])[:, None, None], moved)
    uv = camera.project(torch.where(p_next[..., 2:] > 1e-6, p_next, 1.0), intrinsics[1:, None, None])
    flow_uv = warp.targets(torch.tensor(clip.key_flow.forward).double())
    height, width = z.shape[1:]
    known = valid[:-1] & (p_next[..., 2] > 1e-6)
    flow_gap = (uv - flow_uv).norm(dim=-1)[known] / float(np.hypot(height, width))
    z_next = warp.sample(z[1:, ..., None], uv)[..., 0]
    static = known & ~torch.tensor(clip.motion.dynamic[keys])[:-1] & warp.in_bounds(uv, height, width)
    depth_gap = ((z_next - p_next[..., 2]).abs() / p_next[..., 2].clamp_min(1e-6))[static]
    return _median(flow_gap), _median(depth_gap)


def _median(values: Tensor) -> float:
    return float(values.median()) if len(values) else float("inf")
