"""Scene flow by equation 5 of the paper, and the tests that it has to pass.

scene_flow_t(u) = P_{t+1}(u + F_t(u)) - P_t(u)   where dynamic, else exactly 0;  P: world-frame points.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from typing import Literal

import numpy as np
from jaxtyping import Bool, Float32, Float64

from annotate.motion.options import Motion
from annotate.motion.rigid.move import Way
from shared.clip import AnnotatedClip, Flow

RIM_PX = 2
"""How wide a mover's rim is."""


def fill_scene_flow(clip: AnnotatedClip, config: Motion, estimated: str) -> AnnotatedClip:
    """The clip with scene flow of adjacent frames and of key frames. Scene flow that is there already is kept.

    A network's depth and flow of the source `estimated` are mended on rigid things; those of a data set are not.
    """
    assert clip.motion is not None
    assert clip.flow is not None
    assert clip.key_flow is not None
    from annotate.motion.rigid import labels

    motion = clip.motion
    scores: dict[str, float] = {}
    known = motion.scene_flow_valid
    rigid = _ways(clip) if config.objects != "none" else []
    flow, key_flow = (
        labels.mended_flow(clip, rigid, one) if one.source == estimated else one for one in (clip.flow, clip.key_flow)
    )
    if rigid and clip.depth is not None and clip.depth.from_network:
        clip = clip.with_(depth=labels.mended_depth(clip, rigid))
    if not known.any() or (motion.dynamic[:-1] & ~known).any():
        vectors, valid, shares = scene_flow(clip, flow, config)
        labels.go(clip, rigid, 1, vectors, valid)
        vectors[known] = motion.scene_flow[known]
        motion = replace(motion, scene_flow=vectors, scene_flow_valid=known | valid)
        scores |= {f"motion_kept_{name}": share for name, share in shares.items()}
    if motion.key_scene_flow is None:
        vectors, valid, shares = scene_flow(clip, key_flow, config)
        labels.go(clip, rigid, key_flow.stride, vectors, valid)
        motion = replace(motion, key_scene_flow=vectors, key_scene_flow_valid=valid)
        scores |= {f"motion_kept_key_{name}": share for name, share in shares.items()}
    scores["motion_dynamic"] = float(motion.dynamic.mean())
    return clip.with_(flow=flow, key_flow=key_flow, motion=motion, scores=scores)


def _ways(clip: AnnotatedClip) -> list[Way]:
    from annotate.motion.rigid.ways import ways  # not at the top: every first clip would wait for scipy

    return ways(clip)


def scene_flow(
    clip: AnnotatedClip, flow: Flow, config: Motion
) -> tuple[Float32[np.ndarray, "P H W 3"], Bool[np.ndarray, "P H W"], Mapping[str, float]]:
    """World-frame displacements, their validity, and the share of dynamic pixels that passes each test.

    Static pixels are exactly 0, and valid where their depth is.
    """
    assert clip.motion is not None
    starts = range(0, clip.shape[0] - flow.stride, flow.stride)
    vectors = np.zeros((len(starts), *clip.shape[1:], 3), np.float32)
    valid = np.zeros(vectors.shape[:3], bool)
    passed = Passed()
    for p, t in enumerate(starts):
        trusted = _trusted_pixels(clip, flow, p, t, config, passed)
        valid[p] = np.where(clip.motion.dynamic[t], trusted, _depth_valid(clip)[t])
        if trusted.any():
            vectors[p][trusted] = _displacements(clip, flow, p, t, trusted)
    moving = clip.motion.dynamic[list(starts)]
    _drop_too_fast(vectors, valid, moving & valid, config, passed)
    passed.add("all", valid[moving])
    for p, t in enumerate(starts):
        _fill_rims(clip, t, vectors[p], valid[p], config)
    return vectors, valid, passed.shares()


class Passed:
    """Counts the dynamic pixels that pass each test."""

    def __init__(self) -> None:
        self._passed, self._tested = Counter[str](), Counter[str]()

    def add(self, test: str, passes: Bool[np.ndarray, " N"]) -> None:
        self._passed[test] += int(passes.sum())
        self._tested[test] += passes.size

    def shares(self) -> dict[str, float]:
        return {test: self._passed[test] / tested for test, tested in self._tested.items() if tested}


def _trusted_pixels(
    clip: AnnotatedClip, flow: Flow, p: int, t: int, config: Motion, passed: Passed
) -> Bool[np.ndarray, "H W"]:
    """Dynamic pixels of frame t that pass every test of flow and depth; `p` is the place of the pair in `flow`."""
    import torch

    from shared import camera, warp

    assert clip.motion is not None
    moving, n = clip.motion.dynamic[t], t + flow.stride
    if not moving.any():
        return moving
    forward, backward = torch.from_numpy(flow.forward[p][moving]), torch.from_numpy(flow.backward[p])
    uv = camera.pixel_centers(*clip.shape[1:], like=forward)[torch.from_numpy(moving)]
    ends = uv + forward

    def at_end(values: np.ndarray, mode: Literal["bilinear", "nearest"] = "bilinear") -> np.ndarray:
        image = torch.from_numpy(np.ascontiguousarray(values, np.float32))[..., None]
        return warp.sample(image, ends, mode=mode).numpy()[..., 0]

    here, there = _depth_valid(clip)[t], _depth_valid(clip)[n]
    tests = {
        "in_bounds": warp.in_bounds(ends, *clip.shape[1:]).numpy(),
        "cycle": warp.cycle(forward[None], backward[None], uv)[1][0].numpy(),
        "depth_here": here[moving],
        "depth_there": at_end(there) > 0.999,  # all four pixels around
        "edge_here": _off_edges(clip, t, here & moving, config.max_depth_ratio)[moving],
        "edge_there": at_end(_off_edges(clip, n, there & clip.motion.dynamic[n], config.max_depth_ratio)) > 0.999,
        "moving_there": at_end(clip.motion.dynamic[n], "nearest") > 0.5,
    }
    if (instances := clip.motion.instances) is not None:
        tests["instance"] = at_end(instances[n], "nearest") == instances[t][moving]
    if flow.uncertainty is not None:
        tests["uncertainty"] = flow.uncertainty[p][moving] < config.max_uncertainty
    for name, passes in tests.items():
        passed.add(name, passes)
    trusted = moving.copy()
    trusted[moving] = np.logical_and.reduce(list(tests.values()))
    return trusted


def _displacements(
    clip: AnnotatedClip, flow: Flow, p: int, t: int, pixels: Bool[np.ndarray, "H W"]
) -> Float32[np.ndarray, "N 3"]:
    """Equation 5 at these pixels."""
    import torch

    from shared import warp

    ends = warp.targets(torch.from_numpy(flow.forward[p : p + 1]))[0][torch.from_numpy(pixels)]
    there = warp.sample(torch.from_numpy(_world_points(clip, t + flow.stride)), ends).numpy()
    return (there - _world_points(clip, t)[pixels]).astype(np.float32)


def _world_points(clip: AnnotatedClip, t: int) -> Float64[np.ndarray, "H W 3"]:
    """World-frame points of one frame. `clip.pointmap()` gives those of all frames, which takes a second."""
    import torch

    from shared import camera

    assert clip.cameras is not None
    world_from_cam = torch.from_numpy(clip.cameras.world_from_cam[t])
    if clip.points is not None:
        return camera.transform(world_from_cam, torch.from_numpy(clip.points.p_cam[t]).double()).numpy()
    assert clip.depth is not None
    z = torch.from_numpy(clip.depth.z[t : t + 1]).double()
    return camera.pointmap(z, world_from_cam[None], torch.from_numpy(clip.cameras.intrinsics[t : t + 1]))[0].numpy()


def _depth_valid(clip: AnnotatedClip) -> Bool[np.ndarray, "T H W"]:
    known = clip.points or clip.depth
    assert known is not None
    return known.valid


def _z(clip: AnnotatedClip, t: int) -> Float32[np.ndarray, "H W"]:
    if clip.points is not None:
        return clip.points.p_cam[t, ..., 2]
    assert clip.depth is not None
    return clip.depth.z[t]


def _off_edges(clip: AnnotatedClip, t: int, valid: Bool[np.ndarray, "H W"], ratio: float) -> Bool[np.ndarray, "H W"]:
    """Valid pixels without a depth edge next to them: around them, the largest valid depth is below `ratio` times the smallest.

    If only movers are `valid`, their own outline is no edge.
    """
    import cv2

    z = _z(clip, t)
    box = np.ones((3, 3), np.uint8)
    farthest = cv2.dilate(np.where(valid, z, 0).astype(np.float32), box)
    nearest = cv2.erode(np.where(valid, z, 1e30).astype(np.float32), box)
    return valid & (farthest < ratio * nearest)


def _drop_too_fast(
    vectors: Float32[np.ndarray, "P H W 3"],
    valid: Bool[np.ndarray, "P H W"],
    moving: Bool[np.ndarray, "P H W"],
    config: Motion,
    passed: Passed,
) -> None:
    """Displacements far above the others of the clip are errors: they become 0 and not valid, in place."""
    speed = np.linalg.norm(vectors[moving], axis=-1)
    if not len(speed):
        return
    slow = speed <= config.max_speed_ratio * np.percentile(speed, 99.5)
    passed.add("speed", slow)
    valid[moving] = slow
    vectors[moving] *= slow[:, None]


def _fill_rims(
    clip: AnnotatedClip,
    t: int,
    vectors: Float32[np.ndarray, "H W 3"],
    valid: Bool[np.ndarray, "H W"],
    config: Motion,
) -> None:
    """Moving pixels beside an edge, where flow and depth are no good, go with their surface: in place.

    They take the scene flow of the nearest pixel that passed every test, if it is as deep and of the same instance.
    """
    from annotate.nearest import nearest

    assert clip.motion is not None
    moving = clip.motion.dynamic[t]
    passed = moving & valid
    if not passed.any():
        return
    distance, place = nearest(passed)
    ratio = _z(clip, t) / _z(clip, t).ravel()[place]
    rim = moving & ~valid & _depth_valid(clip)[t] & (distance <= RIM_PX)
    rim &= (ratio < config.max_depth_ratio) & (ratio > 1 / config.max_depth_ratio)
    if (instances := clip.motion.instances) is not None:
        rim &= instances[t] == instances[t].ravel()[place]
    vectors[rim] = vectors.reshape(-1, 3)[place[rim]]
    valid |= rim
