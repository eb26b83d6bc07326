"""Reads the metadata and the exact frames of video files with PyAV. `colors` converts the frames to RGB.

After a seek a decoder may return the wrong frame, and a damaged file may decode to wrong pixels without an error. So
every window of frames is checked against the presentation timestamps (pts) of the file's packets, and decoding is
strict (`err_detect=explode`).
"""

import contextlib
import hashlib
import itertools
import math
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from dataclasses import replace
from fractions import Fraction
from typing import Any

import av
import av.container
import numpy as np
from av.stream import Disposition
from jaxtyping import Int64

from .. import files, limits
from ..errors import InputError
from ..files import buckets
from ..process import heartbeat
from . import avi_chunks, colors
from .metadata import Decoder, Video, even_times

ANY_METADATA: dict[str, Any] = {"metadata_errors": "replace"} if int(av.__version__.partition(".")[0]) < 19 else {}
"""The options with which `av.open` accepts metadata that is not UTF-8. From version 19 on, PyAV needs none."""

_FORMATS = "mov,mp4,m4a,3gp,3g2,mj2,matroska,webm,avi,mpegts,mpeg,mpegvideo,flv,asf,ogg,mxf,m4v,h264,hevc,obu,ivf"
"""The allowed demuxers. Others would read still images, text, and playlists that name other files as videos."""
_RAW_STREAMS = ("mpegvideo", "h264", "hevc", "obu", "m4v")
_WITHOUT_INDEX = ("mpegts", "mpeg", *_RAW_STREAMS)
_MAX_STILLS = 16
_MAX_STREAM_FPS = 300  # a higher rate in a raw stream is usually the resolution of the encoder's clock
_BACK_OFF_SECONDS = (0.0, 1.0, 2.0, 4.0, 8.0, 16.0, None)
"""How far before the wanted frames each attempt seeks. None decodes from the beginning, without a seek."""
_LATE_STREAM = IndexError
"""The error that PyAV raises after the last packet, if the file has a stream that is not in its header."""
_PACKETS_UNTIL_A_FRAME = 300
_ORDER_CHECK_FRAMES = 120
"""At most this many frames are decoded to find out whether a file's timestamps are in decoding order."""
_FALLBACK_FPS = 25.0
_ENCODER_DELAY_FRAMES, _ENCODER_DELAY_SECONDS = 2, 0.05
"""B-frames and audio encoders delay the first frame of an ordinary file by up to the sum of these, which is ignored."""
_LOCAL_BUFFER_BYTES = 1 << 15
_REMOTE_BUFFER_BYTES = 1 << 18
"""The size of the first request after a seek. Further ones grow, so that a short time range costs few bytes."""


@contextlib.contextmanager
def open_video(uri: str) -> Iterator[tuple[av.container.InputContainer, av.VideoStream]]:
    """Opens a video file with PyAV, and yields the container and the video stream with the footage.

    The decoder uses one thread, and raises on damaged data instead of concealing it. Raises InputError if the file is
    missing or not a video, and StorageError if access is denied or remote storage fails.
    """
    with contextlib.ExitStack() as stack:
        try:
            container = stack.enter_context(_open_container(uri, stack))
        except PermissionError as error:
            raise buckets.explain(uri, "read", error) from None
        except (av.FFmpegError, FileNotFoundError, IsADirectoryError) as error:
            raise InputError(f"{uri}: {_explain_open_error(uri, error)}, expected a video file") from None

        if not (video_streams := _list_footage(container)):
            kinds = " and ".join(sorted({stream.type for stream in container.streams})) or "no streams"
            raise InputError(f"{uri}: holds only {kinds}, expected a video stream")
        stream = max(video_streams, key=_priority)

        context = stream.codec_context
        if context is None:
            raise InputError(f"{uri}: no decoder for its video stream, expected a codec that PyAV supports")
        limits.check_video_size(uri, context.height, context.width)
        context.options = {"err_detect": "explode", "max_pixels": str(limits.MAX_VIDEO_PIXELS)}
        context.thread_count = 1  # with more threads a truncated file ends without an error
        yield container, stream


def _list_footage(container: av.container.InputContainer) -> list[av.VideoStream]:
    """Lists the video streams, without cover art, and without the few stills that a motion photo has beside a video."""
    streams = [stream for stream in container.streams.video if not stream.disposition & Disposition.attached_pic]
    max_stills = min(_MAX_STILLS, max((stream.frames for stream in streams), default=0) / 3)
    return [stream for stream in streams if not 0 < stream.frames <= max_stills]


def _priority(stream: av.VideoStream) -> int:
    """Ranks a video stream as ffmpeg does: by its number of pixels, plus five million for the default stream."""
    context = stream.codec_context
    pixels = context.width * context.height if context else 0
    return pixels + 5_000_000 if stream.disposition & Disposition.default else pixels


def inspect(uri: str, known_as: str, decoder: Decoder, raw_fps: float | None = None) -> Video:
    """Reads the metadata of a video file, by going through all its packets and decoding its first frame.

    `known_as` and `raw_fps` are those of `probe`. `decoder` is replaced by PyAV if the video needs special handling of
    its colors, is mirrored or has several tracks. Raises InputError if the file is not a video.
    """
    with open_video(uri) as (container, stream):
        packets = _PacketScanner(container, stream)
        first_frame = None
        color_tags = colors.tags(stream.codec_context)
        for packet in packets:
            if first_frame is None and len(packets.pts) <= _PACKETS_UNTIL_A_FRAME:
                first_frame = _first_frame(packet)
        if first_frame is None:
            raise InputError(f"{uri}: no frame of its {stream.codec_context.name} stream can be decoded")

        has_all_tags = not colors.fill_missing_tags(first_frame, color_tags)
        if unreadable := colors.describe_unsupported_format(first_frame, stream.codec_context.codec_tag):
            raise InputError(f"{uri}: its colors are stored as {unreadable}, expected SDR, HLG or PQ as Y'CbCr or RGB")
        rotation, is_mirrored = _read_orientation(uri, first_frame)
        is_plain = has_all_tags and not is_mirrored and colors.is_plain(first_frame)
        is_transposed = rotation % 180 == 90

        # Seeks can be verified only if every frame has a timestamp of its own.
        pts = np.sort(np.array([p for p in packets.pts if p is not None], np.int64))
        num_frames = len(pts) or len(packets.pts)  # packets without a time among others are never shown
        is_indexed = len(pts) > 0 and len(np.unique(pts)) == len(pts)
        tick = stream.time_base or Fraction(1, 1_000_000)
        time_base = Fraction(tick.numerator, tick.denominator)
        fps = _choose_fps(stream, num_frames - 1, float((pts[-1] - pts[0]) * time_base) if is_indexed else 0.0)
        start_seconds = _find_start_seconds(container, float(int(pts[0]) * time_base), fps) if len(pts) else 0.0
        notes = [
            f"its video track {other.index} is left out, because only track {stream.index} is read. To label it, copy "
            f"it into a file of its own with `ffmpeg -i VIDEO -map 0:{other.index} -c copy track{other.index}.mkv`."
            for other in _list_footage(container)
            if other.index != stream.index
        ]
        if container.format.name in _RAW_STREAMS:
            # Unless the stream states a rate, the demuxer makes one up, and may derive timestamps from it.
            stream_fps = float(stream.codec_context.framerate or 0)
            if not raw_fps and 0 < stream_fps <= _MAX_STREAM_FPS:
                raw_fps = fps if is_indexed else stream_fps
            if not raw_fps:
                raw_fps = _FALLBACK_FPS
                notes.append(f"states no frame rate, so {raw_fps:g} fps is assumed. Give it in a list's column `fps`.")
            time_base *= Fraction(fps / raw_fps).limit_denominator()
            fps = raw_fps
        if not is_indexed:
            pts, time_base = even_times(fps, num_frames)

        seconds = packets.actual_seconds()
        pixel_aspect = float(stream.sample_aspect_ratio or 1)
        video = Video(
            uri=uri,
            fps=fps,
            height=first_frame.width if is_transposed else first_frame.height,
            width=first_frame.height if is_transposed else first_frame.width,
            num_frames=num_frames,
            identity=hashlib.blake2b(f"{known_as} {packets.digest.hexdigest()}".encode(), digest_size=16).hexdigest(),
            sequential=not is_indexed,
            has_decoding_times=is_indexed and _has_decoding_times(uri, stream, packets.pts),
            has_timestamps=is_indexed and container.format.name not in _RAW_STREAMS,
            first_unlocated=_find_first_unlocated(uri, stream, packets) if container.format.name == "avi" else None,
            start_seconds=start_seconds,
            decoder=decoder if is_plain and len(container.streams.video) == 1 else "pyav",
            pixel_aspect=1 / pixel_aspect if is_transposed else pixel_aspect,
            bits_per_second=8 * packets.num_bytes / seconds if seconds > 0 else 0.0,
            rotation=rotation,
            is_mirrored=is_mirrored,
            plain_seeks=packets.closed_gops and container.format.name not in _WITHOUT_INDEX,
            num_leading=0 if packets.first_key_pts is None else int(np.searchsorted(pts, packets.first_key_pts)),
            mp4_track=stream.index if "mp4" in container.format.name else None,
            notes=notes,
            time_base=time_base,
            pts=pts,
        )
        missing_seconds = (packets.promised_seconds(start_seconds) or 0.0) - seconds
        return replace(video, stated_seconds=video.duration + max(missing_seconds, 0.0))


def _find_start_seconds(container: av.container.InputContainer, first_frame_seconds: float, fps: float) -> float:
    """Returns the time of the first frame on the clock of players and `ffmpeg -ss`, which starts with any stream."""
    if container.start_time is None:
        return 0.0
    delay = round(first_frame_seconds - container.start_time / av.time_base, 6)
    return delay if delay > _ENCODER_DELAY_FRAMES / fps + _ENCODER_DELAY_SECONDS else 0.0


def _find_first_unlocated(uri: str, stream: av.VideoStream, packets: "_PacketScanner") -> int | None:
    """Returns the first frame of an AVI file whose number is unknown because chunks are lost, or None if all are known.

    A file that has all the frames that its header states is not searched. A truncated file has lost only its end.
    """
    if 0 < stream.frames <= len(packets.pts):
        return None
    num_before = avi_chunks.count_before_hole(uri, packets.offsets)
    if num_before == len(packets.offsets):
        return None

    # A lost frame may be shown before the last frames that were stored ahead of it.
    return max(num_before - stream.codec_context.reorder_depth, 0)


def _has_decoding_times(uri: str, stream: av.VideoStream, packet_pts: list[int | None]) -> bool:
    """Tells whether a file's timestamps follow the order of decoding, although its frames are shown in another order.

    AVI cannot store when a frame is shown, and a copy of its stream in another container has the same fault. FFmpeg
    restores these times only for older codecs. Frames are decoded only if the packets raise that suspicion.
    """
    may_reorder = stream.codec_context.name in ("h264", "hevc") and stream.codec_context.has_b_frames
    if not may_reorder or not _is_ascending(packet_pts):
        return False
    return not _is_ascending(frame.pts for frame in itertools.islice(decode_all(uri), _ORDER_CHECK_FRAMES))


def _is_ascending(timestamps: Iterable[int | None]) -> bool:
    known = (timestamp for timestamp in timestamps if timestamp is not None)
    return all(earlier <= later for earlier, later in itertools.pairwise(known))


def _choose_fps(stream: av.VideoStream, num_steps: int, seconds: float) -> float:
    """Returns the frame rate that the timestamps imply, or the stream's declared rate if they agree within 1 %.

    The declared rate is then more exact, because timestamps may be rounded to milliseconds. `num_steps` frame intervals
    span `seconds`. If that time is 0, the declared rate or a default is used.
    """
    stated_fps = float(stream.average_rate or stream.guessed_rate or 0)
    if seconds <= 0:
        return stated_fps or _FALLBACK_FPS
    fps = num_steps / seconds
    return stated_fps if stated_fps and abs(fps / stated_fps - 1) < 0.01 else fps


def decode_all(
    uri: str, *, rough: bool = False, on_damage: Callable[[], Any] = lambda: None, resumes: bool = True
) -> Iterator[av.VideoFrame]:
    """Yields all undamaged frames of a video file, in the decoder's order. The frame size may change mid-stream.

    At damaged data it calls `on_damage`, and then goes on at the next keyframe if it `resumes`. `rough` saves time by
    skipping the deblocking of non-reference frames, which is invisible in thumbnails.
    """
    with open_video(uri) as (container, stream):
        if rough:
            stream.codec_context.options |= {"skip_loop_filter": "noref"}
        yield from _decode_skipping_damage(container, stream, on_damage, resumes=resumes)


def _decode_skipping_damage(
    container: av.container.InputContainer,
    stream: av.VideoStream,
    on_damage: Callable[[], Any],
    unneeded: Container[int | None] = (),
    *,
    resumes: bool = True,
) -> Iterator[av.VideoFrame]:
    """Yields the frames of a stream. At damaged data, it calls `on_damage` and resumes at the next keyframe.

    In an open GOP, leading frames are stored after a keyframe but shown before it, and may depend on earlier frames. So
    they do not count as damage if they fail where decoding begins, and they are skipped after damage.

    Frames with the `unneeded` timestamps may be left out, if no other frame depends on them. Unless it `resumes`, it
    ends at the first damage from the first keyframe on.
    """
    color_tags = colors.tags(stream.codec_context)
    key_pts: int | None = None
    has_started = is_resumed = needs_keyframe = False
    for packet in _demux(container, stream, on_damage):
        if packet.is_keyframe:
            key_pts = packet.pts
            needs_keyframe = False
        elif needs_keyframe:
            continue

        if stream.codec_context.name == "h264":  # in HEVC, other layers may depend on a "non-reference" frame
            stream.codec_context.skip_frame = "NONREF" if packet.pts in unneeded else "DEFAULT"
        try:
            decoded = packet.decode()
        except av.FFmpegError:
            if has_started or key_pts is None or (packet.pts is not None and packet.pts >= key_pts):
                on_damage()
                if not resumes and (has_started or key_pts is not None):
                    return
                stream.codec_context.flush_buffers()
                has_started = False
                is_resumed = True
                needs_keyframe = True
            continue

        for frame in decoded:
            if has_started or not is_resumed or None in (frame.pts, key_pts) or frame.pts >= key_pts:
                has_started = True
                colors.fill_missing_tags(frame, color_tags)
                yield frame


def decode_window(
    uri: str, index: Int64[np.ndarray, " N"], numbers: Sequence[int], take: Callable[[int, av.VideoFrame], Any]
) -> bool:
    """Seeks to the frames of a video file with these increasing `numbers`, and calls `take(number, frame)` for each.

    The frames are checked against `index`, the timestamps of all frames. A failed attempt is repeated from an earlier
    position, so `take` may get a number again; the last call counts. It may also get the frames in between. Returns
    False if no attempt gives exactly these frames.
    """
    for back_seconds in _BACK_OFF_SECONDS:
        with open_video(uri) as (container, stream), contextlib.suppress(av.FFmpegError, _LATE_STREAM):
            if container.format.name == "avi":  # its timestamps may be in decoding order, so check every frame
                numbers = range(numbers[0], numbers[-1] + 1)
            wanted = index[list(numbers)]
            unneeded = set(index[numbers[0] : numbers[-1]].tolist()) - set(wanted.tolist())
            if back_seconds is not None:
                start = int(wanted[0]) - round(back_seconds / (stream.time_base or 1))
                container.seek(max(int(index[0]), start), stream=stream)
            frames = _decode_skipping_damage(container, stream, lambda: None, unneeded)
            if _take_exactly(frames, wanted, numbers, take):
                return True
    return False


def decode_keyframes(uri: str, earliest: int, times: list[int]) -> Iterator[av.VideoFrame]:
    """Seeks to each of these increasing timestamps in a video file, and yields only the keyframe at which it lands.

    Keyframes that are damaged, were yielded already, or lie outside of `earliest` to `times[-1]` are skipped.
    """
    with open_video(uri) as (container, stream):
        color_tags = colors.tags(stream.codec_context)
        for time in times:
            with contextlib.suppress(av.FFmpegError, _LATE_STREAM):
                container.seek(time, stream=stream)
                packet = next((packet for packet in container.demux(stream) if packet.is_keyframe), None)
                if packet is not None and packet.pts is not None and earliest <= packet.pts <= times[-1]:
                    earliest = packet.pts + 1
                    for frame in (packet.decode() or stream.decode(None))[:1]:
                        colors.fill_missing_tags(frame, color_tags)
                        yield frame


def _take_exactly(
    frames: Iterator[av.VideoFrame],
    wanted: Int64[np.ndarray, " N"],
    numbers: Sequence[int],
    take: Callable[[int, av.VideoFrame], Any],
) -> bool:
    """Calls `take(number, frame)` for the decoded frames that have the `wanted` timestamps and these `numbers`.

    Returns False as soon as one of them is missing or out of order, and True once all have arrived.
    """
    count = 0
    previous_pts = wanted[0]
    for frame in frames:
        if frame.pts is not None and frame.pts < wanted[0]:
            continue
        if frame.pts is None or not previous_pts <= frame.pts <= wanted[count]:
            return False
        previous_pts = frame.pts
        if frame.pts < wanted[count]:
            continue
        take(numbers[count], frame)
        count += 1
        if count == len(wanted):
            return True
    return False


class _PacketScanner:
    """Iterates over the packets of the video stream and records their times and sizes."""

    def __init__(self, container: av.container.InputContainer, stream: av.VideoStream) -> None:
        """Starts with empty packet statistics, which iterating over this object fills."""
        self._container = container
        self._stream = stream
        self.pts: list[int | None] = []
        self.offsets: list[int] = []
        self.num_bytes = 0
        self.closed_gops = True
        self.first_key_pts: int | None = None
        self.digest = hashlib.blake2b(digest_size=16)
        self._times: dict[int, tuple[int, int]] = {}
        """For each stream, the earliest start and the latest end of its packets, in its time base."""

    def __iter__(self) -> Iterator[av.Packet]:
        """Yields the video packets, and meanwhile records their timestamps, their sizes and whether GOPs are closed.

        The last packet is the empty one that flushes the decoder. A truncated file ends early, without an error.
        """
        # if the stream states no duration, that of the container counts, which is that of its longest stream
        streams = [self._stream] if self._stream.duration else list(self._container.streams)
        key_pts: int | None = None
        with contextlib.suppress(av.FFmpegError, _LATE_STREAM):
            for packet in self._container.demux(*streams):
                heartbeat.report_progress()
                self._note_time(packet)
                if packet.stream_index != self._stream.index:
                    continue

                if packet.is_keyframe and self.first_key_pts is None:
                    self.first_key_pts = packet.pts
                if packet.size and not packet.is_discard:
                    self.pts.append(packet.pts)
                    self.offsets.append(packet.pos or 0)
                    self.num_bytes += packet.size
                    self.digest.update(f"{packet.pts} {packet.size};".encode())
                    if packet.is_keyframe:
                        key_pts = packet.pts
                    elif packet.pts is not None and key_pts is not None and packet.pts < key_pts:
                        self.closed_gops = False
                yield packet

    def _note_time(self, packet: av.Packet) -> None:
        """Records a packet's time as integers, because fractions would dominate the time that scanning takes."""
        if (start := packet.pts) is not None:
            end = start + (packet.duration or 0)
            first, last = self._times.get(packet.stream_index, (start, end))
            self._times[packet.stream_index] = min(first, start), max(last, end)

    def promised_seconds(self, start_seconds: float) -> float | None:
        """Returns the duration that the stream declares, or else the container from `start_seconds` on, or None."""
        if self._stream.duration and self._stream.time_base:
            first_pts = self._stream.start_time if self._container.format.name == "asf" else 0  # it states the end
            return float((self._stream.duration - (first_pts or 0)) * self._stream.time_base)
        if not self._container.duration:
            return None

        # Matroska states the time of the end or a length, depending on its writer. Only a length can be this short.
        stated = self._container.duration / av.time_base
        last_start = max((float(pts * (self._stream.time_base or 0)) for pts in self.pts[-1:] if pts), default=0.0)
        is_end = "matroska" in self._container.format.name and stated >= last_start
        first = max(self._container.start_time or 0, 0) / av.time_base if is_end else 0.0
        return stated - first - start_seconds

    def actual_seconds(self) -> float:
        """Returns the duration in seconds that the packets cover, for comparison with the declared duration."""
        spans = {}
        for index, (first_pts, last_pts) in self._times.items():
            time_base = self._container.streams[index].time_base
            if time_base:
                spans[index] = float(first_pts * time_base), float(last_pts * time_base)

        start, end = spans.get(self._stream.index, (0.0, 0.0))
        if not self._stream.duration:  # the container's duration counts instead, which is that of its longest stream
            end = max([0.0, *(stream_end for _, stream_end in spans.values())])
        return end - start


def _open_container(uri: str, stack: contextlib.ExitStack) -> av.container.InputContainer:
    """Opens a local or remote file with PyAV, allowing only video formats. `stack` closes a remote file's stream."""
    has_path = files.has_path(uri)
    return av.open(
        buckets.split(uri)[1] if has_path else stack.enter_context(files.open_input(uri, _REMOTE_BUFFER_BYTES)),
        mode="r",
        container_options={"format_whitelist": _FORMATS, "protocol_whitelist": "file"},
        options={"max_pixels": str(limits.MAX_VIDEO_PIXELS)},
        buffer_size=_LOCAL_BUFFER_BYTES if has_path else _REMOTE_BUFFER_BYTES,
        **ANY_METADATA,
    )


def _demux(
    container: av.container.InputContainer, stream: av.VideoStream, on_damage: Callable[[], Any]
) -> Iterator[av.Packet]:
    """Yields the packets of a video stream. If the container is damaged, it calls `on_damage` and stops."""
    try:
        with contextlib.suppress(_LATE_STREAM):
            yield from container.demux(stream)
    except av.FFmpegError:
        on_damage()


def _explain_open_error(uri: str, error: Exception) -> str:
    """Returns a phrase for the user that says why a file could not be opened as a video."""
    if isinstance(error, FileNotFoundError):
        return "no such file"
    if isinstance(error, IsADirectoryError):
        return "is a directory"
    start = files.read_up_to(uri, 0, 8)
    if not start:
        return "is empty"
    if start[4:] == b"ftyp":
        return "an mp4 or mov without its index, whose recording or download was cut off"
    return "not a video container that we read (mp4, mov, mkv, webm, avi, ts, mpg, ...), or its header is cut off"


def _first_frame(packet: av.Packet) -> av.VideoFrame | None:
    try:
        frames = packet.decode()
    except av.FFmpegError:
        return None  # a recording may start between two keyframes
    return frames[0] if frames else None


def _read_orientation(uri: str, frame: av.VideoFrame) -> tuple[int, bool]:
    """Reads from a frame's display matrix how to make the video upright.

    Returns the counter-clockwise rotation in degrees, and whether the frames must be mirrored before it.
    """
    matrix = frame.side_data.get("DISPLAYMATRIX")
    if matrix is None:
        return 0, False
    a, b, _, c, d, *_ = np.frombuffer(bytes(matrix), np.int32).tolist()
    is_mirrored = a * d < b * c
    degrees = round(math.degrees(math.atan2(b, -a) if is_mirrored else math.atan2(-b, a)), 1)
    if degrees % 90:
        raise InputError(f"{uri}: its metadata gives a rotation of {degrees:g} degrees, expected a multiple of 90")
    return int(degrees) % 360, is_mirrored
