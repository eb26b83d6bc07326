"""Metrics of generated clips: VBench's formulas, Fréchet distances, geometry errors and three failure modes.

The caller provides the networks (features of frames, frames between frames); nothing is downloaded.
Convention: features have one row for each frame; flow is in pixels; lengths are in units of the clip's median depth.
"""

from collections.abc import Callable, Mapping

import numpy as np
import torch
from jaxtyping import Bool, Float, UInt8
from torch import Tensor
from torch.nn import functional as F

from ....shared import camera
from ....shared.clip import KEY_STRIDE, AnnotatedClip
from ....shared.errors import InputError
from ....shared.geometry import align, metrics, warp
from ....train.generate import outputs

SIGNATURES = ("static_collapse", "geometric_inconsistency", "camera_scene_confusion")
"""Three known failures: nothing moves; the geometry contradicts the flow or itself; static pixels have scene flow."""
MIN_OBJECT_AREA = 0.01
"""The share of a frame that must be dynamic to count as object motion. Smaller regions are mostly errors of flow."""
MIN_CAMERA_PATH = 0.02
"""Length of the camera's path, in median depths, below which the camera counts as static."""
MAX_FLOW_GAP = 0.01
"""The largest median gap between projected scene flow and optical flow in a consistent clip, in image diagonals."""
MAX_DEPTH_GAP = 0.05
"""The largest median relative difference between two views' depths of a static point in a consistent clip."""
MAX_STATIC_FLOW_RATIO = 0.2
"""The largest ratio of the mean scene flow of static pixels to that of dynamic pixels in a consistent clip."""

Frames = UInt8[np.ndarray, "T H W 3"]
Features = Float[Tensor, "T D"]
Backbone = Callable[[Frames], Features]
"""Computes features of every frame: DINO ViT-B/16 for subjects, CLIP ViT-B/32 and DreamSim for backgrounds."""
Interpolator = Callable[[Frames], Frames]
"""Interpolates the frame between each two neighboring frames: AMT-S in VBench."""


def frame_step(fps: float) -> int:
    """Returns the stride at which VBench samples frames, which gives about eight per second."""
    return max(1, round(fps / 8))


def sampled_flow(flow: Float[np.ndarray, "P H W 2"], fps: float) -> Float[np.ndarray, "Q H W 2"]:
    """Chains frame-to-frame flow into the flow between the frames that VBench samples, about eight per second.

    VBench itself runs its flow network on the sampled frames instead.
    """
    step = frame_step(fps)
    steps = torch.tensor(flow[: len(flow) // step * step])
    chained = steps[::step]
    if len(steps):
        for offset in range(1, step):
            chained = chained + warp.sample(steps[offset::step], warp.targets(chained))
    return chained.numpy()


def is_dynamic(flow: Float[np.ndarray, "P H W 2"]) -> bool:
    """Decides by VBench's "dynamic degree" rule whether a video moves, given the flow between its sampled frames.

    A frame pair moves if its longest 5 % of flow vectors average more than 6 · min(H, W) / 256 pixels. With N frames,
    round(N / 4) pairs must move. Camera motion counts too, unlike in `has_object_motion`.
    """
    pairs, height, width = flow.shape[:3]
    lengths = torch.from_numpy(np.ascontiguousarray(flow)).norm(dim=-1).flatten(1)
    fastest = lengths.topk(max(1, int(0.05 * height * width)), dim=1).values.mean(1)
    moving = int((fastest > 6 * min(height, width) / 256).sum())
    return moving >= max(1, round((pairs + 1) / 4))


def has_object_motion(dynamic: Bool[np.ndarray, "T H W"]) -> bool:
    """Returns whether moving objects cover `MIN_OBJECT_AREA` in at least a quarter of the frames, VBench's share."""
    return bool(np.mean(dynamic.mean((1, 2)) >= MIN_OBJECT_AREA) >= 0.25)


def consistency(features: Features) -> float:
    """Computes VBench's subject (DINO) or background (CLIP) consistency from the features of a video's frames.

    It is each frame's mean cosine similarity to the previous and the first frame, with negative values set to 0.
    """
    unit = F.normalize(features.double(), dim=-1)
    to_previous = (unit[1:] * unit[:-1]).sum(-1)
    to_first = unit[1:] @ unit[0]
    return float((to_previous.clamp_min(0) + to_first.clamp_min(0)).mean() / 2)


def faithfulness(image: Float[Tensor, "1 D"], features: Features) -> float:
    """Computes VBench's image-to-video consistency from the features of the input image and of the video's frames.

    It weights the best cosine similarity to the image by 0.4, and the mean and the worst similarity of adjacent frames
    by 0.3 each. The subject score uses DINO features, and the background score DreamSim features.
    """
    unit = F.normalize(features.double(), dim=-1)
    to_image = (unit @ F.normalize(image.double(), dim=-1)[0]).clamp_min(0)
    to_previous = (unit[1:] * unit[:-1]).sum(-1).clamp_min(0)
    return float(0.4 * to_image.max() + 0.3 * to_previous.mean() + 0.3 * to_previous.min())


def smoothness(rgb: Frames, interpolate: Interpolator) -> float:
    """Computes VBench's motion smoothness: how well each odd frame is interpolated from its two neighbors."""
    even = rgb[::2]
    odd = rgb[1::2][: len(even) - 1]
    return float((255 - np.abs(interpolate(even).astype(np.float64) - odd.astype(np.float64)).mean()) / 255)


class FeatureStatistics:
    """The running mean and covariance of feature vectors, for FID and FVD. The vectors themselves are not stored."""

    def __init__(self) -> None:
        self.count = 0
        self.mean = torch.zeros(())
        self.scatter = torch.zeros(())

    def add(self, features: Float[Tensor, "N D"]) -> None:
        """Updates the running mean and scatter matrix with a batch of feature vectors."""
        features = features.double()
        count = len(features)
        mean = features.mean(0)
        shift = mean - self.mean
        total = self.count + count
        centered = features - mean
        self.scatter = self.scatter + centered.T @ centered + shift.outer(shift) * (self.count * count / total)
        self.mean = self.mean + shift * (count / total)
        self.count = total

    @property
    def covariance(self) -> Float[Tensor, "D D"]:
        """The unbiased estimate, which divides by N - 1."""
        return self.scatter / (self.count - 1)


def frechet(real: FeatureStatistics, generated: FeatureStatistics) -> float:
    """Computes the Fréchet distance (FID, FVD) of two feature sets: |μ - μ'|² + Tr(Σ + Σ' - 2 (Σ Σ')^½).

    Few samples bias it upwards, so report their number.
    """
    if min(real.count, generated.count) < 2:
        raise InputError(
            f"FID and FVD got {real.count} real and {generated.count} generated samples, expected at least two of each"
        )

    # The trace of the root is the sum of the roots of the eigenvalues of Σ^½ Σ' Σ^½.
    first = real.covariance
    second = generated.covariance
    values, vectors = torch.linalg.eigh(first)
    root = vectors * values.clamp_min(0).sqrt() @ vectors.T
    trace_of_root = torch.linalg.eigvalsh(root @ second @ root).clamp_min(0).sqrt().sum()
    distance = (real.mean - generated.mean).square().sum() + first.trace() + second.trace() - 2 * trace_of_root
    return max(0.0, float(distance))  # with fewer samples than features, the roots of rounding errors add up


def measure_camera_motion(reference: AnnotatedClip) -> dict[str, float]:
    """Measures how far the camera travels (`length`, in median depths) and how much it rotates in total.

    These give context to the camera errors, because a static camera is easy to match.
    """
    if reference.cameras is None:
        return {}
    poses = torch.tensor(reference.cameras.world_from_cam)
    motion = {"rotation_deg": float(metrics.angle_deg(poses[:-1, :3, :3].mT @ poses[1:, :3, :3]).sum())}
    if reference.depth is not None and reference.depth.valid.any():
        motion["length"] = metrics.path_length(poses) / float(np.median(reference.depth.z[reference.depth.valid]))
    elif reference.cameras.source.startswith("flow_ba"):  # its unit is the median depth of its own points
        motion["length"] = metrics.path_length(poses)
    return motion


def measure_geometry(clip: AnnotatedClip, reference: AnnotatedClip) -> dict[str, float]:
    """Compares a clip's generated depth and cameras with those in `reference`, which were estimated from its frames.

    Depth is scored after median scaling, and after fitting a scale and shift (`_fitted`), with δ in percent. Cameras
    are scored by ATE and by frame-to-frame RTE and RRE, after Sim(3) alignment, or SE(3) for a nearly static camera.
    Raises InputError if either clip lacks cameras, or if no depth can be compared.
    """
    if clip.depth is None or clip.cameras is None or reference.depth is None or reference.cameras is None:
        raise InputError(f"{clip.id}: the geometry metrics need depth and cameras, both stored and estimated")
    both = torch.from_numpy(clip.depth.valid & reference.depth.valid)
    if not reference.depth.valid.any() and reference.cameras.degenerate:
        raise InputError(
            f"{clip.id}: depth cannot be estimated from its frames, "
            f"because the estimated cameras are flagged {reference.cameras.degenerate}"
        )
    if not both.any():
        raise InputError(f"{clip.id}: clip and reference share no pixel with valid depth")

    generated_z = torch.tensor(clip.depth.z)[both].double()
    reference_z = torch.tensor(reference.depth.z)[both].double()
    scaled = metrics.scaled_depth(generated_z, reference_z)
    stride = max(1, len(generated_z) // 100_000)
    scale, shift = align.lad_scale_shift(generated_z[::stride], reference_z[::stride])
    fitted = metrics.depth(generated_z * scale + shift, reference_z)

    median_depth = float(reference_z.median())
    pose_errors = metrics.cameras(
        torch.tensor(clip.cameras.world_from_cam),
        torch.tensor(reference.cameras.world_from_cam),
        scene_depth=median_depth,
    )
    return {
        "log_rmse": scaled["log_rmse"],
        "delta_1.25": 100 * scaled["delta_1"],
        "log_rmse_fitted": fitted["log_rmse"],
        "delta_1.25_fitted": 100 * fitted["delta_1"],
        "ate": pose_errors["ate"] / median_depth,
        "rte": pose_errors["rpe_translation"] / median_depth,
        "rre_deg": pose_errors["rpe_rotation_deg"],
        "near_still": pose_errors["near_still"],
    }


def detect_failure_modes(clip: AnnotatedClip) -> dict[str, float]:
    """Checks a generated clip's own labels for three known failure modes, and returns 1 or 0 for each.

    The modes are that nothing moves, that the geometry contradicts the flow or itself, and that static pixels have
    scene flow. The values behind these decisions are returned with the prefix `own`: the flow gap is in image
    diagonals, the depth gap is relative, and the camera's path length is in median depths.

    Raises InputError if a label is missing, or if no depth is valid.
    """
    if clip.depth is None or clip.cameras is None or clip.flow is None or clip.motion is None:
        raise InputError(f"{clip.id}: the geometric consistency metrics need depth, cameras, flow and motion")
    if not clip.depth.valid.any():
        raise InputError(f"{clip.id}: has no pixel with valid depth, so the scale of the scene is unknown")

    flow_gap, depth_gap = _measure_geometric_consistency(clip)
    median_depth = float(np.median(clip.depth.z[clip.depth.valid]))
    dynamic = is_dynamic(sampled_flow(clip.flow.forward, clip.fps))
    length = metrics.path_length(torch.tensor(clip.cameras.world_from_cam)) / median_depth
    scene_flow = torch.tensor(clip.motion.key_scene_flow)
    mask = torch.tensor(clip.motion.dynamic[::KEY_STRIDE][:-1])
    leak = clip.scores.get("scene_flow_leak", outputs.scene_flow_leak(scene_flow, mask, median_depth))

    return {
        "static_collapse": float(not dynamic and length < MIN_CAMERA_PATH),
        "geometric_inconsistency": float(flow_gap > MAX_FLOW_GAP or depth_gap > MAX_DEPTH_GAP),
        "camera_scene_confusion": float(leak > MAX_STATIC_FLOW_RATIO),
        "own dynamic": float(dynamic),
        "own object_dynamic": float(has_object_motion(clip.motion.dynamic)),
        "own length": length,
        "own flow_gap": flow_gap,
        "own depth_gap": depth_gap,
        "own leak": leak,
    }


def measure_quality(
    clip: AnnotatedClip,
    backbones: Mapping[str, Backbone] | None = None,
    interpolate: Interpolator | None = None,
    image: UInt8[np.ndarray, "H W 3"] | None = None,
) -> dict[str, float]:
    """Computes the VBench-style motion and consistency metrics of one clip, and skips those whose inputs are missing.

    Args:
        backbones: The feature extractor of each consistency metric, by the metric's name.
        interpolate: The frame interpolator for motion smoothness.
        image: The image that the clip was generated from. The first frame cannot replace it, because 40 % of each
            image-to-video score would then be perfect.
    """
    scores: dict[str, float] = {}
    if clip.flow is not None:
        scores["dynamic"] = float(is_dynamic(sampled_flow(clip.flow.forward, clip.fps)))
    # where flow fails, as on plain walls, the static scene seems to move
    if clip.motion is not None and clip.cameras is not None and "flow_unreliable" not in clip.cameras.flags:
        scores["object dynamic"] = float(has_object_motion(clip.motion.dynamic))

    if interpolate is not None and len(clip.rgb) > 2:
        scores["m.s."] = smoothness(clip.rgb, interpolate)
    for column, backbone in (backbones or {}).items():
        if not column.startswith("i2v"):
            scores[column] = consistency(backbone(clip.rgb))
        elif image is not None:
            scores[column] = faithfulness(backbone(image[None]), backbone(clip.rgb))
    return scores


def _measure_geometric_consistency(clip: AnnotatedClip) -> tuple[float, float]:
    """Measures whether a clip's depth, cameras, scene flow and optical flow agree, using every fourth frame.

    Returns two median errors. The first is the distance between projected scene flow and optical flow, as a fraction of
    the image diagonal. The second is the relative depth error of reprojected static points. An error is infinite if no
    pixel can be compared.
    """
    assert clip.depth is not None
    assert clip.cameras is not None
    assert clip.motion is not None
    if clip.key_flow is None or clip.motion.key_scene_flow is None:
        raise InputError(
            f"{clip.id}: geometric consistency needs optical flow and scene flow between latent frames (every fourth "
            "frame), which this clip lacks"
        )

    latent_frames = slice(None, None, KEY_STRIDE)
    world_from_cam = torch.tensor(clip.cameras.world_from_cam[latent_frames])
    intrinsics = torch.tensor(clip.cameras.intrinsics[latent_frames])
    z = torch.tensor(clip.depth.z[latent_frames]).double()
    valid = torch.tensor(clip.depth.valid[latent_frames])

    # Move each point by its scene flow, and project it into the next latent frame.
    moved = camera.pointmap(z, world_from_cam, intrinsics)[:-1] + torch.tensor(clip.motion.key_scene_flow)
    p_next = camera.transform(camera.invert(world_from_cam[1:])[:, None, None], moved)
    uv = camera.project(torch.where(p_next[..., 2:] > 1e-6, p_next, 1.0), intrinsics[1:, None, None])
    flow_uv = warp.targets(torch.tensor(clip.key_flow.forward).double())
    height, width = z.shape[1:]
    is_valid = valid[:-1] & (p_next[..., 2] > 1e-6)
    flow_gap = (uv - flow_uv).norm(dim=-1)[is_valid] / float(np.hypot(height, width))

    z_next = warp.sample(z[1:, ..., None], uv)[..., 0]
    static = is_valid & ~torch.tensor(clip.motion.dynamic[latent_frames])[:-1] & warp.in_bounds(uv, height, width)
    depth_gap = ((z_next - p_next[..., 2]).abs() / p_next[..., 2].clamp_min(1e-6))[static]
    return _median(flow_gap), _median(depth_gap)


def _median(values: Tensor) -> float:
    return float(values.median()) if len(values) else float("inf")
