"""File types that several formats share.

Videos are written frame by frame, so that memory does not grow with their length.
"""

import json
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from fractions import Fraction
from pathlib import Path
from typing import Any

import av
import cv2
import numpy as np
from av.video.reformatter import ColorRange, Colorspace, VideoReformatter

from ....shared.shards import codecs
from ..sequence import ExportSequence

_X264 = {"crf": "14", "preset": "veryfast", "threads": "1", "x264-params": codecs.X264}


def new_file(path: Path) -> Path:
    """Creates the parent folder, and returns the path."""
    path.parent.mkdir(parents=True, exist_ok=True)
    return path


@contextmanager
def open_video(path: Path, sequence: ExportSequence) -> Iterator[Callable[[np.ndarray], None]]:
    """Opens an H.264 video for writing, and yields a function that appends an RGB or gray frame.

    The color space is BT.601, which readers assume.
    """
    with av.open(str(new_file(path)), "w", options={"fflags": "+bitexact"}) as container:
        stream: Any = container.add_stream("libx264", Fraction(sequence.fps).limit_denominator(1001), _X264)
        stream.codec_context.height, stream.codec_context.width = sequence.view.size
        stream.codec_context.pix_fmt = "yuv420p"
        stream.codec_context.colorspace = Colorspace.SMPTE170M
        stream.codec_context.color_range = ColorRange.MPEG
        reformatter = VideoReformatter()

        def append(image: np.ndarray) -> None:
            frame = av.VideoFrame.from_ndarray(image if image.ndim == 3 else np.dstack([image] * 3), "rgb24")
            frame = reformatter.reformat(
                frame, format="yuv420p", dst_colorspace=Colorspace.ITU601, dst_color_range=ColorRange.MPEG
            )
            container.mux(stream.encode(frame))

        yield append
        container.mux(stream.encode(None))


def encode_png(image: np.ndarray) -> bytes:
    """Encodes an RGB image, or one channel with 8 or 16 bits."""
    return cv2.imencode(".png", image[..., ::-1] if image.ndim == 3 else image)[1].tobytes()


def write_json(path: Path, value: Any) -> None:
    new_file(path).write_text(json.dumps(value, indent=1))


def format_numbers(values: Iterable[Any]) -> str:
    return " ".join(f"{value:.9g}" for value in values)
