"""Stores a model's vectors as the scene flow of the dynamic pixels, with their confidence and their scores."""

from dataclasses import replace

import numpy as np

from ....shared import camera
from ....shared.clip import KEY_STRIDE, AnnotatedClip
from ...labels import Labels, RawSceneFlow, SceneFlow
from . import camera_motion, confidence

MAX_CHAIN_ERROR = 0.02
"""A moved point is hidden if it misses the next depth map by this share. More would confuse an arm with the chest."""


def adopt_vectors(clip: AnnotatedClip, raw: RawSceneFlow, estimate: SceneFlow) -> Labels:
    """Writes a model's vectors into the arrays of our own `estimate`, which remains where the model has none.

    If the model gave vectors only between adjacent frames, four of them are chained. A clip for which it gave none at
    all gets no labels from this function.
    """
    assert raw.z is not None
    assert clip.motion is not None
    assert clip.depth is not None
    assert clip.flow is not None
    assert clip.key_flow is not None
    assert estimate.key_vectors is not None
    assert estimate.key_valid is not None
    if not (raw.valid.any() or (raw.key_valid is not None and raw.key_valid.any())):
        return Labels()

    is_moving = clip.motion.dynamic & clip.depth.valid & (raw.z > 0)
    model = _to_world_frame(clip, raw, is_moving)
    has_step = model.valid & is_moving[:-1]
    np.copyto(estimate.vectors, model.vectors, where=has_step[..., None])

    has_key_step = _insert_chained_steps(clip, replace(model, valid=has_step), estimate.key_vectors, estimate.key_valid)
    if model.key_vectors is not None and model.key_valid is not None:
        is_given = model.key_valid & is_moving[:-KEY_STRIDE:KEY_STRIDE]
        np.copyto(estimate.key_vectors, model.key_vectors, where=is_given[..., None])
        has_key_step |= is_given

    of_steps = confidence.judge(clip, clip.flow, estimate.vectors, has_step)
    of_key_steps = confidence.judge(clip, clip.key_flow, estimate.key_vectors, has_key_step)
    valid = (estimate.valid | has_step) & (of_steps.confidence > 0)
    key_valid = (estimate.key_valid | has_key_step) & (of_key_steps.confidence > 0)
    scene_flow = replace(
        estimate,
        valid=valid,
        key_valid=key_valid,
        confidence=of_steps.confidence,
        key_confidence=of_key_steps.confidence,
    )
    return Labels(scene_flow=scene_flow, scores=_score(clip, model, of_steps, of_key_steps))


def _score(
    clip: AnnotatedClip, model: SceneFlow, of_steps: confidence.Findings, of_key_steps: confidence.Findings
) -> dict[str, float]:
    """Returns the scores by which `curate` judges the model's vectors.

    A wrong length counts over one frame as over four. The other errors count only over four frames, which training
    uses, because a good model's error can exceed the motion between adjacent frames.
    """
    if of_steps.tested_share is None and of_key_steps.tested_share is None:  # no vector of the model is stored
        return {}
    if model.key_vectors is not None and model.key_valid is not None and model.key_valid.any():
        camera_share = camera_motion.measure_share(clip, model.key_vectors, model.key_valid, KEY_STRIDE)
    else:
        camera_share = camera_motion.measure_share(clip, model.vectors, model.valid, 1)

    measured = {
        "sf_model_error": [of_key_steps.error],
        "sf_model_tested": [of_key_steps.tested_share or 0.0],
        "sf_model_bias": [of_steps.bias, of_key_steps.bias],
        "sf_model_camera": [camera_share],
    }
    known = {name: [value for value in values if value is not None] for name, values in measured.items()}
    return {name: max(values) for name, values in known.items() if values}


def _to_world_frame(clip: AnnotatedClip, raw: RawSceneFlow, is_moving: np.ndarray) -> SceneFlow:
    """Converts a model's vectors from its cameras' axes and its unit to the clip's world frame.

    The unit is measured on the moving pixels, if there are any, so that the vectors fit the depth stored there.
    """
    assert raw.z is not None
    assert clip.depth is not None
    assert clip.cameras is not None

    pixels = is_moving if is_moving.any() else clip.depth.valid & (raw.z > 0)
    scale = np.median(clip.depth.z[pixels] / raw.z[pixels]) if pixels.any() else 0
    to_world = (scale * clip.cameras.world_from_cam[:, None, :3, :3]).astype(np.float32).mT
    key_vectors = None if raw.key_vectors is None else raw.key_vectors @ to_world[:-KEY_STRIDE:KEY_STRIDE]
    return SceneFlow(
        vectors=raw.vectors @ to_world[:-1], valid=raw.valid, key_vectors=key_vectors, key_valid=raw.key_valid
    )


def _insert_chained_steps(clip: AnnotatedClip, model: SceneFlow, vectors: np.ndarray, valid: np.ndarray) -> np.ndarray:
    """Overwrites the estimated scene flow over four frames with the sum of a model's four steps.

    A point that gets hidden on its way becomes invalid. One for which a step is missing keeps the estimate. Returns
    the mask of the pixels that got a sum.
    """
    assert clip.motion is not None
    assert clip.cameras is not None
    assert clip.depth is not None
    z = clip.depth.z
    ids = clip.motion.dynamic if clip.motion.instances is None else clip.motion.instances
    world_from_cam, intrinsics = clip.cameras.world_from_cam, clip.cameras.intrinsics

    has_sum = np.zeros_like(valid)
    for key, start in enumerate(range(0, len(z) - KEY_STRIDE, KEY_STRIDE)):
        pixels = np.nonzero(model.valid[start])
        p_cam = camera.unproject(np.stack(pixels[::-1], -1) + camera.CENTER, z[start][pixels], intrinsics[start])
        p_world = camera.transform(world_from_cam[start], p_cam)
        moved = model.vectors[start][pixels]
        is_visible, has_steps = np.ones((2, len(moved)), bool)
        for t in range(start + 1, start + KEY_STRIDE):
            p_cam = camera.transform(camera.invert(world_from_cam[t]), p_world + moved)
            uv = np.floor(camera.project(p_cam, intrinsics[t]))
            inside = uv.clip(0, np.subtract(z.shape[:0:-1], 1))
            there = tuple(inside.astype(int).T[::-1])
            is_at_surface = np.abs(p_cam[:, 2] - z[t][there]) < MAX_CHAIN_ERROR * z[t][there]
            is_visible &= (uv == inside).all(-1) & is_at_surface & (ids[t][there] == ids[start][pixels])
            has_steps &= model.valid[t][there] | ~is_visible
            moved += model.vectors[t][there]
        chained = tuple(axis[has_steps] for axis in pixels)
        vectors[key][chained] = (moved * is_visible[:, None])[has_steps]
        valid[key][chained] = has_sum[key][chained] = is_visible[has_steps]
    return has_sum
