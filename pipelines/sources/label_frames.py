"""Judges by its frames whether a video shows labels, such as depth, optical flow, masks, edges or skeletons.

A lack of texture is no evidence by itself, because fades, dark scenes and plain backgrounds lack it too.
"""

from itertools import islice

import numpy as np
from jaxtyping import Bool, Float32

from ...shared.errors import InputError

Thumbnail = Float32[np.ndarray, "h w 3"]

_THUMBNAIL_SIZE = (128, 96)
_MAX_DECODED_FRAMES = 100
_FRAME_STEP = 4
_NUM_JUDGED_FRAMES = 5
_ENCODING_NOISE = 12.0
"""The largest change, in gray levels, that encoding makes to a flat color."""
_MAX_TINT = 2.0
"""The largest mean difference between the color channels of a gray frame."""
_MIN_COLOR_MAP_PEAK = 190
"""Color maps reach this brightness. Footage in dim, colored light is as smooth and as saturated, but darker."""
_MAX_GRAY_TEXTURE = 0.02
_MAX_COLOR_TEXTURE = 0.01
"""The largest median Laplacian of a label, relative to its brightness. Depth and flow usually have 0.005."""


def shows_labels(uri: str, original_uri: str | None) -> bool:
    """Checks by its frames whether a video is a visualization of depth, flow, masks or edges instead of real footage.

    `original_uri` is the video from which it may have been computed, such as `walk.mp4` for `walk_depth.mp4`.
    """
    thumbnails = _read_thumbnails(uri)
    indices = _choose_clear_frames(thumbnails)
    if not indices:
        return False
    if np.mean([_looks_rendered(thumbnails[index]) for index in indices]) > 0.75:
        return True

    # A gray video with texture is either gray footage, or was computed from the original, as an edge map is.
    if original_uri is None or not all(_is_gray(thumbnails[index]) for index in indices):
        return False
    originals = _read_thumbnails(original_uri)
    matches = [
        _has_edges_of_original(thumbnails[index], originals[index]) for index in indices if index < len(originals)
    ]
    return 2 * sum(matches) > len(matches)


def _read_thumbnails(uri: str) -> list[Thumbnail]:
    """Decodes small RGB thumbnails of some frames at the start of a video. An unreadable video gives none."""
    import av
    import cv2

    from ...shared.video.decoding import open_video

    thumbnails = []
    try:
        with open_video(uri) as (container, stream):
            for frame in islice(container.decode(stream), 0, _MAX_DECODED_FRAMES, _FRAME_STEP):
                small = cv2.resize(frame.to_ndarray(format="rgb24"), _THUMBNAIL_SIZE, interpolation=cv2.INTER_AREA)
                thumbnails.append(small.astype(np.float32))
    except InputError, av.FFmpegError:  # cutting the video reports what is wrong with it
        return []
    return thumbnails


def _choose_clear_frames(thumbnails: list[Thumbnail]) -> list[int]:
    """Returns the indices of a few evenly spread thumbnails that are neither blank nor faded."""
    contrasts = [float(np.ptp(thumbnail, axis=(0, 1)).max()) for thumbnail in thumbnails]
    min_contrast = max(0.5 * max(contrasts, default=0), 3 * _ENCODING_NOISE)
    indices = [index for index, contrast in enumerate(contrasts) if contrast >= min_contrast]
    return indices[:: max(len(indices) // _NUM_JUDGED_FRAMES, 1)]


def _looks_rendered(thumbnail: Thumbnail) -> bool:
    """Checks whether a frame looks like a visualization of labels instead of a camera image.

    It looks for thin lines on black, as in edge maps and skeletons, and for textureless surfaces that are gray or have
    the vivid colors of a color map, as in depth and flow.
    """
    import cv2

    background_color = np.median(thumbnail, axis=(0, 1))
    is_subject = _find_subject(thumbnail, background_color)
    is_interior = cv2.erode(is_subject.view(np.uint8), np.ones((5, 5), np.uint8)) > 0
    brightness = thumbnail.max(-1)
    peak_brightness = np.quantile(brightness[is_subject], 0.95)
    if not (_is_gray(thumbnail[is_subject]) or _is_vivid(thumbnail[is_subject])):
        return False

    is_thin = is_interior.sum() < 0.1 * is_subject.sum()
    if is_thin:
        return bool(background_color.max() < _ENCODING_NOISE and peak_brightness > 100)

    laplacian = np.abs(cv2.Laplacian(thumbnail.mean(-1), -1))
    texture = np.median(laplacian[is_interior]) / peak_brightness
    if _is_gray(thumbnail):
        return bool(texture <= _MAX_GRAY_TEXTURE)
    return bool(texture <= _MAX_COLOR_TEXTURE and peak_brightness >= _MIN_COLOR_MAP_PEAK)


def _find_subject(thumbnail: Thumbnail, background_color: Float32[np.ndarray, " 3"]) -> Bool[np.ndarray, "h w"]:
    """Marks the pixels in front of a plain background, or all pixels if there is no such background."""
    differs = np.abs(thumbnail - background_color).max(-1) > _ENCODING_NOISE
    return differs if differs.mean() < 0.6 else np.ones_like(differs)


def _is_gray(colors: Float32[np.ndarray, "... 3"]) -> bool:
    return bool(np.ptp(colors, axis=-1).mean() <= _MAX_TINT)


def _is_vivid(colors: Float32[np.ndarray, "N 3"]) -> bool:
    """Checks whether most colors are saturated or at full brightness, as even the pale colors of a flow image are."""
    brightness = colors.max(-1)
    is_saturated = np.ptp(colors, axis=-1) > 0.4 * brightness + _ENCODING_NOISE
    return bool(np.mean(is_saturated | (brightness > 255 - _ENCODING_NOISE)) > 0.6)


def _has_edges_of_original(gray: Thumbnail, original: Thumbnail) -> bool:
    """Checks whether a gray frame was computed from the colored frame `original`, by correlating their edges."""
    import cv2

    if _is_gray(original):  # two recordings of one fixed gray camera have the same edges too
        return False
    kernel = np.ones((3, 3), np.uint8)
    edge_maps = [cv2.morphologyEx(image, cv2.MORPH_GRADIENT, kernel).mean(-1) for image in (gray, original)]
    gray_edges, original_edges = (edges - cv2.blur(edges, (15, 15)) for edges in edge_maps)
    return bool(np.vdot(gray_edges, original_edges) > 0.3 * np.linalg.norm(gray_edges) * np.linalg.norm(original_edges))
