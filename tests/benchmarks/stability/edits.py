"""Edits of a video that leave its world unchanged. All their parameters are drawn from a random generator."""

import string
import zlib
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from fractions import Fraction
from pathlib import Path

import cv2
import numpy as np
from numpy.random import Generator

from tests.benchmarks.footage_variants import ENCODERS
from tests.support import disturbances, videos
from tests.support.disturbances import Frames


@dataclass(frozen=True, kw_only=True, eq=False)
class Excerpt:
    """A short video, with what is needed to find its frames and pixels in the unedited one."""

    frames: Frames
    fps: float
    originals: np.ndarray
    """The number of each frame in the unedited excerpt."""
    painted: np.ndarray
    """H W: the pixels of the unedited excerpt that a graphic hides."""
    corner: tuple[int, int] = (0, 0)
    """Where the unedited image begins, as x and y."""
    is_mirrored: bool = False
    times_ms: list[int] | None = None
    encoder: tuple[str, dict[str, str]] = field(default=("libx264", {"crf": "17", "preset": "veryfast"}))

    @classmethod
    def of(cls, frames: Frames, fps: float) -> "Excerpt":
        return cls(frames=frames, fps=fps, originals=np.arange(len(frames)), painted=np.zeros(frames.shape[1:3], bool))

    def locate(self, uv: np.ndarray) -> np.ndarray:
        """Converts pixel coordinates of the unedited excerpt to those of this one."""
        if self.is_mirrored:
            uv = uv * (-1, 1) + (self.painted.shape[1], 0)
        return uv + self.corner

    def write(self, path: Path) -> None:
        codec, options = self.encoder
        fps = Fraction(self.fps).limit_denominator(1001)
        videos.write(path, self.frames, codec=codec, fps=fps, times_ms=self.times_ms, options=options)


def add_banner(excerpt: Excerpt, random: Generator) -> Excerpt:
    """Paints a band along the top or the bottom, whose edge is straight, slanted, curved or wavy."""
    height, width = excerpt.painted.shape
    y, x = np.indices((height, width)) / np.array((height, width))[:, None, None]
    depth = random.uniform(0.1, 0.24)
    wave = np.sin(2 * np.pi * (random.uniform(0.7, 3) * x + random.random()))
    edge = (0, 2 * x - 1, 8 * (x - 0.5) ** 2 - 1, wave)[random.integers(4)]
    is_at_top = random.random() < 0.25
    shape = (y if is_at_top else 1 - y) < depth * (1 + random.uniform(-0.35, 0.35) * edge)
    middle = depth / 2 if is_at_top else 1 - depth / 2
    return _paint_with_words(excerpt, shape, (random.uniform(0.05, 0.3), middle), 0.6, random)


def add_graphic(excerpt: Excerpt, random: Generator) -> Excerpt:
    """Paints a box, an ellipse or a star of 2 to 10 % of the image, anywhere."""
    height, width = excerpt.painted.shape
    aspect = random.uniform(1, 4)
    radii = np.sqrt(random.uniform(0.02, 0.1) / 4 * np.array((aspect, 1 / aspect)))
    center = random.uniform(radii / 2, 1 - radii / 2)
    angles = np.linspace(0, 2 * np.pi, 2 * random.integers(5, 12), endpoint=False)
    circle = np.column_stack((np.cos(angles), np.sin(angles)))
    box = np.array([(-1, -1), (1, -1), (1, 1), (-1, 1)])
    star = circle * np.resize((1.3, 0.8), len(circle))[:, None]
    outline = (center + radii * (box, circle, star)[random.integers(3)]) * (width, height)
    shape = cv2.fillPoly(np.zeros((height, width), np.uint8), [outline.round().astype(np.int32)], 1) > 0
    return _paint_with_words(excerpt, shape, (center[0] - 0.7 * radii[0], center[1]), 1.4 * radii[0], random)


def add_text(excerpt: Excerpt, random: Generator) -> Excerpt:
    """Writes outlined words straight onto the image, anywhere."""
    start = random.uniform((0.02, 0.06), (0.55, 0.94))
    letters = _write_words(excerpt.painted.shape, start, random.uniform(0.2, 0.42), random)
    outlined = cv2.dilate(letters, np.ones((3, 3)))
    frames = _blend(_blend(excerpt.frames, outlined, 0), letters, random.uniform(190, 255, 3))
    return replace(excerpt, frames=frames, painted=outlined > 0.5)


def add_bars(excerpt: Excerpt, random: Generator) -> Excerpt:
    height, width = excerpt.painted.shape
    share = random.uniform(0.04, 0.25)
    x, y = (2 * round(share * width / 2), 0) if random.random() < 0.5 else (0, 2 * round(share * height / 2))
    return replace(excerpt, frames=disturbances.in_bars(excerpt.frames, x, y, x, y), corner=(x, y))


def dim(excerpt: Excerpt, random: Generator) -> Excerpt:
    return replace(excerpt, frames=_to_bytes(excerpt.frames * np.float32(random.uniform(0.35, 0.7))))


def add_noise(excerpt: Excerpt, random: Generator) -> Excerpt:
    noise = random.uniform(2, 8) * random.standard_normal(excerpt.frames.shape, np.float32)
    return replace(excerpt, frames=_to_bytes(excerpt.frames + noise))


def shade(excerpt: Excerpt, random: Generator) -> Excerpt:
    """Darkens the image toward its corners, which keep 25 to 70 % of their brightness."""
    height, width = excerpt.painted.shape
    y, x = np.indices((height, width), np.float32)
    radius = np.hypot(x - width / 2, y - height / 2) / np.hypot(width / 2, height / 2)
    light = 1 - random.uniform(0.3, 0.75) * radius ** random.uniform(2, 4)
    return replace(excerpt, frames=_to_bytes(excerpt.frames * light[..., None].astype(np.float32)))


def compress(excerpt: Excerpt, random: Generator) -> Excerpt:
    h264 = "libx264", {"crf": str(random.integers(26, 34)), "preset": "veryfast"}
    return replace(excerpt, encoder=ENCODERS["mpeg4"] if random.random() < 0.3 else h264)


def mirror(excerpt: Excerpt, random: Generator) -> Excerpt:
    return replace(excerpt, frames=np.ascontiguousarray(excerpt.frames[:, :, ::-1]), is_mirrored=True)


def reverse(excerpt: Excerpt, random: Generator) -> Excerpt:
    return replace(excerpt, frames=excerpt.frames[::-1], originals=excerpt.originals[::-1])


def repeat_frames(excerpt: Excerpt, random: Generator) -> Excerpt:
    """Stores the video at a higher rate, as a converter does that fills the gaps with repeated frames."""
    stored_fps = excerpt.fps * random.choice((1.2, 1.25, 2, 2.5))
    originals = disturbances.at_rate(excerpt.originals, excerpt.fps, stored_fps)
    return replace(excerpt, frames=excerpt.frames[originals], originals=originals, fps=stored_fps)


def retime(excerpt: Excerpt, random: Generator) -> Excerpt:
    """Gives the frames other timestamps: a late start, a slightly higher rate, and jitter."""
    fps = excerpt.fps * random.uniform(1, 1.25)
    steps = np.arange(len(excerpt.frames)) + random.uniform(-0.1, 0.1, len(excerpt.frames))
    return replace(excerpt, fps=fps, times_ms=(random.uniform(100, 2000) + 1000 * steps / fps).astype(int).tolist())


EDITS: dict[str, Callable[[Excerpt, Generator], Excerpt]] = {
    "banner": add_banner,
    "graphic": add_graphic,
    "text": add_text,
    "bars": add_bars,
    "dim": dim,
    "noise": add_noise,
    "shading": shade,
    "compression": compress,
    "mirroring": mirror,
    "reversal": reverse,
    "repeats": repeat_frames,
    "timestamps": retime,
}


def sample_edits(excerpt: Excerpt, name: str, seed: int, kinds: list[str], count: int) -> dict[str, Excerpt]:
    """Applies `count` of the `kinds` of edits, each on its own. They depend only on the seed and the video's name."""
    entropy = seed, zlib.crc32(name.encode())
    chosen = [kind for kind in np.random.default_rng(entropy).permutation(list(EDITS)).tolist() if kind in kinds]
    return {
        kind: EDITS[kind](excerpt, np.random.default_rng((*entropy, zlib.crc32(kind.encode()))))
        for kind in chosen[:count]
    }


def _paint_with_words(
    excerpt: Excerpt, shape: np.ndarray, start: tuple[float, float], max_length: float, random: Generator
) -> Excerpt:
    """Fills a shape with a color, and usually writes on it. `start` and `max_length` are shares of the image."""
    color = random.uniform(0, 70, 3) + random.choice((0, 90, 185))
    frames = _blend(excerpt.frames, cv2.GaussianBlur(np.float32(shape), (3, 3), 0.6), color)
    if random.random() < 0.8:
        letters = _write_words(shape.shape, start, random.uniform(0.5, 1) * max_length, random)
        frames = _blend(frames, letters * shape, 255 * (color.mean() < 140))
    return replace(excerpt, frames=frames, painted=shape)


def _write_words(size: tuple[int, int], start: tuple[float, float], length: float, random: Generator) -> np.ndarray:
    """Returns the opacity of a line of random words, whose left end and length are shares of the image."""
    height, width = size
    words = ("".join(random.choice(list(string.ascii_letters), random.integers(3, 7))) for _ in range(3))
    text = " ".join(words)
    (text_width, text_height), _ = cv2.getTextSize(text, cv2.FONT_HERSHEY_SIMPLEX, 1, 2)
    scale = length * width / text_width
    origin = round(start[0] * width), round(start[1] * height + scale * text_height / 2)
    opacity = np.zeros(size, np.uint8)
    cv2.putText(opacity, text, origin, cv2.FONT_HERSHEY_SIMPLEX, scale, 255, 2, cv2.LINE_AA)
    return opacity / np.float32(255)


def _blend(frames: Frames, opacity: np.ndarray, color: np.ndarray | float) -> Frames:
    is_covered = opacity > 0
    blended = frames.copy()
    behind = np.float32(frames[:, is_covered])
    blended[:, is_covered] = _to_bytes(behind + opacity[is_covered, None] * (color - behind))
    return blended


def _to_bytes(values: np.ndarray) -> Frames:
    return values.round().clip(0, 255).astype(np.uint8)
