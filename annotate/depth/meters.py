"""Checks a depth network's metric scale against objects whose usual heights are known.

People and cars can confirm it. Other classes vary too much for that, and can only refute it. Nothing is ever rescaled,
because a truck of 20 cm may be a toy.
"""

import statistics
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
    max_factor: float = MAX_FACTOR
    """How many times taller or shorter than usual an instance may be."""


KNOWN_SIZES = {
    "person": KnownSize(height_m=1.7, aspects=(2.0, 6.0)),
    "car": KnownSize(height_m=1.55, aspects=(0.3, 1.1)),
    **dict.fromkeys(("truck", "van", "bus", "train"), KnownSize(height_m=2.6, aspects=(0.15, 1.6), max_factor=3)),
    **dict.fromkeys(("bicycle", "motorcycle"), KnownSize(height_m=1.1, aspects=(0.4, 3.0), max_factor=3)),
    **dict.fromkeys(("horse", "cow", "zebra"), KnownSize(height_m=1.6, aspects=(0.5, 3.0), max_factor=3)),
    **dict.fromkeys(("elephant", "giraffe"), KnownSize(height_m=3.0, aspects=(0.5, 4.0), max_factor=3)),
    **dict.fromkeys(("sheep", "bear"), KnownSize(height_m=0.9, aspects=(0.5, 2.5), max_factor=4)),
    **dict.fromkeys(("dog", "cat"), KnownSize(height_m=0.4, aspects=(0.4, 2.5), max_factor=4)),
}


def measure_size_ratio(clip: AnnotatedClip, depth: Depth) -> float | None:
    """Checks the scale of metric depth by how tall it makes known objects, relative to their usual height.

    For example, 0.5 means that everything is half as far as it should be. The result is a weighted median over the
    people and cars. Without any, it is the median of the other objects that refute the scale. It is None if they are
    outnumbered by plausible ones, because a single one may be a toy or a false detection.
    """
    measurements = sorted(_measure_instances(clip, depth))
    precise = [(ratio, weight) for ratio, weight, factor in measurements if factor == MAX_FACTOR]
    if not precise:
        implausible = [ratio for ratio, _, factor in measurements if not 1 / factor <= ratio <= factor]
        if not implausible or len(implausible) < len(measurements) / 2:
            return None
        return statistics.median_low(implausible)
    ratios, weights = np.array(precise).T
    return float(ratios[np.searchsorted(weights.cumsum(), weights.sum() / 2)])


def is_plausible(ratio: float) -> bool:
    """Returns whether depth may be in meters, given the ratio of apparent to usual heights."""
    return 1 / MAX_FACTOR <= ratio <= MAX_FACTOR


def _measure_instances(clip: AnnotatedClip, depth: Depth) -> Iterator[tuple[float, float, float]]:
    """Yields (measured height / usual height, weight, largest plausible factor) for the objects of known classes.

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
            yield float(np.median(heights_m)) / usual.height_m, weight, usual.max_factor
