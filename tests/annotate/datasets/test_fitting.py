"""Resized labels are compared with the same scene rendered at that size, which reveals a half-pixel offset."""

import numpy as np
import pytest
from jaxtyping import Int64

from tests.support.miniatures import drawing, imported
from worldreel.annotate.datasets.dataset import Facts, Field, Frame, Scene
from worldreel.annotate.datasets.importing import clips as importing
from worldreel.annotate.datasets.importing.fitting import LabelResizer
from worldreel.shared.clip import AnnotatedClip


class RenderedScene(Scene):
    """A synthetic dataset scene with exact labels, rendered at the given resolution."""

    def __init__(self, height: int, width: int) -> None:
        self.true = drawing.true(height=height, width=width)
        self.facts = Facts(uri="x", licence="", fps=8.0, height=height, width=width, shots=(np.arange(5),))

    def frame(self, number: int) -> Frame:
        """Returns a rendered frame with its exact depth, instance IDs and camera."""
        truth = self.true
        return Frame(
            rgb=truth.clip.rgb[number],
            z=truth.z[number],
            instances=truth.instances[number],
            world_from_cam=truth.world_from_cam[number],
            intrinsics=truth.clip.cameras.intrinsics[number],
        )

    def flow(self, start: int, end: int) -> Field | None:
        flow = self.true.clip.flow
        if abs(end - start) > 1:
            return None
        values = flow.forward[start] if end > start else flow.backward[end]
        return Field(values=values, valid=np.ones(values.shape[:2], bool))

    def scene_flow(self, start: int, end: int, frame: Frame) -> Field | None:
        if end != start + 1:
            return None
        values = self.true.scene_flow[start].astype(np.float32)
        return Field(values=values, valid=np.ones(values.shape[:2], bool))


def _import_clip(scene: Scene, height: int, width: int) -> AnnotatedClip:
    cut = imported.cut(8.0, height=height, width=width)
    (span,) = importing.cut_scene(scene, cut, {})
    return importing.load(scene, span, cut, "x")


def test_a_short_scene_keeps_the_frame_rate_of_its_ground_truth() -> None:
    scene = RenderedScene(36, 48)
    cut = imported.cut(4.0).changed(min_frames=1, rules_off=())

    assert [span.frames.tolist() for span in importing.cut_scene(scene, cut, {})] == [[0, 1, 2, 3, 4]]


def _find_interior_pixels(ids: Int64[np.ndarray, "T H W"], z: np.ndarray) -> np.ndarray:
    """Marks the pixels whose four neighbors have the same instance ID and nearly the same depth."""
    same = np.ones(z.shape, bool)
    for axis in (1, 2):
        for shift in (1, -1):
            same &= np.abs(np.roll(z, shift, axis) - z) < 0.03 * z
            same &= np.roll(ids, shift, axis) == ids
    same[:, [0, -1]] = same[:, :, [0, -1]] = False
    return same


@pytest.mark.parametrize(("height", "width"), [(96, 128), (72, 96), (36, 48), (144, 192)])
def test_resized_labels_match_labels_rendered_directly_at_the_target_size(height: int, width: int) -> None:
    clip = _import_clip(RenderedScene(height, width), 48, 64)
    truth = drawing.true().clip

    np.testing.assert_allclose(clip.cameras.intrinsics, truth.cameras.intrinsics, rtol=1e-9)

    inside = _find_interior_pixels(truth.motion.instances.astype(np.int64), truth.depth.z)
    point_error = np.linalg.norm(clip.pointmap() - truth.pointmap(), axis=-1)[inside]
    assert np.percentile(point_error, 95) < 0.002, "1 / z is linear on planes"

    flow_error = np.linalg.norm(clip.flow.forward - truth.flow.forward, axis=-1)[inside[:-1]]
    assert np.percentile(flow_error, 95) < 0.01

    moving = truth.motion.dynamic & inside
    np.testing.assert_array_equal(clip.motion.dynamic[moving], True)

    scene_flow_error = np.linalg.norm(clip.motion.scene_flow - truth.motion.scene_flow, axis=-1)[moving[:-1]]
    assert np.percentile(scene_flow_error, 95) < 0.001


def test_cropping_shifts_the_principal_point_and_preserves_world_points() -> None:
    clip = _import_clip(RenderedScene(48, 64), 48, 40)
    truth = drawing.true().clip

    np.testing.assert_array_equal(clip.rgb, truth.rgb[:, :, 12:52])
    np.testing.assert_allclose(clip.depth.z, truth.depth.z[:, :, 12:52], rtol=1e-6)
    np.testing.assert_allclose(clip.cameras.intrinsics[0], truth.cameras.intrinsics[0] - (0, 0, 12, 0))
    np.testing.assert_allclose(clip.pointmap(), truth.pointmap()[:, :, 12:52], atol=1e-5)


def test_resizing_never_blends_depth_across_an_edge() -> None:
    z = np.full((8, 8), 2.0, np.float32)
    z[:, 4:] = 8.0
    z[0] = 0

    resized = LabelResizer.between((8, 8), (5, 5)).depth(z)

    assert set(np.unique(resized)) <= {0.0, 2.0, 8.0}
