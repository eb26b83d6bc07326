"""Tests a depth network's meters against people and cars, whose heights are known."""

from collections.abc import Iterator
from dataclasses import dataclass

import cv2
import numpy as np

from ...shared.clip import KEY_STRIDE, AnnotatedClip, Depth

MAX_FACTOR = 1.5
"""The largest plausible ratio of apparent to usual height: an adult may stoop, a person may be a child, and a car may be a van."""
MIN_HEIGHT_PX = 16
MIN_FRAMES = 3
MARGIN_PX = 2
"""An instance this near to the border of the frame may be cut off."""


@dataclass(frozen=True, kw_only=True)
class KnownSize:
    height_m: float
    aspects: tuple[float, float]
    """The range of height over width of an instance that is upright and fully visible."""


KNOWN_SIZES = {
    "person": KnownSize(height_m=1.7, aspects=(2.0, 6.0)),
    "car": KnownSize(height_m=1.55, aspects=(0.3, 1.1)),
}


def size_ratio(clip: AnnotatedClip, depth: Depth) -> float | None:
    """The apparent height of people and cars over their usual height: 0.5 if everything is half as far as it should be."""
    if not (witnesses := sorted(_measure_instances(clip, depth))):
        return None
    ratios, weights = np.array(witnesses).T
    return float(ratios[np.searchsorted(weights.cumsum(), weights.sum() / 2)])


def is_plausible(ratio: float) -> bool:
    """Whether depth with this `size_ratio` may be in meters."""
    return 1 / MAX_FACTOR <= ratio <= MAX_FACTOR


def _measure_instances(clip: AnnotatedClip, depth: Depth) -> Iterator[tuple[float, float]]:
    """Yields the ratio of each instance of known size, and as its weight the sum of its heights in pixels."""
    if clip.motion is None or clip.motion.instances is None:
        return
    assert clip.cameras is not None
    num_frames, height, width = clip.shape
    for instance, name in enumerate(clip.motion.classes, 1):
        if (known := KNOWN_SIZES.get(name)) is None:
            continue
        heights_m = []
        weight = 0.0
        for t in range(0, num_frames, KEY_STRIDE):
            mask = (clip.motion.instances[t] == instance) & depth.valid[t]
            left, top, across, down = cv2.boundingRect(mask.view(np.uint8))
            is_inside = min(left, top, width - left - across, height - top - down) >= MARGIN_PX
            if is_inside and down >= MIN_HEIGHT_PX and known.aspects[0] <= down / across <= known.aspects[1]:
                heights_m.append(down * np.median(depth.z[t][mask]) / clip.cameras.intrinsics[t, 1])
                weight += down
        if len(heights_m) >= MIN_FRAMES:
            yield float(np.median(heights_m)) / known.height_m, weight
