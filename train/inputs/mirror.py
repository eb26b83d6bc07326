"""The augmentation that swaps left and right."""

from typing import ClassVar, assert_never

import numpy as np

from ...shared.arrays import ArraySpec, Kind
from ...shared.clip import AnnotatedClip, is_unread, map_arrays
from . import directions
from .augmentation import Augmentation


class Mirror(Augmentation):
    """Flips the frames and every label horizontally, and swaps "left" and "right" in the caption.

    A sample stays unmirrored if its caption could become false, for example because it is not in English.
    """

    needs_all_frames: ClassVar[bool] = False

    def __call__(self, clip: AnnotatedClip, variant: int) -> AnnotatedClip:
        """Flips the clip horizontally, together with its dense labels, cameras and 3-D tracks."""
        width = clip.shape[2]
        return map_arrays(clip, lambda spec, array: _mirror(spec, array, width), source_map=None)

    def applies_to(self, prompt: str) -> bool:
        return directions.can_swap(prompt)

    def reword(self, prompt: str, variant: int) -> str:
        return directions.swap(prompt) if self.applies_to(prompt) else prompt


def _mirror(spec: ArraySpec, array: np.ndarray, width: int) -> np.ndarray:
    """Mirrors one array of a clip.

    The x axes of both the world and every camera are negated, so that the mirrored rotations stay proper.
    """
    if spec.is_map:
        array = _flip(array)

    match spec.kind:
        case Kind.COLOR | Kind.MASK | Kind.NUMBER | Kind.LENGTH:
            return array
        case Kind.FLOW | Kind.CAMERA_POINT | Kind.WORLD_POINT | Kind.WORLD_VECTOR:
            return _negate_x(array)
        case Kind.POSE:
            signs = np.array((-1.0, 1.0, 1.0, 1.0))
            return array * np.outer(signs, signs)
        case Kind.INTRINSICS:
            return array * (1, 1, -1, 1) + (0, 0, width, 0)
        case _:
            assert_never(spec.kind)


def _flip(maps: np.ndarray) -> np.ndarray:
    """Reverses the columns of maps `N H W ...`. A broadcast value, which stands for an unread label, stays one."""
    return maps[:, :, ::-1].copy() if any(maps.strides) else maps


def _negate_x(vectors: np.ndarray) -> np.ndarray:
    if is_unread(vectors):
        return vectors
    negated = vectors.copy()
    negated[..., 0] = 0 - vectors[..., 0]  # a unary minus would turn 0 into -0
    return negated
