"""The augmentation that swaps left and right."""

import re
from dataclasses import replace
from typing import Any

import numpy as np

from ...shared.clip import AnnotatedClip, Cameras
from .augmentation import Augmentation

_PAIRS = (
    ("left", "right"),
    ("leftward", "rightward"),
    ("leftwards", "rightwards"),
    ("leftmost", "rightmost"),
    ("cw", "ccw"),
    ("clockwise", "counterclockwise"),
)
_OPPOSITES = dict(_PAIRS) | {second: first for first, second in _PAIRS}
_OPPOSITES |= dict.fromkeys(("counter-clockwise", "anticlockwise", "anti-clockwise"), "clockwise")
_DIRECTION = re.compile(rf"(?<![a-z])({'|'.join(_OPPOSITES)})(?![a-z])", re.IGNORECASE | re.ASCII)
_VECTORS = frozenset({"forward", "backward", "p_cam", "scene_flow", "key_scene_flow"})
"""The maps whose last axis begins with a horizontal component."""


class Mirror(Augmentation):
    """Mirrors the frames, every label, and the English words for directions. Writing in the frames is mirrored too."""

    def __call__(self, clip: AnnotatedClip, variant: int) -> AnnotatedClip:
        width = clip.shape[2]
        of_maps = ("depth", "points", "flow", "key_flow", "motion", "raw_depth", "instances")
        return replace(
            clip,
            rgb=_flip(clip.rgb),
            overlay=None if clip.overlay is None else _flip(clip.overlay),
            **{slot: _mirror_maps(getattr(clip, slot)) for slot in of_maps},
            cameras=clip.cameras and _mirror_cameras(clip.cameras, width),
            tracks=clip.tracks and replace(clip.tracks, p_world=_negate_x(clip.tracks.p_world)),
            known_intrinsics=None
            if clip.known_intrinsics is None
            else _mirror_intrinsics(clip.known_intrinsics, width),
            source_map=None,
        )

    def reword(self, prompt: str, variant: int) -> str:
        return _DIRECTION.sub(_opposite, prompt)


def _opposite(match: re.Match[str]) -> str:
    word = match[0]
    opposite = _OPPOSITES[word.lower()]
    if word.isupper():
        return opposite.upper()
    return opposite.capitalize() if word.istitle() else opposite


def _mirror_maps(label: Any) -> Any:
    if label is None:
        return None
    mirrored = {}
    for name, maps in vars(label).items():
        if isinstance(maps, np.ndarray):
            mirrored[name] = _negate_x(_flip(maps)) if name in _VECTORS else _flip(maps)
    return replace(label, **mirrored)


def _mirror_cameras(cameras: Cameras, width: int) -> Cameras:
    """The x axes of the world and of every camera change their sign, so that rotations stay proper."""
    signs = np.array((-1.0, 1.0, 1.0, 1.0))
    world_from_cam = cameras.world_from_cam * np.outer(signs, signs)
    return replace(cameras, world_from_cam=world_from_cam, intrinsics=_mirror_intrinsics(cameras.intrinsics, width))


def _mirror_intrinsics(intrinsics: np.ndarray, width: int) -> np.ndarray:
    return intrinsics * (1, 1, -1, 1) + (0, 0, width, 0)


def _flip(maps: np.ndarray) -> np.ndarray:
    """Reverses the columns of maps `N H W ...`. One number stands for a label that was not read, and stays one number."""
    return maps[:, :, ::-1].copy() if any(maps.strides) else maps


def _negate_x(vectors: np.ndarray) -> np.ndarray:
    if not any(vectors.strides) and not vectors.flat[:1].any():
        return vectors
    negated = vectors.copy()
    negated[..., 0] = 0 - vectors[..., 0]  # a unary minus would turn 0 into -0
    return negated
