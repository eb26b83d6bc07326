"""The augmentation that swaps left and right."""

from dataclasses import replace
from typing import Any, ClassVar

import numpy as np

from ...shared.clip import AnnotatedClip, Cameras
from . import directions
from .augmentation import Augmentation

_VECTORS = frozenset({"forward", "backward", "p_cam", "scene_flow", "key_scene_flow"})
"""The maps whose last axis begins with a horizontal component."""


class Mirror(Augmentation):
    """Flips the frames and every label horizontally, and swaps "left" and "right" in the caption.

    A sample stays unmirrored if its caption could become false, for example because it is not in English.
    """

    needs_all_frames: ClassVar[bool] = False

    def __call__(self, clip: AnnotatedClip, variant: int) -> AnnotatedClip:
        """Flips the clip horizontally, together with its dense labels, cameras and 3-D tracks."""
        width = clip.shape[2]
        dense_labels = ("depth", "points", "flow", "key_flow", "motion", "raw_depth", "instances")
        intrinsics = clip.known_intrinsics
        return replace(
            clip,
            rgb=_flip(clip.rgb),
            overlay=None if clip.overlay is None else _flip(clip.overlay),
            **{name: _mirror_maps(getattr(clip, name)) for name in dense_labels},
            cameras=clip.cameras and _mirror_cameras(clip.cameras, width),
            tracks=clip.tracks and replace(clip.tracks, p_world=_negate_x(clip.tracks.p_world)),
            known_intrinsics=None if intrinsics is None else _mirror_intrinsics(intrinsics, width),
            source_map=None,
        )

    def applies_to(self, prompt: str) -> bool:
        return directions.can_swap(prompt)

    def reword(self, prompt: str, variant: int) -> str:
        return directions.swap(prompt) if self.applies_to(prompt) else prompt


def _mirror_maps(label: Any) -> Any:
    """Flips all per-pixel arrays of a label, such as depth or flow, horizontally, and negates the x of vectors."""
    if label is None:
        return None
    mirrored = {}
    for name, maps in vars(label).items():
        if isinstance(maps, np.ndarray):
            mirrored[name] = _negate_x(_flip(maps)) if name in _VECTORS else _flip(maps)
    return replace(label, **mirrored)


def _mirror_cameras(cameras: Cameras, width: int) -> Cameras:
    """Negates the x axes of both the world and every camera, so that the mirrored rotations stay proper."""
    signs = np.array((-1.0, 1.0, 1.0, 1.0))
    world_from_cam = cameras.world_from_cam * np.outer(signs, signs)
    return replace(cameras, world_from_cam=world_from_cam, intrinsics=_mirror_intrinsics(cameras.intrinsics, width))


def _mirror_intrinsics(intrinsics: np.ndarray, width: int) -> np.ndarray:
    return intrinsics * (1, 1, -1, 1) + (0, 0, width, 0)


def _flip(maps: np.ndarray) -> np.ndarray:
    """Reverses the columns of maps `N H W ...`. A broadcast value, which stands for an unread label, stays one."""
    return maps[:, :, ::-1].copy() if any(maps.strides) else maps


def _negate_x(vectors: np.ndarray) -> np.ndarray:
    if not any(vectors.strides) and not vectors.flat[:1].any():
        return vectors
    negated = vectors.copy()
    negated[..., 0] = 0 - vectors[..., 0]  # a unary minus would turn 0 into -0
    return negated
