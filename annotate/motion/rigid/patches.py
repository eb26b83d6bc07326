"""Small squares of a thing's pixels, and where other frames show them (Lucas and Kanade 1981)."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

import cv2
import numpy as np
from jaxtyping import Bool, Float, Float32, Float64, Int64, UInt8

from annotate.motion.rigid.body import Body
from annotate.motion.rigid.start import read_sharply

SIDE, MOST, APART = 5, 80, 3.0
"""Samples along a side, patches of a frame, and pixels from one to the next at least."""
CENTER = SIDE**2 // 2
OFFSETS = np.stack(np.meshgrid(*[np.arange(SIDE) - SIDE // 2] * 2), -1).reshape(-1, 2)
CHROMA = 0.35
"""How much color counts beside brightness: video files keep it at half the size."""
NOISE, ALIKE, FINEST = 2.0, 6.0, 0.1
"""Levels by which a point differs between frames at least, neighboring pixels that err alike, and pixels that no match beats."""
SQUEEZED, SHADED = 0.6, 0.5
"""Shares of its area and its brightness below which a patch is not recognized."""
MATCH = 0.2
"""Share of its variance that a patch leaves unexplained where it is as likely to be something else."""

Picture = Float32[np.ndarray, "H W 3"]


def picture(rgb: UInt8[np.ndarray, "H W 3"], blur_px: float) -> Picture:
    mixing = CHROMA * np.eye(3) + (1 - CHROMA) * np.array((0.299, 0.587, 0.114))
    return cv2.GaussianBlur(cv2.transform(rgb.astype(np.float32), mixing), (0, 0), blur_px)


@dataclass(frozen=True, kw_only=True, eq=False)
class Matches:
    """Of the patches of some frames, each in one other frame."""

    off: Float64[np.ndarray, "F P 2"]
    """How far they were expected from where they are, in standard deviations."""
    slope: Float64[np.ndarray, "F P 2 2"]
    """How that changes with the place at which they are expected."""
    alike: Float64[np.ndarray, "F P"]
    """Whether they are there at all, 0 to 1."""
    sought: Bool[np.ndarray, "F P"]
    """Those that this frame should show."""

    @cached_property
    def fit(self) -> Float64[np.ndarray, "F P"]:
        """Whether they are where they were expected, 0 to 1."""
        return self.alike / (1 + np.square(self.off).sum(-1))


class Patches:
    """Of a thing in consecutive frames. Each has as many, and those that it lacks are not `real`."""

    def __init__(self, bodies: Sequence[Body | None], pictures: Sequence[Picture], spacing_px: int) -> None:
        self.places, own = map(np.stack, zip(*(_spread(body, spacing_px) for body in bodies)))
        self.real, self._pictures = own.mean(-1) > 0.5, pictures
        self._own, self._count = np.repeat(own, 3, -1), 3 * own.sum(-1) + 1e-3
        self._spacing = np.maximum(self.places[..., 1, 0] - self.places[..., 0, 0], 1)
        at, every = self.places.astype(np.float32), slice(None)
        self._colors, ways = self._read(at, every, every), np.eye(2, dtype=np.float32)
        slopes = [(self._read(at + way, every, every) - self._read(at - way, every, every)) / 2 for way in ways]
        # light changes as a thing turns: each color may be brighter, and one side of the patch
        light = [self._own * np.tile(color, SIDE**2) for color in np.eye(3)]
        light += [self._colors * np.repeat(offset, 3) for offset in OFFSETS.T]
        changes = np.stack((*light, *slopes), -1)
        sizes = np.linalg.cholesky(changes.swapaxes(-1, -2) @ changes + 0.01 * np.eye(changes.shape[-1]))
        self._basis = (changes @ np.linalg.inv(sizes).swapaxes(-1, -2)).astype(np.float32)
        """Orthonormal. The last two are what a shift does that no light could."""
        self._sharpness = sizes[..., -2:, -2:].swapaxes(-1, -2)
        self._contrast = self._unexplained(self._colors, self._basis[..., :-2], every)[1]

    def matches(self, now: slice, then: slice, expected: Float32[np.ndarray, "F P S 2"]) -> Matches:
        """Of the frames `now` in those `then`, near these places."""
        colors, there = self._colors[now], self._read(expected, now, then)
        gain = (colors.sum(-1) + 1) / (there.sum(-1).clip(0) + 1)
        parts, left = self._unexplained(there * gain[..., None] - colors, self._basis[now], now)
        center, (area, undone) = expected[:, :, CENTER], _stretch(expected, self._spacing[now])
        sought = self.real[now] & _within(area, SQUEEZED)
        sought &= ((center > 1) & (center < np.array(self._pictures[0].shape[1::-1]) - 2)).all(-1)
        sharpness = self._sharpness[now]
        noise = ((left + NOISE**2) * ALIKE / np.minimum(self._spacing[now] ** 2, ALIKE))[..., None, None] * np.eye(2)
        whiten = _inverse_root(noise + FINEST**2 * sharpness @ sharpness.swapaxes(-1, -2))
        alike = 1 / (1 + (left / (self._contrast[now] + NOISE**2) / MATCH) ** 2)
        return Matches(
            off=(whiten @ parts[..., -2:, None])[..., 0],
            slope=whiten @ sharpness @ undone,
            alike=alike * sought * _within(gain, SHADED),
            sought=sought,
        )

    def _read(self, places: Float32[np.ndarray, "F P S 2"], now: slice, then: slice) -> Float32[np.ndarray, "F P C"]:
        colors = [read_sharply(one, at[..., 0], at[..., 1]) for one, at in zip(self._pictures[then], places)]
        return np.reshape(colors, self._own[now].shape) * self._own[now]

    def _unexplained(self, colors: np.ndarray, basis: np.ndarray, now: slice) -> tuple[np.ndarray, np.ndarray]:
        """Their parts along this basis, and the variance of the rest."""
        parts = (colors[..., None, :] @ basis)[..., 0, :]
        return parts, (np.square(colors).sum(-1) - np.square(parts).sum(-1)).clip(0) / self._count[now]


def _spread(body: Body | None, spacing_px: int) -> tuple[Int64[np.ndarray, "P S 2"], Bool[np.ndarray, "P S"]]:
    """The samples of evenly spaced patches, and which of them show nothing but the thing."""
    places, own = np.zeros((MOST, SIDE**2, 2), np.int64), np.zeros((MOST, SIDE**2), bool)
    if body is not None and body.inner.any():
        inner = body.places[body.inner]
        apart = max(APART, np.sqrt(len(inner) / MOST))
        centers = np.random.default_rng(0).permutation(inner[(inner % apart < 1).all(-1)])[:MOST]
        places[: len(centers)] = samples = centers[:, None] + OFFSETS * max(spacing_px, round(apart / SIDE))
        own[: len(centers)] = np.isin(samples @ (1, 1 << 16), inner @ (1, 1 << 16))
    return places, own


def _stretch(
    places: Float32[np.ndarray, "F P S 2"], spacing: Int64[np.ndarray, "F P"]
) -> tuple[np.ndarray, np.ndarray]:
    """Of patches whose samples went to these places: by how much their area grows, and the 2x2 matrix that undoes the stretch."""
    across, down = ((places[:, :, CENTER + n] - places[:, :, CENTER - n]) / (2 * spacing[..., None]) for n in (1, SIDE))
    area = across[..., 0] * down[..., 1] - across[..., 1] * down[..., 0]
    undone = np.stack((down[..., ::-1] * (1, -1), across[..., ::-1] * (-1, 1)), -2)
    return area, undone / area.clip(SQUEEZED)[..., None, None]


def _within(ratio: Float[np.ndarray, "F P"], least: float) -> Bool[np.ndarray, "F P"]:
    return (ratio > least) & (ratio < 1 / least)


def _inverse_root(covariance: Float64[np.ndarray, "F P 2 2"]) -> Float64[np.ndarray, "F P 2 2"]:
    """The inverse of its Cholesky factor. LAPACK takes ten times as long for so many."""
    a, b, c = covariance[..., 0, 0], covariance[..., 0, 1], covariance[..., 1, 1]
    last = (c - b * b / a) ** -0.5
    return np.stack((a**-0.5, 0 * a, -b / a * last, last), -1).reshape(covariance.shape)
