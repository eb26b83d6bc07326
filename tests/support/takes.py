"""Takes of one fixed camera, and the edits by which a copy differs from its original."""

import cv2
import numpy as np

from worldreel.shared.shards import codecs

_SUBPIXEL_BITS = 4


def make_background(seed: int, height: int = 96, width: int = 144) -> np.ndarray:
    """As in real images, the coarse structure has more contrast than the details."""
    random = np.random.default_rng(seed)
    layers = (random.normal(0, 80 / rows, (rows, 3 * rows // 2, 3)) for rows in (3, 6, 16))
    image = 150 + sum(cv2.resize(layer, (width, height), interpolation=cv2.INTER_CUBIC) for layer in layers)
    return image.clip(0, 255).astype(np.uint8)


def draw_take(
    background: np.ndarray, random: np.random.Generator, num_frames: int, size: tuple[int, int], top: float
) -> np.ndarray:
    """Draws a dark walker of this width and height on a random straight path, below the fraction `top` of the frame."""
    height, width = background.shape[:2]
    start, end = random.uniform((0.1, top), (0.9, 0.92), (2, 2)) * (width, height)
    frames = np.repeat(background[None], num_frames, axis=0)
    for frame, center in zip(frames, np.linspace(start, end, num_frames)):
        center, axes = (
            (np.array(pair) * 2**_SUBPIXEL_BITS).astype(int).tolist() for pair in (center, np.divide(size, 2))
        )
        cv2.ellipse(frame, center, axes, 0, 0, 360, (60, 40, 40), -1, cv2.LINE_AA, _SUBPIXEL_BITS)
    return frames


def resized(frames: np.ndarray, height: int, width: int) -> np.ndarray:
    return np.stack([cv2.resize(frame, (width, height), interpolation=cv2.INTER_AREA) for frame in frames])


def reencoded(frames: np.ndarray) -> np.ndarray:
    return codecs.decode_rgb(codecs.encode_rgb(np.ascontiguousarray(frames), 8, crf=26))


def _crop(frames: np.ndarray, random: np.random.Generator) -> np.ndarray:
    height, width = frames.shape[1:3]
    top, left = (np.array([height, width]) * random.uniform(0.025, 0.125)).round().astype(int)
    return resized(frames[:, top:-top, left:-left], height, width)


def _subtitle(frames: np.ndarray, random: np.random.Generator) -> np.ndarray:
    """Writes a line that changes once, half of the time on a black band."""
    frames = frames.copy()
    height, width = frames.shape[1:3]
    if random.random() < 0.5:
        frames[:, int(0.82 * height) :] = 0
    change = random.integers(len(frames))
    for number, frame in enumerate(frames):
        text = "Hello there, you" if number < change else "What is it now?"
        cv2.putText(frame, text, (width // 14, int(0.95 * height)), cv2.FONT_HERSHEY_SIMPLEX, width / 320, (255,) * 3)
    return frames


EDITS = {
    "plain": lambda frames, random: frames,
    "mirrored": lambda frames, random: frames[:, :, ::-1],
    "subtitled": _subtitle,
    "cropped": _crop,
}
