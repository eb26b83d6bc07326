"""Finds what stays in the image while the scene passes behind it, such as a walker whom the camera follows.

By its flow alone, it could be a distant static surface. But then the nearer scene would pass in front of it.
"""

import cv2
import numpy as np
from jaxtyping import Float32

from ....shared import camera
from ....shared.clip import AnnotatedClip
from ....shared.geometry import stacks
from ....shared.geometry.flow import read_along
from ...cameras.geometry.keyframes import pick_evenly
from ...fixed.masks import apply_morphology
from .parallax import NOISE_PX, Prediction
from .spans import Map, Mask, Masks, Span, Vectors, length

NUM_SOURCES = 8
"""The number of spans whose triangulated points stand for the static scene."""
POINT_SPACING_PX = 2
MIN_DENSITY = 0.5
"""Points form a surface where they have this share of one source's density."""
MAX_RATIO = 0.5
"""An inverse depth or a color error is clearly smaller than another if it is less than this share of it."""
MIN_TIME_SHARE = 0.35
"""The share of the clip in which a place must give evidence. Failures of flow do not keep to one place."""
MIN_HIDING_SHARE = 0.06
"""The share of a seemingly distant region that must hide the scene for all of it to count."""
MARGIN_PX = 5
COLOR_NOISE = 2.0

Points = Float32[np.ndarray, "N 3"]


def find_followed(clip: AnnotatedClip, predictions: list[Prediction], suspected: Masks) -> Masks:
    """Marks the places of the image at which something travels along, except while the scene visibly passes there.

    Such a place often hides a nearer scene, or is often `suspected` of moving. Evidence is pooled by place, because
    flow fails on a thin object, and then cannot carry it from frame to frame.
    """
    is_place = _find_hiding_places(clip, predictions) | (suspected.mean(0) >= MIN_TIME_SHARE)
    is_place = apply_morphology(is_place, cv2.MORPH_DILATE, MARGIN_PX, MARGIN_PX)

    followed = np.zeros_like(suspected)
    if is_place.any():
        for span in (prediction.span for prediction in predictions):
            if_staying, if_moving = _measure_color_errors(clip, span, span.flow)
            has_parallax = span.inverse_depth > MAX_RATIO * np.median(span.inverse_depth)
            passes = has_parallax & (if_moving < MAX_RATIO * if_staying)
            followed[span.frames] |= is_place & ~passes
    return followed


def _find_hiding_places(clip: AnnotatedClip, predictions: list[Prediction]) -> Mask:
    """Marks the places that often seem distant, but are not covered by the nearer scene that passes them."""
    assert clip.cameras is not None
    size = predictions[0].is_testable.shape
    poses = clip.cameras.world_from_cam.astype(np.float32)
    intrinsics = camera.resized(clip.cameras.intrinsics, clip.shape[1:], size).astype(np.float32)
    sources = [predictions[k] for k in pick_evenly(list(range(len(predictions))), NUM_SOURCES)]
    p_world = np.concatenate([_triangulate_scene(source, poses, intrinsics) for source in sources])

    hides = []
    for source in sources:
        t = source.span.first
        p_cam = (p_world - poses[t, :3, 3]) @ poses[t, :3, :3]
        hides.append(_find_hiding_regions(clip, source, p_cam, intrinsics[t]))
    return np.mean(hides, 0) >= MIN_TIME_SHARE


def _find_hiding_regions(clip: AnnotatedClip, source: Prediction, p_cam: Points, intrinsics: np.ndarray) -> Mask:
    """Marks the regions that seem distant, but are visible although the scene's points `p_cam` lie before them."""
    span = source.span

    # On a thin object, the flow is often that of the scene behind it.
    if_staying, if_moving = _measure_color_errors(clip, span, span.flow)
    flow = span.flow * (if_staying >= MAX_RATIO * if_moving)[..., None]
    inverse_depth = span.triangulate(flow)
    seems_distant = inverse_depth < MAX_RATIO * np.median(span.inverse_depth)

    is_covered, nearer = _render_points(p_cam, intrinsics, inverse_depth / MAX_RATIO)
    passing = span.static_flow(nearer)
    _, if_passing = _measure_color_errors(clip, span, passing)
    is_visible = np.minimum(if_staying, if_moving) < MAX_RATIO * if_passing
    hides = source.is_testable & seems_distant & is_covered & is_visible
    hides &= length(passing - flow) > NOISE_PX

    # In a short clip, the scene passes only behind the rim of a large object.
    _, labels = cv2.connectedComponents(seems_distant.view(np.uint8), connectivity=4)
    is_hiding = np.bincount(labels.ravel(), hides.ravel() - MIN_HIDING_SHARE) > 0
    return hides | (is_hiding[labels] & seems_distant)


def _triangulate_scene(source: Prediction, poses: np.ndarray, intrinsics: np.ndarray) -> Points:
    """Returns the world positions of the scene's points whose flow fits a static point."""
    span = source.span
    is_usable = source.is_testable & (source.miss_px < NOISE_PX) & (span.inverse_depth > 0)
    is_sampled = np.zeros_like(is_usable)
    is_sampled[::POINT_SPACING_PX, ::POINT_SPACING_PX] = True
    is_usable &= is_sampled

    rays = camera.rays(span.pixels[is_usable], intrinsics[span.first])
    p_cam = rays / span.inverse_depth[is_usable, None]
    return p_cam @ poses[span.first, :3, :3].T + poses[span.first, :3, 3]


def _render_points(p_cam: Points, intrinsics: np.ndarray, min_inverse_depth: Map) -> tuple[Mask, Map]:
    """Renders the points that lie before a depth map. Returns where they form a surface, and its inverse depth."""
    size = min_inverse_depth.shape
    p_cam = p_cam[p_cam[:, 2] > 0]
    u, v = camera.project(p_cam, intrinsics).T
    in_view = (u >= 0) & (u < size[1]) & (v >= 0) & (v < size[0])
    cells = v[in_view].astype(int) * size[1] + u[in_view].astype(int)
    inverse_depth = 1 / p_cam[in_view, 2]
    is_nearer = inverse_depth > min_inverse_depth.ravel()[cells]

    def spread(values: np.ndarray) -> Map:
        sums = np.bincount(cells, values * is_nearer, size[0] * size[1])
        return cv2.blur(sums.reshape(size).astype(np.float32), (5, 5))

    density = spread(np.ones(len(cells)))
    return density * POINT_SPACING_PX**2 >= MIN_DENSITY, spread(inverse_depth) / density.clip(min=1e-6)


def _measure_color_errors(clip: AnnotatedClip, span: Span, flow: Vectors) -> tuple[Map, Map]:
    """Returns how much each pixel's color changes during a span if the pixel stays, and if it moves by `flow`."""
    first, last = stacks.resized(clip.rgb[[span.first, span.last]], flow.shape[:2]).astype(np.float32)
    if_staying, if_moving = (
        cv2.blur(cv2.cvtColor(cv2.absdiff(first, other), cv2.COLOR_RGB2GRAY), (3, 3)) + COLOR_NOISE
        for other in (last, read_along(last, flow))
    )
    return if_staying, if_moving
