"""Imported cameras keep the unit of their file, so that all of its clips share one."""

from dataclasses import replace

import numpy as np
import pytest

from tests.support import labeling, scene
from worldreel.annotate.datasets.importing import estimates
from worldreel.shared import scale, shards
from worldreel.shared.clip import AnnotatedClip, RawDepth

pytestmark = pytest.mark.slow


def import_scene(
    kind: str, file_scale: float, *, with_depth: bool = False, scale_source: str = "arbitrary"
) -> tuple[AnnotatedClip, np.ndarray]:
    """Imports poses that tremble by 0.1 mm, in a unit other than meters. Returns the clip and its depth in meters."""
    truth = scene.clip(kind, frames=9, height=96, width=128, focal=120.0)
    poses = truth.cameras.world_from_cam.copy()
    poses[:, :3, 3] += np.random.default_rng(0).normal(0, 1e-4, (9, 3))
    poses[:, :3, 3] *= file_scale
    cameras = replace(truth.cameras, world_from_cam=poses, source="tool")
    z = file_scale * truth.depth.z if with_depth else None
    clip = estimates.attach(
        labeling.bare(truth), cameras, file_id="walk", z=z, refine=with_depth, scale_source=scale_source
    )
    return clip, truth.depth.z


def align(clip: AnnotatedClip, z: np.ndarray, scale_source: str = "network") -> AnnotatedClip:
    raw = RawDepth(z=z, valid=z > 0, metric=True, from_network=scale_source == "network", source="mine")
    return labeling.label(clip.with_(raw_depth=raw.with_scale_source(scale_source)), until="alignment")


def test_the_depth_of_a_metric_network_is_fitted_to_imported_cameras():
    imported, z = import_scene("lateral", 0.2)

    clip = align(imported, z)

    np.testing.assert_array_equal(clip.cameras.world_from_cam, imported.cameras.world_from_cam)
    assert np.median(clip.depth.z / z) == pytest.approx(0.2, rel=0.05)
    assert clip.depth.scale_source == "arbitrary"
    assert clip.scores["depth_scale"] == pytest.approx(5, rel=0.05)


def test_the_depth_of_a_sensor_gives_imported_cameras_its_meters():
    imported, z = import_scene("lateral", 0.2)

    clip = align(imported, z, "measured")

    assert np.median(clip.depth.z / z) == pytest.approx(1)
    assert clip.cameras.metric


def test_the_trembling_of_a_paused_camera_stays_invisible_in_a_small_unit():
    imported, z = import_scene("static", 1000.0)
    still = imported.with_(rgb=imported.rgb[[0] * 9])

    clip = align(still, z)

    np.testing.assert_array_equal(clip.cameras.world_from_cam, imported.cameras.world_from_cam)
    assert 120 * np.abs(clip.cameras.world_from_cam[:, :3, 3]).max() / np.median(clip.depth.z) < 0.5
    assert "depth_scale" not in clip.scores


def test_the_trembling_of_a_paused_camera_does_not_rescale_depth_in_meters():
    imported, z = import_scene("static", 1.0)

    assert np.median(align(imported, z).depth.z / z) == pytest.approx(1, rel=0.01)


@pytest.mark.parametrize(
    ("kind", "stated", "expected"),
    [("lateral", "measured", "measured"), ("static", "measured", "network"), ("static", "checked", "network")],
)
def test_the_depth_of_a_network_gets_the_meters_of_a_file_only_if_the_camera_travels(kind, stated, expected):
    imported, z = import_scene(kind, 1.0, scale_source=stated)

    clip = align(imported, 2 * z)

    assert np.median(clip.depth.z / z) == pytest.approx(2 if expected == "network" else 1, rel=0.05)
    assert scale.source_of_row(shards.index_row(clip)) == expected


@pytest.mark.parametrize("stated", ["measured", "checked"])
def test_the_depth_of_a_file_keeps_its_meters_while_the_camera_pauses(stated):
    imported, _ = import_scene("static", 1.0, with_depth=True, scale_source=stated)

    assert scale.source_of_row(shards.index_row(labeling.label(imported, until="alignment"))) == stated


def test_refined_depth_keeps_the_unit_of_its_file_while_the_camera_pauses():
    imported, z = import_scene("static", 0.2, with_depth=True)

    clip = labeling.label(imported, until="alignment")

    assert np.median(clip.depth.z / z) == pytest.approx(0.2, rel=0.01)
