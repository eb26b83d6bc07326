"""Dynamic masks, the unit of depth and the flow slots."""

from dataclasses import replace

import numpy as np
import pytest
import scene

from annotate.depth import alignment
from annotate.flow import slots as flow_slots
from annotate.flow.dis import Dis
from annotate.flow.pairs import PairFlows
from annotate.motion import dynamic
from annotate.motion.options import Motion
from pipelines.studies import truth as truths
from pipelines.studies.evaluate import evaluate_clip
from shared.clip import AnnotatedClip
from shared.clip import Motion as MotionLabels

SIZE = {"frames": 9, "height": 120, "width": 160, "focal": 150.0}


@pytest.fixture(scope="module")
def truth() -> AnnotatedClip:
    return scene.clip("orbit", **SIZE)


def test_with_depth_of_movers_their_scene_flow_is_kept() -> None:
    """Truth in other units stands in for a depth network's answer and for estimated cameras; masks are estimated."""
    truth = scene.clip("orbit", frames=16, height=120, width=160, focal=150.0)
    assert truth.depth is not None
    assert truth.cameras is not None
    depth = replace(truth.depth, z=7 * truth.depth.z, metric=False, source="network")
    clip = AnnotatedClip(
        id="orbit",
        rgb=truth.rgb,
        fps=truth.fps,
        source=truth.source,
        frames=truth.frames,
        depth=depth,
        cameras=replace(truth.cameras, metric=False, source="other"),
    )
    flow = PairFlows(clip.rgb, Dis().load())
    seen = evaluate_clip(Motion().load()(alignment.join(clip, flow), flow), truths.from_clip(truth))
    assert seen["scene_flow.kept"] > 0.85
    assert seen["scene_flow.epe3d"] < 0.02  # meters; the box goes 50 mm a frame
    assert seen["dynamic.iou"] > 0.75


def test_a_parked_car_is_not_dynamic(truth: AnnotatedClip) -> None:
    """Of two movable instances, one on the mover and one on the floor, only the first moves."""
    assert truth.motion is not None
    assert truth.motion.instances is not None
    instances = truth.motion.instances.copy()
    instances[:, 90:, :40] = np.where(instances[:, 90:, :40] == 0, 7, instances[:, 90:, :40])
    motion = MotionLabels(
        dynamic=np.zeros_like(truth.motion.dynamic),
        scene_flow=np.zeros_like(truth.motion.scene_flow),
        scene_flow_valid=np.zeros_like(truth.motion.scene_flow_valid),
        instances=instances,
        source="movable",
    )
    nothing = np.zeros_like(motion.dynamic)
    moving = dynamic.join(nothing, truth.with_(motion=motion), motion, still_px=1.5)
    assert moving[instances == 1].all()
    # its own three grown pixels aside, the mover takes nothing of the other with it
    assert moving[(instances == 7)].mean() < 0.1


def test_depth_in_another_unit_is_brought_to_the_cameras(truth: AnnotatedClip) -> None:
    assert truth.depth is not None
    assert truth.cameras is not None
    other = replace(truth.depth, z=3 * truth.depth.z, metric=False, source="network")
    clip = alignment.join(truth.with_(depth=other), PairFlows(truth.rgb, Dis().load()))
    assert clip.depth is not None
    assert clip.scores["depth_scale"] == pytest.approx(3, rel=0.03)
    assert np.median(np.abs(clip.depth.z / truth.depth.z - 1)) < 0.03
    assert clip.depth.metric


def test_metric_depth_lends_its_meters_to_the_cameras(truth: AnnotatedClip) -> None:
    assert truth.cameras is not None
    shrunk = truth.cameras.world_from_cam.copy()
    shrunk[:, :3, 3] /= 5
    cameras = replace(truth.cameras, world_from_cam=shrunk, metric=False, source="other")
    clip = alignment.join(truth.with_(cameras=cameras), PairFlows(truth.rgb, Dis().load()))
    assert clip.cameras is not None
    assert clip.cameras.metric
    ratio = clip.cameras.world_from_cam[1:, :3, 3] / truth.cameras.world_from_cam[1:, :3, 3]
    assert np.median(ratio) == pytest.approx(1, rel=0.03)


def test_flow_slots_hold_both_ways_and_both_strides() -> None:
    clip = scene.tiny(frames=10)
    bare = AnnotatedClip(id=clip.id, rgb=clip.rgb, fps=clip.fps, source=clip.source, frames=clip.frames)
    filled = flow_slots.fill_flow(bare, Dis().load())
    assert filled.flow is not None
    assert filled.key_flow is not None
    assert filled.flow.forward.shape == (9, 48, 64, 2)
    assert filled.key_flow.forward.shape == (2, 48, 64, 2)
    direct = Dis().load()(clip.rgb, np.array([(8, 4)])).flow[0]
    assert (filled.key_flow.backward[1] == direct).all()
    assert flow_slots.fill_flow(filled, Dis().load()).flow is filled.flow


def test_a_clip_of_one_frame_has_no_flow() -> None:
    clip = scene.tiny(frames=2)
    one = AnnotatedClip(id="one", rgb=clip.rgb[:1], fps=8.0, source="x", frames=clip.frames[:1])
    assert flow_slots.fill_flow(one, Dis().load()).flow is not None
