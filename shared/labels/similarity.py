"""Moves a clip's labels into another world frame, or another unit of length."""

from typing import assert_never

import numpy as np
from jaxtyping import Float64

from ..arrays import ArraySpec, Kind
from ..clip import AnnotatedClip, is_unread, map_arrays


def transform(clip: AnnotatedClip, new_from_old: Float64[np.ndarray, "4 4"], scale: float = 1.0) -> AnnotatedClip:
    """Applies a similarity transform to all labels of a clip: first `scale`, then the rigid transform."""
    linear = (new_from_old[:3, :3] * scale).astype(np.float32)
    translation = new_from_old[:3, 3].astype(np.float32)

    def transform_array(spec: ArraySpec, array: np.ndarray) -> np.ndarray:
        match spec.kind:
            case Kind.COLOR | Kind.MASK | Kind.NUMBER | Kind.FLOW | Kind.INTRINSICS:
                return array
            case Kind.LENGTH | Kind.CAMERA_POINT:
                return array if scale == 1 else array * np.float32(scale)
            case Kind.WORLD_VECTOR:
                return array if is_unread(array) else array @ linear.T
            case Kind.WORLD_POINT:
                return (array @ linear.T + translation) * getattr(clip, spec.label).valid[..., None]
            case Kind.POSE:
                poses = array.copy()
                poses[:, :3, 3] *= scale
                return new_from_old @ poses
            case _:
                assert_never(spec.kind)

    return map_arrays(clip, transform_array)
