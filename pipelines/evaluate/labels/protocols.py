"""Published evaluation protocols for depth, cameras and masks, expressed as options.

The same prediction has a different "AbsRel" under each protocol, so numbers are always printed with their protocol. All
options are taken from the evaluation code that the authors released, except where a comment says otherwise.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Annotated, Any, Literal

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float, Float32
from pydantic import Field
from torch import Tensor
from torch.nn import functional as F

from ....shared.config import Config
from ....shared.errors import InputError
from ....shared.geometry import align, metrics

Positive = Annotated[float, Field(gt=0)]
Values = Float[Tensor, " _"]
Bounds = tuple[float | None, float | None]
"""A lower and an upper bound; None where there is none."""


class DepthRule(Config):
    """How predicted depth is compared with ground-truth depth."""

    space: Literal["depth", "disparity"] = "depth"
    """The space in which the prediction is aligned. Errors are always computed on depth."""
    fit: Literal[
        "none",
        "median",
        "l1_scale",
        "l1",
        "least_squares",
        "adam_l1",
        "reweighted_scale",
        "centered_median",
    ] = "median"
    """How the prediction is aligned with the ground truth.
    none: metric depth as it is. median: a scale by medians. l1_scale, l1: least absolute error by a scale, or by scale
    and shift. least_squares: scale and shift. adam_l1: MonST3R's scale and shift after 1,000 small steps, which end
    before the best fit. reweighted_scale: ten steps towards l1_scale, as in CUT3R and Pi3. centered_median:
    VGGT-Omega's scale and shift by medians."""
    per_frame: bool = False
    """Align each frame separately instead of the whole sequence at once."""
    over_min: Annotated[float, Field(ge=0)] = 0.0
    """Only pixels whose ground-truth depth exceeds this value are scored. It is in the ground truth's unit."""
    below_max: Positive | None = None
    """Only pixels whose ground-truth depth is below this value are scored. null scores any depth."""
    clip_before: Bounds | None = None
    """Bounds to which the prediction is clipped before the fit."""
    clip_after: Bounds | None = None
    """Bounds to which the prediction is clipped after the fit."""
    width: Annotated[int, Field(ge=14)] | None = None
    """If set, the ground truth is first resized to this width (nearest neighbor, height a multiple of 14)."""
    resize: Literal["bilinear", "cubic", "antialiased"] = "bilinear"
    """How the prediction is resized to the ground truth."""
    average: Literal["pixels", "frames"] = "pixels"
    """How errors are averaged within a sequence: over all its pixels, or over the means of its frames."""
    weigh_by_pixels: bool = False
    """Weight the mean over sequences by their numbers of valid pixels."""
    min_pixels: Annotated[int, Field(ge=1)] = 1
    """Frames with fewer valid pixels are left out."""

    def weigh(self, sequence: Mapping[str, float], _name: str) -> float:
        """The weight of a sequence with these scores in the mean over sequences."""
        return sequence["pixels"] if self.weigh_by_pixels else 1.0


class CameraRule(Config):
    """How camera trajectories are scored: by ATE and RPE after Sim(3) alignment, and by the AUC of relative poses."""

    auc_deg: tuple[int, ...] = (30,)
    """The angular errors, in degrees, up to which the AUC of relative poses is computed."""
    fold_direction: bool = True
    """Count opposite directions of travel as equal, as VGGT and Pi3 do. Otherwise a mirrored trajectory scores 0."""


class MaskRule(Config):
    """How motion masks are scored: by the region similarity J and the boundary accuracy F of DAVIS, frame by frame."""

    skip_ends: bool = True
    """Leave out the first and last frame, as DAVIS-2016 does."""
    boundary: Positive = 0.008
    """The distance up to which boundaries match, as a fraction of the image diagonal."""


class Protocol(Config):
    """A paper's evaluation protocol: how depth, cameras and masks are scored, and on which sequences and frames."""

    depth: DepthRule | None = DepthRule()
    """How depth is scored. null skips depth."""
    cameras: CameraRule | None = CameraRule()
    """How cameras are scored. null skips cameras."""
    masks: MaskRule | None = MaskRule()
    """How motion masks are scored. null skips masks."""
    sequences: tuple[str, ...] = ()
    """Only these sequences are scored, if the ground truth has any of them. If empty, all are scored."""
    depth_only: tuple[str, ...] = ()
    """Further sequences, of which only the depth is scored. Setting `sequences` empties this list."""
    frames: Mapping[str, tuple[int, ...]] = {}
    """Indices of the frames that count, by sequence; of other sequences all frames count."""
    posed_step: Annotated[int, Field(ge=1)] | None = None
    """If set, only every n-th frame with a true pose counts in the sequences that `frames` does not list."""
    max_frames: Annotated[int, Field(ge=1)] | None = None
    """Only this many frames at the start of a sequence count."""

    def list_expected(self, names: Collection[str]) -> set[str]:
        """Returns the sequences that a published figure covers, given the `names` of those that are at hand."""
        at_hand = set(names)
        if at_hand.intersection(self.sequences):
            return set(self.sequences)
        return at_hand.union(*(benchmark for benchmark in (_DAVIS_2016, _SINTEL_23) if at_hand.intersection(benchmark)))


_DAVIS_2016 = (
    *("blackswan", "bmx-trees", "breakdance", "camel", "car-roundabout", "car-shadow", "cows", "dance-twirl", "dog"),
    *("drift-chicane", "drift-straight", "goat", "horsejump-high", "kite-surf", "libby", "motocross-jump"),
    *("paragliding-launch", "parkour", "scooter-black", "soapbox"),
)
_BONN_COMMON = tuple(f"rgbd_bonn_{name}" for name in ("balloon2", "crowd2", "crowd3", "synchronous"))
_BONN_MONST3R = (*_BONN_COMMON, "rgbd_bonn_person_tracking2")
_BONN_DEPTHCRAFTER = (*_BONN_COMMON, "rgbd_bonn_person_tracking")
_BONN_FRAMES = tuple(range(30, 140))
_TUM_DYNAMICS = tuple(
    f"rgbd_dataset_freiburg3_{people}_{camera}"
    for people in ("sitting", "walking")
    for camera in ("halfsphere", "rpy", "static", "xyz")
)
_SINTEL_14 = (
    *("alley_2", "ambush_4", "ambush_5", "ambush_6", "cave_2", "cave_4", "market_2"),
    *("market_5", "market_6", "shaman_3", "sleeping_1", "sleeping_2", "temple_2", "temple_3"),
)
_SINTEL_9 = (
    *("alley_1", "ambush_2", "ambush_7", "bamboo_1", "bamboo_2", "bandage_1", "bandage_2", "mountain_1", "shaman_2"),
)
_SINTEL_23 = (*_SINTEL_14, *_SINTEL_9)
_OMEGA_FRAMES = {
    "alley_1": (46, 43, 9, 16, 48, 40, 6, 20, 36, 10),
    "alley_2": (46, 48, 36, 0, 15, 42, 1, 28, 9, 41),
    "ambush_2": (10, 5, 8, 1, 3, 17, 6, 13, 4, 11),
    "ambush_4": (16, 17, 14, 18, 28, 1, 12, 21, 0, 11),
    "ambush_7": (2, 1, 35, 46, 5, 45, 11, 24, 20, 47),
    "bamboo_2": (39, 1, 49, 34, 42, 40, 33, 18, 20, 19),
    "bandage_2": (40, 28, 46, 20, 44, 10, 31, 39, 30, 2),
    "market_2": (4, 34, 5, 48, 40, 15, 14, 46, 16, 36),
    "market_5": (31, 21, 7, 14, 24, 43, 47, 28, 38, 12),
    "market_6": (7, 39, 9, 15, 4, 1, 29, 6, 14, 17),
    "mountain_1": (26, 37, 2, 40, 29, 41, 48, 42, 3, 14),
    "shaman_3": (2, 43, 47, 11, 18, 1, 30, 6, 15, 28),
    "sleeping_1": (30, 3, 15, 31, 28, 23, 32, 48, 19, 45),
    "sleeping_2": (41, 1, 27, 17, 14, 49, 12, 0, 24, 20),
    "temple_2": (39, 45, 48, 34, 1, 40, 12, 26, 31, 20),
    "temple_3": (31, 25, 34, 3, 33, 19, 49, 7, 10, 41),
}
_MONST3R = DepthRule(fit="adam_l1", below_max=70.0, clip_after=(None, 70.0), resize="cubic", weigh_by_pixels=True)
"""MonST3R's rule for Sintel. For KITTI, set depth.below_max=null and depth.clip_after=null."""
_DEPTHCRAFTER = DepthRule(
    space="disparity",
    fit="least_squares",
    over_min=1e-3,
    below_max=70.0,
    clip_before=(1e-3, None),
    clip_after=(1e-3, 70.0),
    average="frames",
)

PROTOCOLS: dict[str, Protocol] = {
    "monst3r": Protocol(depth=_MONST3R, sequences=_SINTEL_14, depth_only=_SINTEL_9),
    # these two are taken from third-party copies of the evaluation code, which agree with each other
    "cut3r": Protocol(depth=_MONST3R.changed(fit="reweighted_scale"), sequences=_SINTEL_14, depth_only=_SINTEL_9),
    "pi3": Protocol(depth=_MONST3R.changed(fit="reweighted_scale"), sequences=_SINTEL_14),
    "vggt": Protocol(depth=None, masks=None),  # its authors published a protocol for cameras only
    "vggt-omega": Protocol(
        depth=DepthRule(
            fit="centered_median",
            per_frame=True,
            over_min=0.1,
            below_max=100.0,
            clip_before=(0.1, 100.0),
            clip_after=(1e-6, None),
            width=518,
            resize="antialiased",
            average="frames",
            min_pixels=10,
        ),
        cameras=CameraRule(auc_deg=(3, 30)),
        masks=None,
        sequences=tuple(_OMEGA_FRAMES),
        frames=_OMEGA_FRAMES,
    ),
    "depthcrafter": Protocol(
        depth=_DEPTHCRAFTER,
        cameras=None,
        masks=None,
        max_frames=50,
    ),
    "davis": Protocol(depth=None, cameras=None),
}
"""The protocols by name, with Sintel's depth ranges. For other datasets, set the papers' ranges as options."""

_MONST3R_BENCHMARKS = (
    {"sequences": _BONN_MONST3R, "frames": dict.fromkeys(_BONN_MONST3R, _BONN_FRAMES)},
    {"sequences": _TUM_DYNAMICS, "posed_step": 3, "max_frames": 90},
)
_OTHER_BENCHMARKS: dict[str, Sequence[dict[str, Any]]] = {
    **dict.fromkeys(("monst3r", "cut3r", "pi3"), _MONST3R_BENCHMARKS),
    "depthcrafter": [
        {
            "sequences": _BONN_DEPTHCRAFTER,
            "frames": dict.fromkeys(_BONN_DEPTHCRAFTER, _BONN_FRAMES),
            "max_frames": None,
            "depth": _DEPTHCRAFTER.changed(below_max=10.0, clip_after=(1e-3, 10.0)),
        }
    ],
}
"""The rules that each paper changes on benchmarks other than Sintel."""


def for_benchmark(name: str, sequences: set[str]) -> Protocol:
    """Returns the protocol `name` with its paper's rules for the benchmark to which these sequences belong."""
    for changes in _OTHER_BENCHMARKS.get(name, ()):
        if sequences.intersection(changes["sequences"]):
            return PROTOCOLS[name].changed(**changes, depth_only=())
    return PROTOCOLS[name]


class DepthScore:
    """Collects a video's predicted and true depth frame by frame, then aligns them and computes the depth metrics."""

    def __init__(self, rule: DepthRule) -> None:
        self._rule = rule
        self._frames: list[tuple[Values, Values]] = []
        self._true_pixels = 0

    def add(
        self,
        predicted: Float32[np.ndarray, "h w"],
        truth: Float32[np.ndarray, "H W"],
        predicted_valid: Bool[np.ndarray, "h w"] | None = None,
        *,
        disparity: bool = False,
    ) -> None:
        """Adds one frame to the depth evaluation: resizes the prediction, and stores the pixels that will be scored.

        Args:
            truth: The ground-truth depth, which is 0 where it is unknown.
            predicted_valid: The pixels at which the prediction has a value, or None for all.
            disparity: Whether `predicted` holds disparity instead of depth.
        """
        rule = self._rule
        if rule.width is not None:
            height = round(truth.shape[0] * rule.width / truth.shape[1] / 14) * 14
            truth = cv2.resize(truth, (rule.width, height), interpolation=cv2.INTER_NEAREST)

        valid = np.isfinite(truth) & (truth > rule.over_min)
        if rule.below_max is not None:
            valid &= truth < rule.below_max
        self._true_pixels += int(valid.sum())
        if predicted_valid is not None:
            valid &= _resize_mask(predicted_valid, truth.shape)
        if valid.sum() < rule.min_pixels:
            return

        estimate = torch.from_numpy(_resize(predicted, truth.shape, rule.resize)[valid])
        if disparity != (rule.space == "disparity"):
            estimate = _invert(estimate)
        self._frames.append((_clip(estimate, rule.clip_before), torch.from_numpy(truth[valid])))

    def compute_metrics(self) -> dict[str, float]:
        """Aligns the predicted depth with the ground truth, and returns the depth metrics of the sequence.

        `pixels` is the number of scored pixels, and `coverage` their share of those with ground truth. The result is
        empty if the prediction has no depth at those pixels. Raises InputError if there are none.
        """
        if not self._frames:
            if self._true_pixels:
                return {}
            raise InputError("no frame has ground-truth depth within the protocol's range")

        frames = [self._align(frame) for frame in self._frames] if self._rule.per_frame else self._align_together()
        if self._rule.average == "pixels":
            frames = [_concatenate(frames)]
        means = metrics.average([metrics.depth(estimate, true) for estimate, true in frames])
        pixels = sum(len(true) for _, true in frames)
        return {**means, "pixels": float(pixels), "coverage": pixels / self._true_pixels}

    def _align_together(self) -> list[tuple[Values, Values]]:
        """Aligns all frames with one scale and shift, and returns the aligned and true depths of each frame."""
        estimate, true = self._align(_concatenate(self._frames))
        lengths = [len(frame) for frame, _ in self._frames]
        return list(zip(estimate.split(lengths), true.split(lengths)))

    def _align(self, frame: tuple[Values, Values]) -> tuple[Values, Values]:
        """Fits predicted values to the true depths as the protocol prescribes. Returns the aligned and true depths."""
        estimate, true = (values.double() for values in frame)
        in_disparity = self._rule.space == "disparity"
        scale, shift = _fit_scale_and_shift(self._rule.fit, estimate, 1 / (true + 1e-8) if in_disparity else true)
        aligned = scale * estimate + shift
        return _clip(_invert(aligned.clamp(min=1e-3)) if in_disparity else aligned, self._rule.clip_after), true


def score_cameras(
    rule: CameraRule, predicted: Float[Tensor, "T 4 4"], truth: Float[Tensor, "T 4 4"]
) -> dict[str, float]:
    """Computes the ATE, the relative pose errors and the pairwise pose AUC of one sequence."""
    errors = metrics.cameras(predicted, truth, scene_depth=0.0)
    aucs = {f"auc{deg}": metrics.pairwise_auc(predicted, truth, deg, fold=rule.fold_direction) for deg in rule.auc_deg}
    return {name: errors[name] for name in ("ate", "rpe_translation", "rpe_rotation_deg")} | aucs


def score_masks(
    rule: MaskRule, predicted: Sequence[Bool[np.ndarray, "h w"]], truth: Sequence[Bool[np.ndarray, "H W"]]
) -> dict[str, float]:
    """Computes the DAVIS metrics J, F and J&F of one sequence. Predicted masks are resized to the true ones."""
    pairs = [(_resize_mask(mask, true.shape), true) for mask, true in zip(predicted, truth)]
    pairs = pairs[1:-1] if rule.skip_ends else pairs
    if not pairs:
        raise InputError(
            f"the ground truth has {len(truth)} masks, expected at least 3, "
            "because the protocol ignores the first and the last frame"
        )

    region = float(np.mean([metrics.mask(torch.from_numpy(p), torch.from_numpy(g))["iou"] for p, g in pairs]))
    boundary = float(np.mean([_boundary_score(p, g, rule.boundary) for p, g in pairs]))
    return {"J": region, "F": boundary, "J&F": (region + boundary) / 2}


def _boundary_score(predicted: Bool[np.ndarray, "H W"], truth: Bool[np.ndarray, "H W"], fraction: float) -> float:
    """Computes the boundary F-score of two masks. Boundaries match within `fraction` of the image diagonal."""
    radius = int(np.ceil(fraction * np.hypot(*truth.shape)))
    y, x = np.ogrid[-radius : radius + 1, -radius : radius + 1]
    disk = (x * x + y * y <= radius * radius).astype(np.uint8)
    boundary = _boundary_pixels(predicted)
    true_boundary = _boundary_pixels(truth)
    if not boundary.any() or not true_boundary.any():
        return float(boundary.any() == true_boundary.any())

    precision = float((cv2.dilate(true_boundary, disk) & boundary).sum() / boundary.sum())
    recall = float((cv2.dilate(boundary, disk) & true_boundary).sum() / true_boundary.sum())
    return 2 * precision * recall / (precision + recall) if precision + recall else 0.0


def _boundary_pixels(mask: Bool[np.ndarray, "H W"]) -> np.ndarray:
    """Marks the pixels of a mask that differ from their right, lower or lower right neighbor."""
    padded = np.pad(mask, ((0, 1), (0, 1)), mode="edge")
    return ((mask ^ padded[:-1, 1:]) | (mask ^ padded[1:, :-1]) | (mask ^ padded[1:, 1:])).astype(np.uint8)


def _fit_scale_and_shift(method: str, estimate: Values, true: Values) -> tuple[float, float]:
    """Fits the (scale, shift) that align predicted depth or disparity with ground truth, by the named method."""
    if method == "none":
        return 1.0, 0.0
    if method == "median":
        return float(true.median() / estimate.median()), 0.0
    if method == "l1_scale":
        return align.lad_scale(estimate, true), 0.0
    if method == "l1":
        return align.lad_scale_shift(estimate, true)

    if method == "least_squares":
        spread = estimate - estimate.mean()
        scale = float((spread * true).sum() / spread.square().sum())
        return scale, float(true.mean() - scale * estimate.mean())
    if method == "centered_median":
        centered, true_centered = (x.numpy() - np.median(x.numpy()) + 1e-8 for x in (estimate, true))
        scale = float(np.median(true_centered / centered))
        return scale, float(np.median(true.numpy() - scale * estimate.numpy()))

    if method == "adam_l1":
        return _adam_l1(estimate, true)
    return _reweighted_scale(estimate, true), 0.0


def _reweighted_scale(estimate: Values, true: Values) -> float:
    """Fits the depth's scale with ten steps of iteratively reweighted least squares, which approach an L1 fit."""
    scale = true.mean() / estimate.mean()
    for _ in range(10):
        weight = 1 / ((scale * estimate - true).abs() + 1e-8)
        scale = (weight * estimate * true).sum() / (weight * estimate.square()).sum()
    return max(float(scale), 1e-3)


def _adam_l1(estimate: Values, true: Values) -> tuple[float, float]:
    """Fits scale and shift to the true depth as MonST3R does, by minimizing the L1 error with Adam in float32."""
    estimate = estimate.float()
    true = true.float()
    fit = torch.tensor([float(true.median() / estimate.median()), 0.0])
    optimizer = torch.optim.Adam([fit], lr=1e-4)

    previous_error = None
    for _ in range(1000):
        residual = fit[0] * estimate + fit[1] - true
        sign = residual.sign()
        fit.grad = torch.stack(((sign * estimate).sum(), sign.sum()))
        optimizer.step()
        error = float(residual.abs().sum())
        if previous_error is not None and abs(previous_error - error) < 1e-6:
            break
        previous_error = error
    return float(fit[0]), float(fit[1])


def _resize(
    values: Float32[np.ndarray, "h w"], shape: tuple[int, ...], method: Literal["bilinear", "cubic", "antialiased"]
) -> Float32[np.ndarray, "H W"]:
    """Resizes a depth or disparity map to `shape` (height, width) with the given interpolation."""
    if values.shape == shape:
        return values
    if method == "antialiased":
        tensor = torch.from_numpy(np.ascontiguousarray(values))[None, None]
        return F.interpolate(tensor, shape, mode="bilinear", align_corners=False, antialias=True)[0, 0].numpy()
    return cv2.resize(values, shape[::-1], interpolation=cv2.INTER_CUBIC if method == "cubic" else cv2.INTER_LINEAR)


def _resize_mask(mask: Bool[np.ndarray, "h w"], shape: tuple[int, ...]) -> Bool[np.ndarray, "H W"]:
    return cv2.resize(mask.astype(np.uint8), shape[::-1], interpolation=cv2.INTER_NEAREST) > 0


def _invert(values: Values) -> Values:
    """Converts between depth and disparity. Values that are not positive become 0."""
    return torch.where(values > 0, 1 / values.clamp(min=1e-12), 0.0)


def _clip(values: Values, bounds: Bounds | None) -> Values:
    return values if bounds is None or bounds == (None, None) else values.clamp(*bounds)


def _concatenate(frames: list[tuple[Values, Values]]) -> tuple[Values, Values]:
    estimate, true = zip(*frames)
    return torch.cat(estimate), torch.cat(true)
