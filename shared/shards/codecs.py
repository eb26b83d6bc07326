"""Encodes arrays as small members of a shard, with a bounded error, and frames as H.264.

A `compact` member is one line of JSON (kind, step, offset, shape, version), then data compressed by zstd. The kinds:

* `log`: u16 codes of ln x, for depth. Code 0 is "not valid".
* `linear`: u16 codes of x, for flow in pixels. Both have a coarse step for estimates and a fine one for exact labels.
* `half`: f16 of x / step, where step is the power of two that brings the largest value just under 2^14. Zeros stay
  exact zeros.
* `track`: i32 of x / step, where step is the power of two that brings the largest value just under 2^22, differenced
  over time.
* `bits`: packed booleans. `int32`: integers. Both exact.

Dense images are differenced in both directions (d = q[y, x] - q[y, x-1] - q[y-1, x] + q[y-1, x-1], modulo 2^16) and
zigzagged, and everything is split into byte planes before zstd: smooth images become mostly small numbers. Differenced
members have `delta` in their header.

A decoder that takes `frames` decodes only those entries of the first axis. The others are 0, and take no memory.
Every decoder raises InputError, one sentence, for bytes that are not a member of its kind.
"""

import io
import itertools
import json
import math
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from fractions import Fraction
from itertools import product
from typing import Any

import numpy as np
import pyarrow as pa
from jaxtyping import Bool, Float32, Float64, Int32, UInt8, UInt16

from .. import limits
from ..errors import InputError

VERSION = 1
"""The format version of compact members. Readers refuse a newer one."""

LOG_STEP = 1e-3
COARSE_FLOW_STEP_PX = 1 / 16
FLOW_STEP_PX = 1 / 64
FINE_FLOW_STEP_PX = 1 / 1024
_CENTER = 32768  # the u16 code of a flow of 0
_LAST_CODE = 65534
"""The most quantization steps between the nearest and the farthest valid depth."""
_MIN_LOG_STEP = 1e-7  # the precision of f32
_HALF_EXPONENT = 14  # f16 ends at 65504, just under 2^16: room for rounding up
_MIN_EXPONENT = -126  # of f32
_TRACK_EXPONENT = 22  # differences, doubled by their zigzag, stay well within 32 bits
_TRIAL_STRIDE = 8  # every eighth pair of scene flow is compressed as a trial
_UNCERTAINTY_BITS = 3  # mantissa bits that are rounded away, of f16's ten
_MAX_EXPONENT = math.log(np.finfo(np.float32).max)
ALL = slice(None)
_GOP = 12
_U2 = np.dtype(np.uint16)
_I4 = np.dtype(np.int32)
_DTYPES = {"log": _U2, "linear": _U2, "half": _U2, "bits": np.dtype(np.uint8), "int32": _I4, "track": _I4}


def encode_depth(z: Float32[np.ndarray, "T H W"], *, fine: bool = False) -> bytes:
    """Compresses depth maps by quantizing log depth to 16 bits. Invalid pixels are 0, and stay exactly 0.

    The relative error is at most 5.1e-4 (half a log step and f32 rounding), or 1.4e-3 if the farthest depth is more
    than e^65.5 times the nearest. Raises InputError if z is negative or not finite.

    `fine` spreads the codes over the depth range of the clip: the error is ln(farthest / nearest) / 131,000 and f32
    rounding, which is 3e-5 from 3 to 150 m. That costs almost nothing for synthetic depth, but doubles the size of
    estimated depth, whose noise it keeps.
    """
    if not (np.isfinite(z).all() and z.min(initial=0) >= 0):
        raise InputError(
            f"a depth map holds {z[~np.isfinite(z) | (z < 0)][0]:g}, "
            "expected finite values that are 0 or more, where 0 means unknown"
        )

    valid = z > 0
    log_nearest = math.log(float(z.min(where=valid, initial=np.inf))) if valid.any() else 0.0
    log_farthest = math.log(float(z.max())) if valid.any() else 0.0
    step = max(_MIN_LOG_STEP if fine else LOG_STEP, (log_farthest - log_nearest) / _LAST_CODE)
    dtype = np.float64 if fine else np.float32

    def quantize(image: np.ndarray) -> np.ndarray:
        log_z = np.log(np.where(image > 0, image, dtype(1)))
        steps = np.clip(np.rint((log_z - dtype(log_nearest)) * dtype(1 / step)), 0, _LAST_CODE)
        return (steps.astype(np.uint16) + 1) * (image > 0)

    return _pack(z, "log", quantize, delta=True, step=step, offset=log_nearest)


def decode_depth(data: bytes, frames: slice = ALL) -> Float32[np.ndarray, "T H W"]:
    """Decompresses the depth maps that `encode_depth` wrote. Invalid pixels and frames outside `frames` are 0."""
    planes, header = _unpack(data, "log", ndim=3)
    exponents = header.offset + header.step * np.arange(-1, 65535, dtype=np.float64)
    depth_of_code = np.exp(np.minimum(exponents, _MAX_EXPONENT)).astype(np.float32)
    depth_of_code[0] = 0

    z = np.zeros(header.shape, np.float32)
    for index, codes in _decode_images(planes, header, frames):
        depth_of_code.take(codes, out=z[index], mode="wrap")
    return z


def encode_flow(flow: Float32[np.ndarray, "P H W 2"], *, fine: bool = False, coarse: bool = False) -> bytes:
    """Compresses optical flow by quantizing it to 16 bits. Raises InputError if the flow is not finite.

    The error is at most 1/128 px if all components lie within ±511.9 px. With `fine`, it is 1/2048 px within ±31.9 px.
    With `coarse`, it is 1/32 px within ±2047.9 px, far below the error of an estimate. For larger flow, the range and
    the error are doubled until it fits.
    """
    largest = _largest_magnitude(flow)
    step = FINE_FLOW_STEP_PX if fine else FLOW_STEP_PX
    if coarse:
        step = COARSE_FLOW_STEP_PX
    while largest > step * (_CENTER - 1):
        step *= 2

    def quantize(image: np.ndarray) -> np.ndarray:
        scaled = image * np.float32(1 / step)
        return np.rint(scaled, out=scaled).astype(np.int16).view(np.uint16) ^ np.uint16(_CENTER)

    return _pack(_channels_first(flow), "linear", quantize, delta=True, step=step, offset=-_CENTER * step)


def decode_flow(data: bytes, frames: slice = ALL) -> Float32[np.ndarray, "P H W 2"]:
    """Decompresses the optical flow that `encode_flow` wrote. Frame pairs outside `frames` are 0."""
    planes, header = _unpack(data, "linear", ndim=4)
    num_pairs, channels, height, width = header.shape
    flow = np.zeros((num_pairs, height, width, channels), np.float32)
    for index, codes in _decode_images(planes, header, frames):
        image = _channels_first(flow)[index]
        np.multiply(codes, np.float32(header.step), out=image, casting="unsafe")
        image += np.float32(header.offset)
    return flow


def encode_scene_flow(scene_flow: Float32[np.ndarray, "P H W 3"]) -> bytes:
    """Compresses scene flow as scaled float16, with delta coding if that makes a sample of the frames smaller.

    The error is at most 2^-11 of a component, or 2^-38 of the largest component if that is more. Zeros stay exact.
    """
    step = _half_step(scene_flow)
    sample = scene_flow[::_TRIAL_STRIDE]  # differences make smooth flow smaller, but noise larger
    delta = len(_pack_half(sample, step, delta=True)) < len(_pack_half(sample, step))
    return _pack_half(scene_flow, step, delta=delta)


def encode_points(p_cam: Float32[np.ndarray, "T H W 3"]) -> bytes:
    """Encodes points as f16, with the same error bound as scene flow."""
    return _pack_half(p_cam, _half_step(p_cam), delta=True)


def encode_tracks(p_world: Float32[np.ndarray, "T N 3"]) -> bytes:
    """Compresses 3-D point tracks by quantizing them, and storing their differences from frame to frame.

    The error is at most 2^-22 of the largest coordinate. Zeros stay exact, and static points take almost no space.
    """
    largest = _largest_magnitude(p_world)
    step = math.ldexp(1.0, math.frexp(largest)[1] - _TRACK_EXPONENT) if largest else 1.0
    codes = np.rint(p_world.astype(np.float64) / step).astype(np.int32)
    change = np.diff(codes, axis=0, prepend=np.zeros_like(codes[:1]))
    return _pack((change << 1) ^ (change >> 31), "track", step=step)


def decode_tracks(data: bytes) -> Float32[np.ndarray, "T N 3"]:
    planes, header = _unpack(data, "track", ndim=3)
    codes = np.ascontiguousarray(planes.T).view(_I4).reshape(header.shape)  # joins the four bytes of each number
    change = (codes >> 1) ^ -(codes & 1)
    return (np.cumsum(change, axis=0, dtype=np.int32) * header.step).astype(np.float32)


def encode_uncertainty(uncertainty: Float32[np.ndarray, "P H W"]) -> bytes:
    """Compresses flow uncertainty or depth confidence to within 0.5 %, or 2^-34 of the largest value.

    These values are used as weights, so they need not be exact.
    """
    return _pack_half(uncertainty, _half_step(uncertainty), delta=True, drop_bits=_UNCERTAINTY_BITS)


def decode_half(data: bytes, frames: slice = ALL) -> Float32[np.ndarray, "*shape"]:
    """Decompresses scene flow, pointmaps or uncertainty from scaled float16. Frames outside `frames` are 0."""
    planes, header = _unpack(data, "half")
    if len(header.shape) not in (3, 4):
        raise InputError(f"the stored float16 array has the shape {header.shape}, expected 3 or 4 dimensions")

    # Build a lookup table for all 65,536 codes.
    halves = np.arange(1 << 16, dtype=np.uint16)
    if header.delta:
        halves = np.where(halves >> 15, halves & 0x7FFF, ~halves)
    with np.errstate(all="ignore"):  # not every code is a number
        value_of_code = halves.view(np.float16).astype(np.float32) * np.float32(header.step)

    count, *channels, height, width = header.shape
    values = np.zeros((count, height, width, *channels), np.float32)
    for index, codes in _decode_images(planes, header, frames):
        _channels_first(values)[index] = value_of_code.take(codes, mode="wrap")
    return values


def encode_mask(mask: Bool[np.ndarray, "*shape"]) -> bytes:
    """Encodes a mask losslessly."""
    return _pack(np.packbits(mask), "bits", shape=mask.shape)


def decode_mask(data: bytes) -> Bool[np.ndarray, "*shape"]:
    planes, header = _unpack(data, "bits")
    return np.unpackbits(planes[0], count=math.prod(header.shape)).reshape(header.shape).view(bool)


def encode_instances(instances: Int32[np.ndarray, "T H W"]) -> bytes:
    """Encodes instance IDs losslessly."""
    return _pack(instances, "int32")


def decode_instances(data: bytes, frames: slice = ALL) -> Int32[np.ndarray, "T H W"]:
    """Decompresses the instance ID maps that `encode_instances` wrote. Frames outside `frames` are 0."""
    planes, header = _unpack(data, "int32")
    instances = np.zeros(header.shape, np.int32)
    for byte, plane in enumerate(planes.reshape(len(planes), *header.shape)[:, frames]):
        if plane.any():
            instances[frames] |= plane.astype(np.int32) << 8 * byte
    return instances


def take_frames(data: bytes, frames: Sequence[int]) -> bytes:
    """Returns a compact member that has only some entries of the first axis, in rising order. It must not be `track`.

    The others pass through a small buffer, so that the whole array never takes memory.
    """
    line, _, body = data.partition(b"\n")
    header = _Header.parse(line)
    count, *image_shape = header.shape
    size = math.prod(image_shape)
    if header.kind == "bits":
        if size % 8:  # the frames do not begin at a byte
            return encode_mask(decode_mask(data)[list(frames)])
        size //= 8

    planes = np.empty((_DTYPES[header.kind].itemsize, len(frames), size), np.uint8)
    skipped = np.empty(size, np.uint8)
    try:
        with pa.CompressedInputStream(pa.BufferReader(body), "zstd") as stream:
            for plane in planes:
                wanted = dict(zip(frames, plane))
                for frame in range(count):
                    if stream.readinto(wanted.get(frame, skipped)) < size:
                        raise InputError("the stored array is truncated")
    except (pa.ArrowException, OSError) as error:
        raise InputError(f"the stored array is truncated or corrupt ({error})") from None

    fields = json.loads(line) | {"shape": [len(frames), *image_shape]}
    return json.dumps(fields).encode() + b"\n" + _zstd().compress(planes, asbytes=True)


def encode_image(rgb: UInt8[np.ndarray, "H W 3"]) -> bytes:
    """Encodes one image as PNG, without loss."""
    from PIL import Image

    file = io.BytesIO()
    Image.fromarray(rgb).save(file, "PNG")
    return file.getvalue()


def decode_image(data: bytes) -> UInt8[np.ndarray, "H W 3"]:
    """Decodes a PNG file into an RGB image. Raises InputError for any other data."""
    from PIL import Image

    from ..video import image_header

    image_header.check_size(data, "the stored image")
    try:
        return np.array(Image.open(io.BytesIO(data), formats=["PNG"]).convert("RGB"))
    except (OSError, SyntaxError, Image.DecompressionBombError) as error:
        raise InputError(f"the stored data is not a PNG image ({error})") from None


def encode_cameras(world_from_cam: Float64[np.ndarray, "T 4 4"], intrinsics: Float64[np.ndarray, "T 4"]) -> bytes:
    """Encodes cameras losslessly as an npz file."""
    file = io.BytesIO()
    np.savez(file, world_from_cam=world_from_cam, intrinsics=intrinsics)
    return file.getvalue()


def decode_cameras(data: bytes) -> tuple[Float64[np.ndarray, "T 4 4"], Float64[np.ndarray, "T 4"]]:
    """Reads the camera-to-world poses and the intrinsics from the bytes of an npz file."""
    try:
        arrays = _load_numpy(data)
        return arrays["world_from_cam"], arrays["intrinsics"]
    except Exception as error:  # zipfile, zlib and numpy each raise their own
        raise InputError(
            f"the stored data is not an npz file with the arrays world_from_cam and intrinsics ({error})"
        ) from None


def encode_plain(array: np.ndarray) -> bytes:
    """Encodes an array losslessly as an npy file, which any tool can open."""
    file = io.BytesIO()
    np.save(file, np.ascontiguousarray(array), allow_pickle=False)
    return file.getvalue()


def decode_plain(data: bytes) -> np.ndarray:
    try:
        return _load_numpy(data)
    except Exception as error:
        raise InputError(f"the stored data is not a valid npy array ({error})") from None


def _load_numpy(data: bytes) -> Any:
    """Parses the bytes of an npy file into an array, or those of an npz file into a dictionary of arrays."""
    loaded = np.load(io.BytesIO(data), allow_pickle=False)
    return loaded if isinstance(loaded, np.ndarray) else dict(loaded)


def encode_rgb(rgb: UInt8[np.ndarray, "T H W 3"], fps: float, crf: int = 14) -> bytes:
    """Encodes frames as an H.264 mp4 file with a keyframe every 12 frames. The same frames give the same bytes.

    The default is lossy, with 4:2:0 color (BT.601, limited range) as players expect, or 4:4:4 if the height or the
    width is odd. `crf=0` is lossless: it stores RGB (High 4:4:4 Predictive), which ffmpeg decodes but browsers do not.
    """
    import av.codec.context  # imported late: it takes 0.1 s, which readers of labels do not need
    import av.video.reformatter

    height, width = rgb.shape[1:3]
    yuv_format = "yuv420p" if height % 2 == 0 and width % 2 == 0 else "yuv444p"
    file = io.BytesIO()
    with av.open(file, "w", format="mp4", options={"fflags": "+bitexact"}) as container:
        stream: Any = container.add_stream("libx264rgb" if crf == 0 else "libx264", rate=_rate(fps))
        stream.codec_context.width = width
        stream.codec_context.height = height
        stream.codec_context.pix_fmt = "rgb24" if crf == 0 else yuv_format
        stream.time_base = stream.codec_context.time_base = 1 / _rate(fps)

        # For reproducible bytes, use one thread and store no date or tool name.
        stream.codec_context.flags |= av.codec.context.Flags.bitexact
        stream.codec_context.thread_count = 1
        stream.codec_context.options = {"crf": str(crf), "preset": "superfast", "g": str(_GOP), "x264-params": X264}
        if crf != 0:
            stream.codec_context.colorspace = av.video.reformatter.Colorspace.SMPTE170M
            stream.codec_context.color_range = av.video.reformatter.ColorRange.MPEG

        reformatter: Any = av.video.reformatter.VideoReformatter()  # one for all frames: it is slow to set up
        for number, image in enumerate(rgb):
            frame = av.VideoFrame.from_ndarray(np.ascontiguousarray(image), format="rgb24")
            if crf != 0:
                frame = reformatter.reformat(
                    frame,
                    format=stream.codec_context.pix_fmt,
                    dst_colorspace="ITU601",
                    dst_color_range="MPEG",
                    interpolation=_SCALER,
                )
            frame.pts = number
            container.mux(stream.encode(frame))
        container.mux(stream.encode(None))
    return file.getvalue()


X264 = "threads=1:lookahead-threads=1:sliced-threads=0:open-gop=0:cpu-independent=1"
"""The x264 options that make encoding deterministic. With AVX-512, the bytes would differ between processes."""
_SCALER = 0x20 | 0x2000 | 0x40000 | 0x80000
"""libswscale's flags SWS_AREA | SWS_FULL_CHR_H_INT | SWS_ACCURATE_RND | SWS_BITEXACT.

They give the same result on every processor. Without full chroma interpolation, frames get one or two levels too dark.
"""


def decode_rgb(mp4: bytes, only: Sequence[int] | None = None) -> UInt8[np.ndarray, "T H W 3"]:
    """Decodes an mp4 video, or `only` some of its frames. Raises InputError if it is damaged or has no frames."""
    import av
    from av.video.reformatter import VideoReformatter

    from ..video.decoding import ANY_METADATA

    converter = VideoReformatter()  # a forked process inherits PyAV's own without its threads, and would hang
    try:
        with av.open(io.BytesIO(mp4), "r", **ANY_METADATA) as container:
            stream = container.streams.video[0]
            if stream.codec_context is None:
                raise InputError("the stored video has an unknown codec")
            limits.check_video_size("the stored video", stream.codec_context.height, stream.codec_context.width)
            stream.codec_context.thread_count = 1
            stream.codec_context.options = {"err_detect": "explode"}
            decoded = container.decode(stream) if only is None else _decode_from_keyframes(container, stream, only)
            frames = (
                converter.reformat(frame, format="rgb24", interpolation=_SCALER).to_ndarray() for frame in decoded
            )
            if (first := next(frames, None)) is None:
                raise InputError("the video has no frames")
            # A list of the frames would double the memory.
            return np.fromiter(itertools.chain([first], frames), np.dtype((np.uint8, first.shape)))
    except (av.FFmpegError, LookupError, OverflowError) as error:
        raise InputError(f"no video ({error})") from None


def _decode_from_keyframes(container: Any, stream: Any, numbers: Sequence[int]) -> Iterator[Any]:
    """Yields single frames of a video that `encode_rgb` wrote, each decoded from the keyframe before it."""
    packets = [packet for packet in container.demux(stream) if packet.size]
    in_shown_order = sorted(range(len(packets)), key=lambda index: packets[index].pts)
    for number in numbers:
        end = in_shown_order[number]
        start = max((index for index in range(end + 1) if packets[index].is_keyframe), default=0)
        stream.codec_context.flush_buffers()
        frames = {frame.pts: frame for packet in (*packets[start : end + 1], None) for frame in stream.decode(packet)}
        yield frames[packets[end].pts]


def _rate(fps: float) -> Fraction:
    return Fraction(fps).limit_denominator(1001)


def _channels_first(array: np.ndarray) -> np.ndarray:
    """Returns a channels-first view of a 4-D array. An array without channels is returned unchanged."""
    return np.moveaxis(array, -1, 1) if array.ndim == 4 else array


def _largest_magnitude(array: Float32[np.ndarray, "*shape"]) -> float:
    """Returns the largest absolute value of an array. Raises InputError if it is not finite or too large to store."""
    largest = float(np.maximum(array.max(initial=0), -array.min(initial=0)))
    if not math.isfinite(largest):
        raise InputError(f"{np.count_nonzero(~np.isfinite(array))} values are not finite")
    if largest >= 2.0**127:
        raise InputError(f"the array is too large to store: a value reaches {largest:g}, expected less than 1.7e38")
    return largest


def _half_step(array: Float32[np.ndarray, "*shape"]) -> float:
    """Returns the power of two by which to divide the array, so that its largest magnitude is just under 2^14."""
    largest = _largest_magnitude(array)
    return math.ldexp(1.0, max(math.frexp(largest)[1] - _HALF_EXPONENT, _MIN_EXPONENT) if largest else 0)


def _pack_half(array: Float32[np.ndarray, "*shape"], step: float, delta: bool = False, drop_bits: int = 0) -> bytes:
    """Compresses `array / step` as float16, after rounding away the lowest `drop_bits` bits of the mantissa.

    With `delta`, the differences between neighboring pixels are stored, which makes smooth images smaller.
    """

    def quantize(image: np.ndarray) -> np.ndarray:
        half = _as_half(image * np.float32(1 / step)).view(np.uint16)
        if drop_bits:
            half = (half + np.uint16(1 << (drop_bits - 1))) & np.uint16(~((1 << drop_bits) - 1) & 0xFFFF)
        if delta:  # make the codes rise with the values, so that similar values have small differences
            half ^= (half.view(np.int16) >> 15).view(np.uint16) | np.uint16(0x8000)
        return half

    return _pack(_channels_first(array), "half", quantize, delta=delta, step=step)


def _as_half(image: Float32[np.ndarray, "*shape"]) -> np.ndarray:
    """Converts to float16, by torch if that is already imported: it gives the same bits ten times as fast as numpy."""
    torch = sys.modules.get("torch")
    return torch.from_numpy(image).half().numpy() if torch else image.astype(np.float16)


@dataclass(frozen=True, kw_only=True)
class _Header:
    """The JSON line at the start of a compressed array (.wrz file), which gives its shape and quantization."""

    kind: str
    shape: tuple[int, ...]
    delta: bool
    step: float
    offset: float

    @classmethod
    def parse(cls, line: bytes, kind: str | None = None) -> "_Header":
        """Parses the JSON header of a compressed array, which must have the encoding `kind`, or any known one.

        Raises InputError if the header is malformed, has a newer format version, or names another encoding.
        """
        try:
            fields = json.loads(line)
            if (version := fields["wrz"]) > VERSION:
                raise InputError(
                    f"the array is stored in format version {version}, "
                    f"but this worldreel reads up to {VERSION}: update it"
                )
            header = cls(
                kind=str(fields["kind"]),
                shape=tuple(fields["shape"]),
                delta=bool(fields["delta"]),
                step=float(fields["step"]),
                offset=float(fields["offset"]),
            )
        except KeyError, TypeError, AttributeError, UnicodeDecodeError, json.JSONDecodeError:
            raise InputError(
                f"the stored data is not a .wrz array (worldreel's compressed format): it begins with {line[:20]!r}"
            ) from None

        if header.kind not in ([kind] if kind else _DTYPES) or min(header.shape, default=0) < 0:
            raise InputError(
                f"the stored array has the encoding {header.kind} and the shape {header.shape}, "
                f"expected the encoding {kind or ', '.join(_DTYPES)}"
            )
        return header


def _pack(
    array: np.ndarray,
    kind: str,
    quantize: Callable[[np.ndarray], np.ndarray] = np.asarray,
    *,
    delta: bool = False,
    shape: tuple[int, ...] | None = None,
    step: float = 1.0,
    offset: float = 0.0,
) -> bytes:
    """Quantizes an array and serializes it as a .wrz file: a JSON header line, then zstd-compressed byte planes.

    `quantize` turns one image at a time into integer codes, so that the work fits into the CPU cache. With `delta`, the
    differences between neighboring codes are stored. `shape`, `step` and `offset` only go into the header.
    """
    shape = array.shape if shape is None else shape
    header = {"wrz": VERSION, "kind": kind, "shape": shape, "delta": delta, "step": step, "offset": offset}

    planes = np.empty((_DTYPES[kind].itemsize, *array.shape), np.uint8)
    for index in np.ndindex(array.shape[:-2]):
        codes = quantize(array[index])
        codes = _zigzag(_delta_encode(codes)) if delta else codes
        for byte in range(len(planes)):
            planes[byte][index] = codes >> 8 * byte

    body = _zstd().compress(planes, asbytes=True)
    return json.dumps(header, separators=(",", ":")).encode() + b"\n" + body


def _unpack(data: bytes, kind: str, ndim: int | None = None) -> tuple[UInt8[np.ndarray, "bytes n"], _Header]:
    """Decompresses a stored array (.wrz file), and returns its byte planes, lowest byte first, and its header.

    Raises InputError if the data is damaged, or does not have the encoding `kind` and `ndim` dimensions.
    """
    line, _, body = data.partition(b"\n")
    header = _Header.parse(line, kind)
    if (ndim is not None and len(header.shape) != ndim) or (header.delta and len(header.shape) < 2):
        raise InputError(f"the stored array has the shape {header.shape}, expected {ndim or 'at least two'} dimensions")

    dtype = _DTYPES[kind]
    count = math.prod(header.shape)
    num_bytes = -(-count // 8) if kind == "bits" else count * dtype.itemsize
    try:
        raw = _zstd().decompress(body, decompressed_size=num_bytes)
    except (pa.ArrowException, OSError, OverflowError, MemoryError) as error:
        raise InputError(f"the stored array is truncated or corrupt ({error})") from None
    if len(raw) != num_bytes:
        raise InputError(f"the stored array is truncated: it has {len(raw)} bytes, expected {num_bytes}")
    return np.frombuffer(raw, np.uint8).reshape(dtype.itemsize, -1), header


def _decode_images(
    planes: UInt8[np.ndarray, "2 n"], header: _Header, frames: slice
) -> Iterator[tuple[tuple[int, ...], UInt16[np.ndarray, "H W"]]]:
    """Rebuilds the 16-bit images of the requested frames from their byte planes, and undoes any delta coding.

    Yields (index in the array, image), and reuses one buffer for all images. A single image fits the CPU cache, whereas
    a whole clip would pass through memory a dozen times.
    """
    height, width = header.shape[-2:]
    low, high = planes.reshape(2, *header.shape)
    codes = np.empty((height, width), np.uint16)
    scratch = np.empty((height, width), np.uint16)

    for index in product(range(len(low))[frames], *map(range, header.shape[1:-2])):
        codes[...] = high[index]
        scratch[...] = low[index]
        codes <<= 8
        codes |= scratch
        if header.delta:
            _undo_zigzag(codes, scratch)
            _delta_decode(codes)
        yield index, codes


def _delta_encode(codes: UInt16[np.ndarray, "*batch H W"]) -> UInt16[np.ndarray, "*batch H W"]:
    """Replaces pixels by their differences along x and then y (modulo 2^16), so that smooth images compress well."""
    along_x = np.empty_like(codes)
    along_xy = np.empty_like(codes)
    along_x[..., :1] = codes[..., :1]
    np.subtract(codes[..., 1:], codes[..., :-1], out=along_x[..., 1:])
    along_xy[..., :1, :] = along_x[..., :1, :]
    np.subtract(along_x[..., 1:, :], along_x[..., :-1, :], out=along_xy[..., 1:, :])
    return along_xy


def _delta_decode(differences: UInt16[np.ndarray, "H W"]) -> None:
    """Restores a delta-coded image in place, by cumulative sums along x and y."""
    import cv2  # imported late: reading an index needs no OpenCV

    # Rows of zeros repeat the row above, so they need no sum. Most rows of scene flow are like that.
    rows = np.flatnonzero(differences.max(axis=1, initial=0))
    if not len(rows):
        return
    integral = cv2.integral(differences[rows], sdepth=cv2.CV_64F)  # exact, and twice as fast as NumPy's sums
    sums = integral[:, 1:].astype(np.int64).astype(np.uint16)
    sums.take(rows.searchsorted(np.arange(len(differences)), side="right"), axis=0, out=differences, mode="clip")


def _zigzag(codes: UInt16[np.ndarray, "*shape"]) -> UInt16[np.ndarray, "*shape"]:
    """Maps 0, -1, 1, -2, ... to 0, 1, 2, 3, ..., so that small differences of either sign have a zero high byte."""
    return (codes << np.uint16(1)) ^ (codes.view(np.int16) >> 15).view(np.uint16)


def _undo_zigzag(codes: UInt16[np.ndarray, "H W"], scratch: UInt16[np.ndarray, "H W"]) -> None:
    """Undoes `_zigzag` in place, with a second array to work in."""
    np.bitwise_and(codes, 1, out=scratch)
    np.negative(scratch, out=scratch)
    codes >>= 1
    codes ^= scratch


def _zstd() -> pa.Codec:
    return pa.Codec("zstd", compression_level=1)  # on differences it is twice as fast as level 3, and no larger
