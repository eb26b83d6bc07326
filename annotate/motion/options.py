"""Which pixels move, and how far: scene flow by equation 5 of the paper, and the tests that it has to pass.

scene_flow_t(u) = P_{t+1}(u + F_t(u)) - P_t(u)   where dynamic, else exactly 0;  P: world-frame points.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Annotated, ClassVar, Literal

import numpy as np
from jaxtyping import Bool, Float32, Float64
from pydantic import Field

from annotate.annotator import Annotate, Annotator, FlowModel, NetworkDepth
from annotate.instances import outlines
from annotate.motion.rigid.move import Way
from annotate.weights import Network, device_of
from shared import clip as clips
from shared.clip import AnnotatedClip, Flow

EVERY_ON_CPU = 8
"""SAM 2.1 takes a core a second or two a frame."""
RIM_PX = 2
"""How wide a mover's rim is."""


class Motion(Annotator):
    """Finds the pixels that a rigid world does not explain, joins them with instances if there are any, and adds scene flow."""

    kind: Literal["motion"] = "motion"
    long_side_px: Annotated[int, Field(ge=160, le=640)] = 384
    """Long side at which the rigid world is tested. With the value of `cameras`, both share the same flow."""
    still_instance_px: Annotated[float, Field(ge=0)] = 1.5
    """A movable instance stands still if its median rigid residual is below this, or below 5 % of its flow."""
    max_depth_ratio: Annotated[float, Field(gt=1)] = 1.05
    """Ratio of the depths around a point, at both ends of its flow, above which there is an edge."""
    max_uncertainty: Annotated[float, Field(gt=0)] = 1.0
    """Highest uncertainty of the flow, if the network gives one."""
    max_speed_ratio: Annotated[float, Field(gt=1)] = 2.0
    """Scene flow faster than this many times the clip's 99.5th percentile of speed is an error."""

    objects: Literal["none", "sam2"] = "none"
    """`sam2`: things that move get outlines and one number through the clip. `none`: what moves is decided pixel by pixel.
    Instances that a data set gives are used instead.
    """
    variant: outlines.Variant = "tiny"
    """Size of the SAM 2.1 network: tiny for a CPU, the others for a GPU."""
    every: Annotated[int, Field(ge=1)] | None = None
    """SAM sees every n-th frame, and flow carries outlines to those between. None: all on a GPU, every eighth on a CPU."""
    accept_licence: ClassVar[bool] = True
    sure: ClassVar[bool] = True

    def networks(self) -> tuple[Network, ...]:
        """None without objects."""
        return (outlines.weights_of(self.variant),) if self.objects == "sam2" else ()

    def load(self) -> Annotate:
        return _Loaded(self)

    def load_objects(self) -> Annotate | None:
        """The step that finds things, before depth is joined with the cameras. Raises ValueError if the weights cannot be had."""
        if self.objects == "none":
            return None
        from annotate.motion import evidence, things

        device, every = device_of(self.gpus), self.every or (1 if self.gpus else EVERY_ON_CPU)
        return things.Finder(draw=outlines.load(self.variant, device), weigh=evidence.load(device), every=every)


@dataclass(frozen=True)
class _Loaded:
    config: Motion

    def __call__(self, clip: AnnotatedClip, flow: FlowModel) -> AnnotatedClip:
        if clip.motion is not None and _is_complete(clip.motion):
            return clip
        if clip.cameras is None or clip.depth is None:
            raise ValueError(f"{clip.id}: motion asks for cameras and depth, and the clip has no such labels")
        from annotate.flow import slots as flow_slots
        from annotate.motion import dynamic

        clip = flow_slots.fill_flow(clip, flow)
        clip = dynamic.decide(clip, flow, self.config.long_side_px, self.config.still_instance_px)
        return _fill_scene_flow(clip, self.config, flow.source)


def _is_complete(motion: clips.Motion) -> bool:
    """Whether all that moves has scene flow. A data set may know it at some pixels only, such as those of its tracks."""
    missing = motion.dynamic[:-1] & ~motion.scene_flow_valid
    return bool(motion.scene_flow_valid.any()) and not missing.any() and motion.key_scene_flow is not None


def _fill_scene_flow(clip: AnnotatedClip, config: Motion, estimated: str) -> AnnotatedClip:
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
    if rigid and isinstance(clip.depth, NetworkDepth):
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
