"""Another tool's focal length keeps its value, and is only as certain as the evidence in the clip."""

import math
from dataclasses import replace

import numpy as np
import pytest

from tests.support import label_writers, labeling, scene
from tests.support.labeled_videos import FPS, annotate, only_clip
from worldreel.annotate.labels import Labels, RawCameras
from worldreel.annotate.plan import Plan
from worldreel.annotate.runner import Runner
from worldreel.shared import shards
from worldreel.shared.clip import RawDepth
from worldreel.shared.errors import UnreadInput
from worldreel.shared.source_map import SourceMap, StatedFocal

pytestmark = pytest.mark.slow

SIZE = (128, 192)
FOCAL_PX = 180.0
WRONG = 1.26


def render(kind, frames=17):
    return scene.clip(kind, frames=frames, height=SIZE[0], width=SIZE[1], focal=FOCAL_PX)


def run_model(truth, factor, *, key="cameras", refine=False, until="camera_flags"):
    """Returns a runner whose external model gives the true poses and depth, but `factor` times the focal length."""
    intrinsics = truth.cameras.intrinsics * (factor, factor, 1, 1)
    cameras = replace(truth.cameras, intrinsics=intrinsics, focal_source="network", metric=False, source="model")
    depth = RawDepth(z=truth.depth.z, valid=truth.depth.valid, metric=False, in_unit_of_cameras=True, source="model")
    output = Labels(raw_cameras=RawCameras(cameras=cameras, refine=refine), raw_depth=depth)
    return labeling.runner(f"{key}={{kind: external, command: [model]}}", until=until, **{key: lambda *_: output})


def with_stated_lens(truth, factor=1.0):
    stated = StatedFocal(px=factor * FOCAL_PX, rel_sigma=0.03)
    return labeling.bare(truth, source_map=replace(SourceMap.centered(SIZE, SIZE), stated_focal=stated))


def assert_weak_and_honest(cameras):
    assert "focal_weak" in cameras.flags
    assert abs(math.log(cameras.intrinsics[0, 0] / FOCAL_PX)) < 2 * cameras.focal_rel_ci


@pytest.mark.parametrize(("key", "refine", "frames"), [("cameras", False, 5), ("depth", True, 5), ("depth", True, 1)])
def test_fixed_camera_cannot_confirm_the_focal_length_and_the_depth_still_fits_it(key, refine, frames):
    truth = render("static", frames)

    clip = run_model(truth, WRONG, key=key, refine=refine, until="alignment")(labeling.bare(truth))

    assert_weak_and_honest(clip.cameras)
    np.testing.assert_allclose(clip.cameras.intrinsics[:, :2], WRONG * FOCAL_PX)
    np.testing.assert_array_equal(clip.depth.z[clip.depth.valid], truth.depth.z[clip.depth.valid])


@pytest.mark.parametrize("kind", ["pure_rotation", "handheld", "orbit"])
def test_focal_length_that_the_motion_confirms_is_not_weak(kind):
    cameras = run_model(render(kind), 1.0)(labeling.bare(render(kind))).cameras

    assert "focal_weak" not in cameras.flags
    assert 0 < cameras.focal_rel_ci < 0.15


def test_focal_length_that_the_motion_refutes_is_weak():
    truth = render("pure_rotation")

    assert_weak_and_honest(run_model(truth, WRONG)(labeling.bare(truth)).cameras)


def test_stated_lens_confirms_the_focal_length_of_a_fixed_camera():
    truth = render("static", 5)

    cameras = run_model(truth, 1.02)(with_stated_lens(truth)).cameras

    assert cameras.flags == ("static_camera",)
    assert 0.03 < cameras.focal_rel_ci < 0.04


@pytest.mark.filterwarnings("ignore:.*another focal length than the metadata")
@pytest.mark.parametrize("factor", [WRONG, 2.5])
def test_stated_lens_that_contradicts_the_model_makes_it_weak(factor):
    truth = render("static", 5)

    assert_weak_and_honest(run_model(truth, factor)(with_stated_lens(truth)).cameras)


@pytest.mark.filterwarnings("error")
def test_stated_lens_that_is_believed_is_not_reported_as_refuted():
    truth = render("static", 5)

    assert_weak_and_honest(run_model(truth, 1.35)(with_stated_lens(truth)).cameras)


@pytest.mark.filterwarnings("error")
def test_stated_lens_that_the_motion_confirms_is_not_reported_although_the_model_differs():
    truth = render("pure_rotation")
    imprecise = replace(SourceMap.centered(SIZE, SIZE), stated_focal=StatedFocal(px=FOCAL_PX, rel_sigma=0.12))

    assert_weak_and_honest(run_model(truth, 1.4)(labeling.bare(truth, source_map=imprecise)).cameras)


def test_stated_lens_confirms_the_focal_length_of_frames_that_the_solver_shrinks():
    size = (320, 480)
    truth = scene.clip("static", frames=2, height=size[0], width=size[1], focal=450.0)
    source_map = replace(SourceMap.centered(size, size), stated_focal=StatedFocal(px=450.0, rel_sigma=0.03))

    cameras = run_model(truth, 1.0)(labeling.bare(truth, source_map=source_map)).cameras

    assert cameras.focal_rel_ci < 0.04
    assert (cameras.intrinsics == truth.cameras.intrinsics).all()


def test_depth_network_that_makes_the_same_error_confirms_nothing():
    truth = render("static", 5)
    depth = RawDepth(z=truth.depth.z, valid=truth.depth.valid, metric=False, source="net", focal_px=WRONG * FOCAL_PX)

    assert_weak_and_honest(run_model(truth, WRONG)(labeling.bare(truth, raw_depth=depth)).cameras)


def test_motion_that_confirms_the_model_refutes_the_stated_lens():
    truth = render("pure_rotation")

    with pytest.warns(UnreadInput, match="another focal length than the metadata"):
        cameras = run_model(truth, 1.0)(with_stated_lens(truth, 1.5)).cameras

    assert cameras.focal_rel_ci < 0.05


def test_calibration_is_never_doubted():
    truth = render("static", 5)

    cameras = run_model(truth, WRONG)(labeling.bare(truth, known_intrinsics=truth.cameras.intrinsics[0])).cameras

    assert (cameras.focal_source, cameras.focal_rel_ci, cameras.flags) == ("given", None, ("static_camera",))


@pytest.mark.parametrize("changed_stage", ["camera_flags", "alignment"])
def test_redo_reports_the_uncertainty_of_a_fresh_run(changed_stage):
    truth = render("static", 5)
    clip = labeling.bare(truth)
    plan = run_model(truth, WRONG, until="scene_flow").plan
    earlier = shards.decode(clip.id, shards.encode(Runner(plan)(clip), shards.Store(codec="plain")))
    runner = Runner(Plan(tuple(replace(s, version=0) if s.name == changed_stage else s for s in plan.stages)))

    redone = runner(clip, earlier=lambda parts: earlier)

    assert redone.cameras.focal_rel_ci == earlier.cameras.focal_rel_ci
    assert redone.provenance == runner(clip).provenance


@pytest.mark.parametrize(("calibration", "is_weak"), [("", True), ("113.4", False)])
def test_imported_focal_length_of_vipe_is_weak_unless_it_is_the_calibration(tmp_path, calibration, is_weak):
    truth = scene.clip("static", frames=5, height=64, width=96, focal=90.0)
    intrinsics = truth.cameras.intrinsics * (WRONG, WRONG, 1, 1)
    poses = truth.cameras.world_from_cam
    label_writers.write_vipe(tmp_path, "walk", poses, intrinsics, depth=truth.depth.z, rgb=truth.rgb, fps=FPS)
    (tmp_path / "list.csv").write_text(f"video,poses,fx\nrgb/walk.mp4,pose/walk.npz,{calibration}\n")

    annotate(tmp_path / "list.csv", tmp_path / "out")

    clip = only_clip(tmp_path / "out")
    assert clip.scores["is_focal_weak"] == is_weak
    np.testing.assert_allclose(clip.cameras.intrinsics, intrinsics, rtol=1e-4)
