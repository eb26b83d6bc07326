"""The limits on the size of inputs, and the checks that several readers share.

`docs/reference/limits.md` is written from this file: each constant's docstring says what it counts.
"""

from typing import NamedTuple

from .errors import InputError

MAX_VIDEO_SIDE = 8192
"""Pixels per side of a video file's frames."""
MAX_VIDEO_PIXELS = 8192 * 4320
"""Pixels in one frame of a video file. Decoding such an 8K video already takes a gigabyte."""
MAX_IMAGE_PIXELS = 89_000_000
"""Pixels in an image for `generate`, a frame of a folder or an npz file, or an image of instance IDs."""
MAX_DATASET_IMAGE_PIXELS = 250_000_000
"""Pixels in any other image of a dataset or a capture. The largest photographs of phones have 200 million."""
MAX_ASPECT_RATIO = 100
"""Ratio of the long side to the short side of any frame or image."""
MAX_SYNTHETIC_SCENES = 10_000_000
"""Synthetic scenes in one source, such as N in `rooms:N`."""

MAX_MAP_SIDE = 8192
"""Pixels per side of an imported depth map or mask."""
MAX_EXR_VALUES = 1 << 29
"""Values in all channels of an OpenEXR file. That is enough for 16 channels of an 8K image."""
MAX_MEMBER_BYTES = 512 << 20
"""Bytes of a zip or npz file that are unpacked at once, such as one frame. An 8K depth map has a quarter of that."""
MAX_PATH_DEPTH_BYTES = 16 << 30
"""Bytes of depth in the npz file of `generate --camera`."""
MAX_AXIS_LENGTH = 10_000_000
"""Length of one axis of an array in an npz file."""
MAX_POSES = 1_000_000
"""Cameras in an npz file of labels. That is nine hours at 30 fps."""
MAX_INSTANCE_ID = 1 << 20
"""Value of an instance ID in an npz file."""
MAX_INTRINSICS_PX = 10_000_000
"""Pixels of a focal length or a principal point, in a list of videos or a label file."""

MAX_CELL = 100_000
"""Characters in a caption, or in one cell of a table."""
MAX_LINE = 1_000_000
"""Characters in one line of a table."""
MAX_DOCUMENT_BYTES = 100 << 20
"""Bytes of a text file that is read at once, such as a JSON list. Longer lists must be JSON Lines or Parquet."""
MAX_SUBTITLE_BYTES = 64_000_000
"""Bytes of the subtitles from which a drone's focal length is read."""

MAX_RECIPE_BYTES = 256 << 10
"""Bytes of a recipe file. The largest built-in recipe has 20 kB."""
MAX_RECIPE_DEPTH = 20
"""Levels of nesting in a recipe."""
MAX_RECIPE_VALUES = 20_000
"""Values in a recipe, with its aliases expanded."""


class Magnitudes(NamedTuple):
    """The magnitudes that a number other than 0 may have."""

    least: float
    most: float

    def __str__(self) -> str:
        most = f"{self.most:,}" if self.most < 1e12 else f"{self.most:g}"
        return f"{self.least:g} to {most}" if self.least != 1 else f"at most {most}"

    def allows(self, value: float) -> bool:
        return value == 0 or self.least <= abs(value) <= self.most


ANY_NUMBER = Magnitudes(1e-12, 10**9)
FRAME_RATES = Magnitudes(0.001, 100_000)
NUMBERS_BY_NAME = {
    ("fps", "max_fps"): Magnitudes(FRAME_RATES.least, 10_000),  # a much faster clip cannot be stored as an mp4
    ("folder_fps",): FRAME_RATES,
    ("height", "width", "max_side_px"): Magnitudes(1, MAX_VIDEO_SIDE),
    ("edge_px",): Magnitudes(ANY_NUMBER.least, 1000),
    ("learning_rate",): Magnitudes(1e-30, ANY_NUMBER.most),
    ("frames", "window", "overlap"): Magnitudes(1, 10_000),
    ("workers", "cpu_workers", "workers_per_gpu", "ranks", "at_once"): Magnitudes(1, 10_000),
    ("cpus", "gpus"): Magnitudes(0.001, 1024),
    ("min_shot_frames",): Magnitudes(1, 100_000),
    ("batch", "micro_batch"): Magnitudes(1, 100_000),
    ("threads", "prefetch", "ahead"): Magnitudes(1, 1024),
    ("sampling_steps", "descents", "refinements", "num_random_pairs", "depth"): Magnitudes(1, 1000),
    ("features", "head_features", "levels", "motion_branch", "lora_rank", "length"): Magnitudes(1, 8192),
    ("guidance",): Magnitudes(1, 100),
    ("seed", "seeds"): Magnitudes(1, 10**40),
}
"""The options that have another limit than `ANY_NUMBER`, by the last part of their name."""


def magnitudes_of(name: str) -> Magnitudes:
    """Returns the limit of a numeric option. `name` is the last part of its name, such as `fps` for `cut.fps`."""
    return next((limit for names, limit in NUMBERS_BY_NAME.items() if name in names), ANY_NUMBER)


def check_number(subject: str, name: str, value: float) -> None:
    """Raises InputError if the value of the option `name` is beyond its limit, or NaN. Messages call it `subject`."""
    limit = magnitudes_of(name)
    if not limit.allows(value):
        raise InputError(f"{subject} is {value}, which is beyond its limit; expected a magnitude of {limit}")


def check_image_size(uri: str, height: int, width: int, max_pixels: int = MAX_IMAGE_PIXELS) -> None:
    """Raises InputError if an image or a frame has too many pixels, or is too thin.

    A thin image is small, but would exhaust memory when it is enlarged to cover a clip.
    """
    if height * width > max_pixels:
        raise InputError(
            f"{uri}: too large at {width} x {height}, expected at most {max_pixels:,} pixels. Scale it down."
        )
    if max(height, width) > MAX_ASPECT_RATIO * min(height, width) > 0:
        raise InputError(
            f"{uri}: too thin at {width} x {height}, expected an aspect ratio of at most {MAX_ASPECT_RATIO}:1. Crop it."
        )


def check_video_size(uri: str, height: int, width: int) -> None:
    """Raises InputError if the frames that a video file declares are too large or too thin."""
    if max(height, width) > MAX_VIDEO_SIDE or height * width > MAX_VIDEO_PIXELS:
        raise InputError(
            f"{uri}: declares frames of {width} x {height}, "
            f"expected at most {MAX_VIDEO_SIDE} px per side and {MAX_VIDEO_PIXELS} px in all"
        )
    check_image_size(uri, height, width)
