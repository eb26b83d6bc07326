"""Short, small variants of a real video, on which `bench_input_rules` counts false alarms and misses."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import cv2
import numpy as np

from tests.support import disturbances, videos
from tests.support.disturbances import Frames

NUM_FRAMES = 40
FADE_FRAMES = 8
LONG_SIDE_PX = 320
FPS = 24

ENCODERS = {
    "h264": ("libx264", {"crf": "23", "preset": "veryfast"}),
    "low bit rate": ("libx264", {"crf": "35", "preset": "veryfast", "g": "6"}),
    "lerobot": ("libsvtav1", {"crf": "30", "preset": "12", "g": "2", "svtav1-params": "lp=1"}),
    "mpeg4": ("mpeg4", {"qmin": "8", "qmax": "8", "g": "4"}),
}


@dataclass(frozen=True)
class Variant:
    """A way to edit and encode a test video, with the input rule that should detect the edit, if any."""

    edit: Callable[[Frames], Frames] = np.asarray
    encoder: str = "h264"
    expected_rule: str = ""

    def write(self, path: Path, frames: Frames) -> None:
        codec, options = ENCODERS[self.encoder]
        unfinished = path.with_suffix(".part")
        videos.write(unfinished, self.edit(frames), codec=codec, fps=FPS, options=dict(options), container="mp4")
        unfinished.rename(path)


def fade_in_and_out(frames: Frames) -> Frames:
    numbers = np.arange(len(frames), dtype=np.float32)
    gains = np.minimum(numbers, numbers[::-1]).clip(max=FADE_FRAMES) / FADE_FRAMES
    return (frames * gains[:, None, None, None]).astype(np.uint8)


def cut_out(frames: Frames, background: tuple[int, int, int], center: tuple[float, float]) -> Frames:
    """Replaces all but a drifting oval by one color. The oval starts at `center`, in shares of width and height."""
    height, width = frames.shape[1:3]
    edited = np.full_like(frames, background)
    for number, frame in enumerate(frames):
        oval = np.zeros((height, width), np.uint8)
        position = round(center[0] * width) + number, round(center[1] * height)
        cv2.ellipse(oval, position, (width // 5, height * 2 // 5), 0, 0, 360, 1, cv2.FILLED)
        cv2.copyTo(frame, oval, edited[number])
    return edited


def project_to_panorama(frames: Frames) -> Frames:
    """Makes a short equirectangular video, as seen from the center of a cube that shows the frames on each face."""
    height, width = frames.shape[1:3]
    rows, columns = np.indices((LONG_SIDE_PX // 2, LONG_SIDE_PX)) + 0.5
    polar_angle = rows * 2 * np.pi / LONG_SIDE_PX
    longitude = columns * 2 * np.pi / LONG_SIDE_PX
    rays = np.stack((np.sin(longitude), -1 / np.tan(polar_angle), np.cos(longitude)))

    face_axis = np.abs(rays).argmax(0)
    x, y, z = (rays / np.abs(rays).max(0) + 1) / 2
    source_x = np.float32(np.where(face_axis == 0, z, x) * (width - 1))
    source_y = np.float32(np.where(face_axis == 1, z, y) * (height - 1))
    return np.stack([cv2.remap(frame, source_x, source_y, cv2.INTER_LINEAR) for frame in frames[:9]])


def cut_to_mirror_image(frames: Frames) -> Frames:
    """Makes a short video with a cut between two shots of the same colors."""
    return np.concatenate((frames[:8], frames[-8:, :, ::-1]))


VARIANTS = {
    **{name: Variant(encoder=name) for name in ENCODERS},
    "fades": Variant(fade_in_and_out, expected_rule="transition"),
    "on white": Variant(partial(cut_out, background=(255, 255, 255), center=(0.45, 0.5))),
    "on green": Variant(partial(cut_out, background=(0, 177, 64), center=(0.25, 0.55))),
    "on black": Variant(partial(cut_out, background=(0, 0, 0), center=(0.3, 0.75))),
    "24 as 30 fps": Variant(partial(disturbances.at_rate, fps=24, stored_fps=30), expected_rule="repeats"),
    "doubled": Variant(lambda frames: frames.repeat(2, axis=0)[:NUM_FRAMES], "mpeg4", expected_rule="repeats"),
    "panorama": Variant(project_to_panorama, expected_rule="360° video"),
    "two shots": Variant(cut_to_mirror_image, expected_rule="cut"),
    "one bar": Variant(lambda frames: disturbances.in_bars(frames[:9], 0, 22, 0, 0, 0), expected_rule="crop"),
}
