"""Checks a depth network's metric scale against people and cars, whose usual heights are known."""

from collections.abc import Iterator
from dataclasses import dataclass

import cv2
import numpy as np

from ...shared.clip import KEY_STRIDE, AnnotatedClip, Depth

MAX_FACTOR = 1.5
"""The largest plausible ratio of apparent to usual height. A person may stoop or be a child, and a car may be a van."""
MIN_HEIGHT_PX = 16
MIN_FRAMES = 3
MARGIN_PX = 2
"""An instance this near to the border of the frame may be cut off."""


@dataclass(frozen=True, kw_only=True)
class KnownSize:
    """The usual height and proportions of a class of objects."""

    height_m: float
    aspects: tuple[float, float]
    """The range of height over width of an instance that is upright and fully visible."""


KNOWN_SIZES = {
    "person": KnownSize(height_m=1.7, aspects=(2.0, 6.0)),
    "car": KnownSize(height_m=1.55, aspects=(0.3, 1.1)),
}


def measure_size_ratio(clip: AnnotatedClip, depth: Depth) -> float | None:
    """Checks the scale of metric depth by how tall it makes people and cars, relative to their usual height.

    For example, 0.5 means that everything is half as far as it should be. The result is a weighted median over the
    instances, or None if none is seen well enough to be measured.
    """
    measurements = sorted(_measure_instances(clip, depth))
    if not measurements:
        return None
    ratios, weights = np.array(measurements).T
    return float(ratios[np.searchsorted(weights.cumsum(), weights.sum() / 2)])


def is_plausible(ratio: float) -> bool:
    """Returns whether depth may be in meters, given the ratio of apparent to usual heights."""
    return 1 / MAX_FACTOR <= ratio <= MAX_FACTOR


def _measure_instances(clip: AnnotatedClip, depth: Depth) -> Iterator[tuple[float, float]]:
    """Yields (measured height / usual height, weight) for people and cars, to check the depth's metric scale.

    Every fourth frame is examined, and at least `MIN_FRAMES` of them must show the instance upright and not cut off.
    The weight is the sum of its heights in pixels.
    """
    if clip.motion is None or clip.motion.instances is None:
        return
    assert clip.cameras is not None
    num_frames, height, width = clip.shape

    for instance, name in enumerate(clip.motion.classes, 1):
        usual = KNOWN_SIZES.get(name)
        if usual is None:
            continue

        heights_m = []
        weight = 0.0
        for t in range(0, num_frames, KEY_STRIDE):
            mask = (clip.motion.instances[t] == instance) & depth.valid[t]
            left, top, width_px, height_px = cv2.boundingRect(mask.view(np.uint8))
            is_inside = min(left, top, width - left - width_px, height - top - height_px) >= MARGIN_PX
            if (
                is_inside
                and height_px >= MIN_HEIGHT_PX
                and usual.aspects[0] <= height_px / width_px <= usual.aspects[1]
            ):
                heights_m.append(height_px * np.median(depth.z[t][mask]) / clip.cameras.intrinsics[t, 1])
                weight += height_px

        if len(heights_m) >= MIN_FRAMES:
            yield float(np.median(heights_m)) / usual.height_m, weight
