"""Adds overlays, borders and repeated frames to video, as editors and platforms do. Overlays return their masks."""

from collections.abc import Callable

import cv2
import numpy as np

Frames = np.ndarray
"""T H W 3, uint8."""


def _written(canvas: np.ndarray, text: str, x: float, y: float, *, size: float = 1.0, thickness: int = 1) -> np.ndarray:
    """Renders text as an opacity map of the canvas's size.

    Its baseline starts at `x`, `y`, as fractions of that size.
    """
    height, width = canvas.shape[:2]
    opacity = np.zeros((height, width), np.uint8)
    scale = size * (height * width) ** 0.5 / 600
    origin = round(x * width), round(y * height)
    cv2.putText(opacity, text, origin, cv2.FONT_HERSHEY_SIMPLEX, scale, 255, thickness, cv2.LINE_AA)
    return opacity / np.float32(255)


def _paint(frame: np.ndarray, opacity: np.ndarray, color: float | tuple[int, int, int]) -> np.ndarray:
    covered = opacity > 0
    frame[covered] = frame[covered] * (1 - opacity[covered, None]) + opacity[covered, None] * color
    return opacity > 0.2


def _box(frame: np.ndarray, left: float, top: float, right: float, bottom: float) -> np.ndarray:
    height, width = frame.shape[:2]
    opacity = np.zeros((height, width), np.float32)
    opacity[round(top * height) : round(bottom * height), round(left * width) : round(right * width)] = 1
    return opacity


def strip(frame: np.ndarray, t: int, frames: Frames) -> np.ndarray:
    mask = _paint(frame, _box(frame, 0, 0.92, 1, 1), 0)
    _paint(frame, _written(frame, f"2024/05/17 08:15:{t // 4:02d}  {40 + t} km/h", 0.02, 0.985, size=0.8), 255)
    return mask


def clock(frame: np.ndarray, t: int, frames: Frames) -> np.ndarray:
    return _paint(frame, _written(frame, f"17.05.2024 08:15:{t // 8:02d}", 0.04, 0.1), 255)


def logo(frame: np.ndarray, t: int, frames: Frames) -> np.ndarray:
    mask = _paint(frame, _box(frame, 0.84, 0.06, 0.96, 0.18), (200, 30, 30))
    _paint(frame, _written(frame, "TV", 0.86, 0.15, size=1.2, thickness=2), 255)
    return mask


def transparent_logo(frame: np.ndarray, t: int, frames: Frames) -> np.ndarray:
    return _paint(frame, 0.5 * _written(frame, "CHANNEL", 0.7, 0.9, size=1.2, thickness=2), 255)


def subtitles(frame: np.ndarray, t: int, frames: Frames) -> np.ndarray:
    """Draws one of two successive subtitles, or the pause between them, into frame `t`. Returns the mask."""
    line = ("Where did you put the keys?", "", "I left them on the table.")[t * 3 // len(frames)]
    letters = _written(frame, line, 0.2, 0.88)
    _paint(frame, cv2.dilate(letters, np.ones((3, 3))), 0)
    return _paint(frame, letters, 255)


def ticker(frame: np.ndarray, t: int, frames: Frames) -> np.ndarray:
    mask = _paint(frame, _box(frame, 0, 0.85, 1, 0.95), (20, 40, 150))
    _paint(frame, _written(frame, "Markets close higher - Rain expected tonight - " * 4, -0.012 * t, 0.92), 255)
    return mask


def picture_in_picture(frame: np.ndarray, t: int, frames: Frames) -> np.ndarray:
    mask = _box(frame, 0.66, 0.08, 0.95, 0.38) > 0
    size = int(mask.any(0).sum()), int(mask.any(1).sum())
    frame[mask] = 255 - cv2.resize(frames[-1 - t], size, interpolation=cv2.INTER_AREA).reshape(-1, 3)
    return mask


def hood(frame: np.ndarray, t: int, frames: Frames) -> np.ndarray:
    """Draws a car's dark hood, which reflects a little of the scene, into the frame. Returns its mask."""
    y, x = np.indices(frame.shape[:2]) / np.array(frame.shape[:2])[:, None, None]
    mask = y > 0.8 + 0.4 * (x - 0.5) ** 2
    frame[mask] = 10 + 0.1 * frame[::-1][mask]
    return mask


def gripper(frame: np.ndarray, t: int, frames: Frames) -> np.ndarray:
    """Draws a dark gripper with two fingers and a bright label, on which the light changes. Returns its mask."""
    y, x = np.indices(frame.shape[:2]) / np.array(frame.shape[:2])[:, None, None]
    fingers = (np.abs(np.abs(x - 0.5) - 0.25 + 0.2 * y) < 0.05) & (y < 0.4)
    mask = _paint(frame, fingers | ((np.abs(x - 0.5) < 0.33 - 0.3 * y) & (y < 0.2)), 15 + 5 * np.sin(t / 2))
    _paint(frame, _written(frame, "2F-85", 0.4, 0.13), 230)
    return mask


def round_border(frame: np.ndarray, t: int, frames: Frames) -> np.ndarray:
    """Darkens the corners of the frame, with a soft edge. Returns the mask of what loses half of its light."""
    height, width = frame.shape[:2]
    radius = np.hypot(*(np.indices((height, width)) - np.array((height, width))[:, None, None] / 2)) / width
    light = ((0.52 - radius) / 0.03).clip(0, 1)
    frame[:] = frame * light[..., None]
    return light < 0.5


OVERLAYS = (strip, clock, logo, transparent_logo, subtitles, ticker, picture_in_picture, round_border)


def overlaid(frames: Frames, overlay: Callable[[np.ndarray, int, Frames], np.ndarray]) -> tuple[Frames, np.ndarray]:
    """Returns a copy of the frames with one of `OVERLAYS`, and the overlay's masks."""
    changed = frames.copy()
    return changed, np.stack([overlay(frame, t, frames) for t, frame in enumerate(changed)])


def in_bars(frames: Frames, left: int, top: int, right: int, bottom: int, color: int = 0) -> Frames:
    return np.pad(frames, ((0, 0), (top, bottom), (left, right), (0, 0)), constant_values=color)


def in_blurred_padding(frames: Frames, side: int) -> Frames:
    """Pads each frame on the left and right with an enlarged, blurred copy, as platforms show portrait video."""
    _, height, width, _ = frames.shape
    crop_height = round(height * width / (width + 2 * side))
    padded = []
    for frame in frames:
        background = cv2.resize(frame[(height - crop_height) // 2 :][:crop_height], (width + 2 * side, height))
        background = cv2.blur(cv2.blur(background, (height // 12 | 1,) * 2), (height // 12 | 1,) * 2)
        background[:, side : side + width] = frame
        padded.append(background)
    return np.stack(padded)


def at_rate(frames: Frames, fps: float, stored_fps: float) -> Frames:
    """Converts frames from `fps` to `stored_fps` by repeating or dropping some."""
    return frames[(np.arange(int(len(frames) * stored_fps / fps)) * fps / stored_fps).astype(int)]


def panning(
    count: int, height: int = 120, width: int = 160, *, seed: int = 0, pace: tuple[int, int] = (3, 1)
) -> Frames:
    """Generates frames of a random multi-scale texture that moves left and up by `pace` pixels per frame."""
    random = np.random.default_rng(seed)
    size = (width + pace[0] * count, height + pace[1] * count)
    layers = (
        random.normal(0, (cell / 12) ** 0.5, (size[1] // cell + 2, size[0] // cell + 2, 3)) for cell in (3, 8, 24)
    )
    world = sum(cv2.resize(layer, size, interpolation=cv2.INTER_CUBIC) for layer in layers)
    world = np.clip(125 + 30 * world, 0, 255).astype(np.uint8)
    return np.stack([world[pace[1] * t :, pace[0] * t :][:height, :width] for t in range(count)])
