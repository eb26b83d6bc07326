"""Builds a clip that has every optional array. Its values are random, so that any flip, shift or swap shows."""

import numpy as np
from scipy.spatial.transform import Rotation

from worldreel import AnnotatedClip
from worldreel.shared.clip import Cameras, Depth, Flow, Instances, Motion, Points, RawDepth, Tracks
from worldreel.shared.source_map import SourceMap

FRAMES, HEIGHT, WIDTH = 13, 32, 48
STEPS = FRAMES - 1
KEY_STEPS = STEPS // 4
NUM_TRACKS = 7
INTRINSICS = (40.0, 41.0, 22.0, 17.0)
"""The principal point is off the center, so that mirroring moves it."""
SOURCE = "random"
CLASSES = ("person", "car")


class RandomMaps:
    """Samples arrays of the shape `length H W`, or with a further axis."""

    def __init__(self, rng: np.random.Generator) -> None:
        self._rng = rng

    def fractions(self, length: int) -> np.ndarray:
        return self._rng.random((length, HEIGHT, WIDTH), np.float32)

    def masks(self, length: int) -> np.ndarray:
        return self.fractions(length) < 0.5

    def vectors(self, length: int, channels: int) -> np.ndarray:
        return self._rng.standard_normal((length, HEIGHT, WIDTH, channels), np.float32)

    def instance_ids(self) -> np.ndarray:
        return self._rng.integers(len(CLASSES) + 1, size=(FRAMES, HEIGHT, WIDTH), dtype=np.int32)


def make_full_clip() -> AnnotatedClip:
    rng = np.random.default_rng(0)
    maps = RandomMaps(rng)
    return AnnotatedClip(
        id="full",
        source="full.mp4",
        fps=8.0,
        frames=np.arange(10, 10 + FRAMES),
        caption="a person walks to the left",
        rgb=rng.integers(256, size=(FRAMES, HEIGHT, WIDTH, 3), dtype=np.uint8),
        input_image=rng.integers(256, size=(HEIGHT, WIDTH, 3), dtype=np.uint8),
        overlay=maps.masks(FRAMES),
        known_intrinsics=np.array(INTRINSICS),
        source_map=SourceMap.centered((2 * HEIGHT, 2 * WIDTH), (HEIGHT, WIDTH)),
        depth=Depth(**_sample_depth_fields(maps)),
        raw_depth=RawDepth(**_sample_depth_fields(maps), sky=maps.masks(FRAMES), sigma=maps.fractions(FRAMES)),
        points=Points(p_cam=maps.vectors(FRAMES, 3), valid=maps.masks(FRAMES), metric=True, source=SOURCE),
        cameras=_sample_cameras(rng),
        flow=_sample_flow(maps, stride=1),
        key_flow=_sample_flow(maps, stride=4),
        motion=_sample_motion(maps),
        instances=Instances(
            ids=maps.instance_ids(), classes=CLASSES, sky=maps.masks(FRAMES), unknown=maps.masks(FRAMES), source=SOURCE
        ),
        tracks=_sample_tracks(rng),
        embedding=rng.standard_normal(8, np.float32),
        scores={"sharpness": 0.5},
    )


def _sample_depth_fields(maps: RandomMaps) -> dict[str, object]:
    valid = maps.masks(FRAMES)
    z = (1 + maps.fractions(FRAMES)) * valid
    return {"z": z, "valid": valid, "confidence": maps.fractions(FRAMES), "metric": True, "source": SOURCE}


def _sample_cameras(rng: np.random.Generator) -> Cameras:
    world_from_cam = np.tile(np.eye(4), (FRAMES, 1, 1))
    world_from_cam[1:, :3, :3] = Rotation.from_rotvec(rng.normal(scale=0.1, size=(STEPS, 3))).as_matrix()
    world_from_cam[1:, :3, 3] = rng.normal(size=(STEPS, 3))
    intrinsics = INTRINSICS + rng.random((FRAMES, 4))
    return Cameras(world_from_cam=world_from_cam, intrinsics=intrinsics, metric=True, source=SOURCE)


def _sample_flow(maps: RandomMaps, stride: int) -> Flow:
    num_pairs = STEPS // stride
    return Flow(
        forward=maps.vectors(num_pairs, 2),
        backward=maps.vectors(num_pairs, 2),
        uncertainty=maps.fractions(num_pairs),
        stride=stride,
        source=SOURCE,
    )


def _sample_motion(maps: RandomMaps) -> Motion:
    return Motion(
        dynamic=maps.masks(FRAMES),
        scene_flow=maps.vectors(STEPS, 3),
        scene_flow_valid=maps.masks(STEPS),
        scene_flow_confidence=maps.fractions(STEPS),
        key_scene_flow=maps.vectors(KEY_STEPS, 3),
        key_scene_flow_valid=maps.masks(KEY_STEPS),
        key_scene_flow_confidence=maps.fractions(KEY_STEPS),
        sky=maps.masks(FRAMES),
        unknown=maps.masks(FRAMES),
        attached=maps.masks(FRAMES),
        instances=maps.instance_ids(),
        classes=CLASSES,
        source=SOURCE,
    )


def _sample_tracks(rng: np.random.Generator) -> Tracks:
    valid = rng.random((FRAMES, NUM_TRACKS)) < 0.8
    visible = valid & (rng.random(valid.shape) < 0.8)
    p_world = rng.standard_normal((*valid.shape, 3), np.float32) * valid[..., None]
    return Tracks(p_world=p_world, visible=visible, valid=valid, source=SOURCE)
