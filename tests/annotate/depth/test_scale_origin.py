"""A clip's meters count as measured only if a dataset or a plug-in states that they are."""

from dataclasses import replace
from typing import ClassVar

import pytest

from tests.support import labeling, scene
from worldreel.annotate.annotator import Annotator
from worldreel.annotate.labels import Labels
from worldreel.annotate.plan import Plan
from worldreel.annotate.runner import Runner
from worldreel.shared import scale, shards
from worldreel.shared.clip import RawDepth

pytestmark = pytest.mark.slow
with_and_without_statement = pytest.mark.parametrize(
    ("is_stated", "expected"), [(False, "network"), (True, "measured")]
)


@pytest.fixture(scope="module")
def truth():
    return scene.recorded("lateral", frames=9, height=120, width=160, focal=150.0)


def label_with_plug_in(clip, is_stated, **labels):
    """Labels a clip with a plug-in annotator that returns `labels`, and returns the clip's recorded scale source.

    `is_stated` is the plug-in's `measures_scale`: whether it declares its metric scale to be a measurement.
    """

    class PlugIn(Annotator):
        provides: ClassVar = tuple(labels)
        scores: ClassVar = ()
        measures_scale: ClassVar = is_stated

        def load(self):
            return lambda clip, flow: Labels(**labels)

    flow_stage, *later_stages = labeling.runner(until="alignment").plan.stages
    later_stages = [stage for stage in later_stages if labels.keys().isdisjoint(stage.provides)]
    labeled = Runner(Plan((flow_stage, *PlugIn().stages("mine"), *later_stages)))(clip)
    return scale.source_of_row(shards.index_row(labeled))


def raw_depth(truth, *, metric=True, from_network=False):
    return RawDepth(z=truth.depth.z, valid=truth.depth.valid, metric=metric, from_network=from_network, source="mine")


@with_and_without_statement
@pytest.mark.parametrize("has_metric_poses", [False, True])
def test_scale_of_plug_in_raw_depth_counts_as_measured_only_if_declared(truth, has_metric_poses, is_stated, expected):
    clip = truth.with_(depth=None, cameras=replace(truth.cameras, metric=has_metric_poses))

    assert label_with_plug_in(clip, is_stated, raw_depth=raw_depth(truth)) == expected


@with_and_without_statement
def test_scale_of_plug_in_final_depth_counts_as_measured_only_if_declared(truth, is_stated, expected):
    assert label_with_plug_in(truth.with_(depth=None), is_stated, depth=truth.depth) == expected


@with_and_without_statement
def test_scale_of_plug_in_cameras_counts_as_measured_only_if_declared(truth, is_stated, expected):
    clip = truth.with_(depth=None, cameras=None, raw_depth=raw_depth(truth, from_network=True))

    assert label_with_plug_in(clip, is_stated, cameras=truth.cameras) == expected


def test_scale_counts_as_measured_when_relative_depth_is_fitted_to_metric_dataset_poses(truth):
    relative_depth = raw_depth(truth, metric=False)

    assert label_with_plug_in(truth.with_(depth=None), is_stated=False, raw_depth=relative_depth) == "measured"


def test_scale_counts_as_measured_when_relative_cameras_are_fitted_to_sensor_depth(truth):
    relative_cameras = replace(truth.cameras, metric=False, source="mine")

    assert label_with_plug_in(truth.with_(cameras=None), is_stated=False, cameras=relative_cameras) == "measured"
