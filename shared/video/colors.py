"""Converts decoded frames to displayable images: BT.709 SDR, upright and deinterlaced.

Color properties use the code points of ITU-T H.273, as FFmpeg does.
"""

import functools
from fractions import Fraction

import av
import cv2
import numpy as np
from av.filter import Graph
from av.video.reformatter import VideoReformatter
from jaxtyping import Float32, UInt8, UInt16

_RGB = 0
_BT709 = 1
_UNKNOWN = 2
_RESERVED = 3
_BT601 = 6
_BT2020 = 9
_LINEAR = 8
_SRGB = 13
_PQ = 16
_HLG = 18
_FULL_RANGE = 2

_UNSUPPORTED_MATRICES = {8: "YCgCo", 11: "Y'D'zD'x", 14: "ICtCp", 15: "IPT", 16: "YCgCo", 17: "YCgCo"}
_UNSUPPORTED_CURVES = {9: "logarithmic light", 10: "logarithmic light", 17: "the light of digital cinema (SMPTE 428)"}
_DOLBY_VISION_TAGS = {"dvh1", "dvhe", "dva1", "dvav", "dav1"}

_BT709_FROM_BT2020 = ((1.6605, -0.5876, -0.0728), (-0.1246, 1.1329, -0.0083), (-0.0182, -0.1006, 1.1187))
_BT709_FROM_P3 = ((1.2249, -0.2247, 0.0), (-0.0420, 1.0420, 0.0), (-0.0197, -0.0786, 1.0979))
_WIDE_GAMUTS = {9: _BT709_FROM_BT2020, 11: _BT709_FROM_P3, 12: _BT709_FROM_P3}
"""Matrices from wide gamuts to BT.709 in linear light. Other primaries are so close that players ignore them."""
_WHITE_NITS = 203
"""HDR reference white (ITU-R BT.2408) is mapped to SDR white. Brighter values are clipped, as in zscale."""
_SDR_GAMMA = 2.4
_WHITE_OF_SWSCALE = 65283
"""The 16-bit RGB value to which swscale converts Y'CbCr white."""
_ROWS = 16
"""The number of rows converted at once, chosen to fit into the CPU cache."""

_TAGS = {"color_primaries": _UNKNOWN, "color_trc": _UNKNOWN, "colorspace": _UNKNOWN, "color_range": 0}
"""The attribute names of color tags in frames and codecs, and the value that means "unspecified" for each."""


def tags(context: av.VideoCodecContext) -> dict[str, int]:
    """Returns the container's color tags. Call it before the context decodes a frame."""
    return {name: getattr(context, name) for name in _TAGS}


def fill_missing_tags(frame: av.VideoFrame, container_tags: dict[str, int]) -> bool:
    """Copies the container's color tags to a frame that lacks them. Returns whether it copied any."""
    missing = {
        name: container_tags[name]
        for name, unknown in _TAGS.items()
        if getattr(frame, name) == unknown != container_tags[name]
    }
    for name, value in missing.items():
        setattr(frame, name, value)
    return bool(missing)


def describe_unsupported_format(frame: av.VideoFrame, codec_tag: str) -> str:
    """Names the unsupported color format of a video, from its first frame; "" if the format is supported."""
    is_dolby_vision = codec_tag in _DOLBY_VISION_TAGS or frame.side_data.get("DOVI_RPU_BUFFER") is not None
    if is_dolby_vision and frame.color_trc == _UNKNOWN:
        return "Dolby Vision without a base layer in HDR10, HLG or SDR (profile 5)"
    return _UNSUPPORTED_MATRICES.get(frame.colorspace) or _UNSUPPORTED_CURVES.get(frame.color_trc) or ""


def is_plain(frame: av.VideoFrame) -> bool:
    """Tells whether a frame needs no special color handling, so that every decoder gives the same RGB.

    That holds for progressive 8-bit YUV that is neither HDR nor wide-gamut, provided that it declares its color matrix
    or has standard definition.
    """
    return not (
        frame.interlaced_frame
        or frame.format.is_rgb
        or frame.format.components[0].bits > 8
        or _needs_linear_light(frame)
        or _is_limited_gray(frame)
        or _color_matrix(frame) not in (frame.colorspace, _BT601)
    )


def to_upright_rgb(frame: av.VideoFrame, rotation: int, is_mirrored: bool = False) -> UInt8[np.ndarray, "H W 3"]:
    """Converts a decoded frame to deinterlaced SDR RGB, and makes it upright.

    With `is_mirrored`, it is first flipped horizontally. `rotation` is counter-clockwise, in degrees.
    """
    frame.colorspace = _color_matrix(frame)
    rgb = _interpolate_rows(_to_rgb(_top_field(frame)), frame.height) if frame.interlaced_frame else _to_rgb(frame)
    return _orient(rgb, rotation, is_mirrored)


def _orient(image: np.ndarray, rotation: int, is_mirrored: bool) -> np.ndarray:
    return np.ascontiguousarray(np.rot90(image[:, ::-1] if is_mirrored else image, rotation // 90))


class ThumbnailMaker:
    """Makes upright thumbnails of frames without converting them to RGB at full size."""

    def __init__(self, pixels: int, rotation: int, is_mirrored: bool = False) -> None:
        self._pixels = pixels
        self._rotation = rotation
        self._is_mirrored = is_mirrored
        self._swscale = VideoReformatter()

    def __call__(self, frame: av.VideoFrame) -> tuple[UInt8[np.ndarray, "h w"], UInt8[np.ndarray, "h2 w2 3"], float]:
        """Makes upright thumbnails of a decoded video frame.

        Returns the luma image, a BGR image of half its size, and the frame's mean luminance from 0 to 255. A large
        frame is shrunk to about the configured number of pixels, and a small one is not enlarged.
        """
        frame.colorspace = _color_matrix(frame)
        scale = (self._pixels / (frame.width * frame.height)) ** 0.5
        height, width = frame.height, frame.width
        if scale < _WORTH_SHRINKING:
            height, width = (max(round(side * scale / 4) * 4, 8) for side in (height, width))

        if frame.interlaced_frame:
            frame = _top_field(frame)
        if _needs_linear_light(frame) or _is_limited_gray(frame):
            small = self._swscale.reformat(frame, width, height, interpolation="AREA", threads=1)
            frame = av.VideoFrame.from_ndarray(_to_rgb(small), format="rgb24")
            small = frame.reformat(format="yuv420p", dst_color_range="MPEG", threads=1)
        else:
            small = self._swscale.reformat(
                frame, width, height, "yuv420p", interpolation="AREA", dst_color_range="MPEG", threads=1
            )

        y, u, v = (_orient(_plane(small, index), self._rotation, self._is_mirrored) for index in range(3))
        half = max(y.shape[1] // 4 * 2, 8), max(y.shape[0] // 4 * 2, 8)
        return y, _yuv_to_bgr(y, u, v, half), _mean_luminance(y, u, v, frame.colorspace == _BT709)


_WORTH_SHRINKING = 0.9
"""A frame is only shrunk if the scale factor is below this."""


def _color_matrix(frame: av.VideoFrame) -> int:
    """Returns the H.273 code of a frame's YUV-to-RGB matrix: the declared one, or else the one that players assume."""
    if frame.format.is_rgb or frame.colorspace not in (_RGB, _UNKNOWN, _RESERVED):
        return frame.colorspace
    if frame.color_trc in (_PQ, _HLG):
        return _BT2020
    return _BT709 if frame.width >= 1280 or frame.height > 576 else _BT601


def _needs_linear_light(frame: av.VideoFrame) -> bool:
    """Whether the frame is HDR or wide-gamut SDR, whose colors must be converted in linear light."""
    return frame.color_trc in (_LINEAR, _PQ, _HLG) or frame.color_primaries in _WIDE_GAMUTS


def _is_limited_gray(frame: av.VideoFrame) -> bool:
    """Whether the frame is limited-range gray, which swscale wrongly treats as full range."""
    return len(frame.format.components) == 1 and frame.color_range != _FULL_RANGE and not frame.format.has_palette


def _to_rgb(frame: av.VideoFrame) -> UInt8[np.ndarray, "H W 3"]:
    if _needs_linear_light(frame):
        return _to_sdr(frame.to_ndarray(format="rgb48le", threads=1), frame.color_trc, frame.color_primaries)
    rgb = frame.to_ndarray(format="rgb24", threads=1)
    return cv2.LUT(rgb, _FULL_FROM_LIMITED) if _is_limited_gray(frame) else rgb


_FULL_FROM_LIMITED = np.clip((np.arange(256) - 16) * 255 / 219 + 0.5, 0, 255).astype(np.uint8)


def _to_sdr(rgb: UInt16[np.ndarray, "H W 3"], curve: int, primaries: int) -> UInt8[np.ndarray, "H W 3"]:
    """Converts HDR or wide-gamut RGB to BT.709 SDR, in linear light."""
    if primaries == _UNKNOWN and curve in (_PQ, _HLG):
        primaries = _BT2020
    sdr = np.empty(rgb.shape, np.uint8)
    for start in range(0, len(rgb), _ROWS):
        rows = slice(start, start + _ROWS)
        light = cv2.LUT(rgb[rows], _linear_light_table(curve))
        if primaries in _WIDE_GAMUTS:
            light = np.maximum(cv2.transform(light, np.array(_WIDE_GAMUTS[primaries])), 0)
        sdr[rows] = cv2.LUT(np.minimum(cv2.sqrt(light), 65535).astype(np.uint16), _sdr_signal_table(curve))
    return sdr


@functools.cache
def _linear_light_table(curve: int) -> Float32[np.ndarray, " 65536"]:
    """Returns a lookup table from signal to linear light for a transfer curve (ITU-R BT.2100). SDR white is 65535²."""
    signal = np.minimum(np.arange(65536) / _WHITE_OF_SWSCALE, 1)
    if curve == _PQ:
        root = signal ** (1 / 78.84375)
        light = (np.maximum(root - 0.8359375, 0) / (18.8515625 - 18.6875 * root)) ** (1 / 0.1593017578125)
        light *= 10000 / _WHITE_NITS
    elif curve == _HLG:
        light = np.where(signal <= 0.5, signal**2 / 3, (np.exp((signal - 0.55991073) / 0.17883277) + 0.28466892) / 12)
        light = light**1.2 * 1000 / _WHITE_NITS  # of a display of 1000 nits; for each channel by itself, as in zscale
    elif curve == _SRGB:
        light = np.where(signal <= 0.04045, signal / 12.92, ((signal + 0.055) / 1.055) ** _SDR_GAMMA)
    else:
        light = signal if curve == _LINEAR else signal**_SDR_GAMMA
    return (light * 65535**2).astype(np.float32)


@functools.cache
def _sdr_signal_table(curve: int) -> UInt8[np.ndarray, " 65536"]:
    """Returns a lookup table from the square root of linear light to 8-bit SDR values.

    The square root gives enough precision near black. A source with the sRGB `curve` is encoded as sRGB again.
    """
    light = (np.arange(65536) / 65535) ** 2
    signal = light ** (1 / _SDR_GAMMA)
    if curve == _SRGB:
        signal = np.where(light <= 0.0031308, 12.92 * light, 1.055 * signal - 0.055)
    return (255 * signal + 0.5).astype(np.uint8)


def _top_field(frame: av.VideoFrame) -> av.VideoFrame:
    """Returns the top field of an interlaced frame: every second row, all captured at the same time."""
    field = _field_filter(frame.width, frame.height, frame.format.name)
    field.push(frame)
    return field.vpull()


@functools.lru_cache(maxsize=4)
def _field_filter(width: int, height: int, pixel_format: str) -> Graph:
    """Builds an FFmpeg filter graph that extracts the top field of interlaced frames."""
    graph = Graph()
    graph.link_nodes(
        graph.add_buffer(width=width, height=height, format=pixel_format, time_base=Fraction(1, 1000)),
        graph.add("field", "type=top"),
        graph.add("buffersink"),
    ).configure()
    return graph


def _interpolate_rows(rgb: UInt8[np.ndarray, "h W 3"], height: int) -> UInt8[np.ndarray, "H W 3"]:
    """Restores the full height of a field by inserting the mean of each two adjacent rows."""
    rows = np.repeat(rgb, 2, axis=0)[:height]
    rows[1 : 2 * len(rgb) - 1 : 2] = cv2.addWeighted(rgb[:-1], 0.5, rgb[1:], 0.5, 0)
    return rows


def _plane(frame: av.VideoFrame, index: int) -> UInt8[np.ndarray, "h w"]:
    plane = frame.planes[index]
    return np.frombuffer(bytes(plane), np.uint8).reshape(plane.height, plane.line_size)[:, : plane.width]


def _yuv_to_bgr(
    y: UInt8[np.ndarray, "h w"], u: UInt8[np.ndarray, "hc wc"], v: UInt8[np.ndarray, "hc wc"], size: tuple[int, int]
) -> UInt8[np.ndarray, "h2 w2 3"]:
    """Converts YUV planes to a BGR image of `size`, which is (width, height) and even.

    It treats BT.709 as BT.601, which is good enough to compare frames.
    """
    width, height = size
    planes = ((y, width, height), (u, width // 2, height // 2), (v, width // 2, height // 2))
    small = [cv2.resize(plane, (w, h), interpolation=cv2.INTER_AREA).ravel() for plane, w, h in planes]
    return cv2.cvtColor(np.concatenate(small).reshape(height * 3 // 2, width), cv2.COLOR_YUV2BGR_I420)


def _mean_luminance(
    y: UInt8[np.ndarray, "h w"], u: UInt8[np.ndarray, "hc wc"], v: UInt8[np.ndarray, "hc wc"], bt709: bool
) -> float:
    """Computes a frame's mean luminance (0.2126 R + 0.7152 G + 0.0722 B, from 0 to 255) from its YUV planes.

    The means of the planes are enough, because the conversion to RGB is linear.
    """
    luma = (cv2.mean(y)[0] - 16) * 255 / 219
    if bt709:
        return min(max(luma, 0.0), 255.0)  # luma of BT.709 is defined by these weights
    blue, red = ((cv2.mean(plane)[0] - 128) * 255 / 224 for plane in (u, v))
    mixed = luma + 0.2126 * 1.402 * red - 0.7152 * (0.344136 * blue + 0.714136 * red) + 0.0722 * 1.772 * blue
    return min(max(mixed, 0.0), 255.0)
