"""The table of origins: what each kind of source counts as while it is labeled, and after it was stored."""

from dataclasses import replace
from typing import ClassVar

import numpy as np
import pytest

from tests.support import labeling, scene
from worldreel.annotate import provenance
from worldreel.annotate.annotator import Annotator
from worldreel.annotate.datasets.importing import estimates
from worldreel.annotate.labels import Labels, RawCameras
from worldreel.annotate.plan import Plan
from worldreel.annotate.runner import Runner
from worldreel.shared import shards
from worldreel.shared.clip import Cameras, Depth, RawDepth
from worldreel.shared.labels.weights import LabelWeights
from worldreel.shared.origin import Origin


def truth():
    return scene.clip("lateral", frames=5, height=64, width=96, focal=90.0)


def video():
    return labeling.bare(truth(), known_intrinsics=truth().cameras.intrinsics[0])


def raw_depth(**facts):
    return RawDepth(**{"z": truth().depth.z, "valid": truth().depth.valid, "metric": True, "source": "mine"} | facts)


def cameras_of(source, *, metric=False):
    return replace(truth().cameras, source=source, metric=metric)


def imported(**options):
    return estimates.attach(labeling.bare(truth()), cameras_of("vipe"), file_id="walk", **options)


def capture(*, metric, **labels):
    clip = labeling.bare(truth(), cameras=cameras_of("capture", metric=metric), **labels)
    return clip if metric else estimates.mark_imported(clip, truth().cameras.world_from_cam[0], "capture")


def plan_with_plug_in(*, is_sensor=False, **labels):
    """Returns the plan of the recipe `embedded`, in which a plug-in gives `labels`."""

    class PlugIn(Annotator):
        provides: ClassVar = tuple(labels)
        scores: ClassVar = ()
        measures_scale: ClassVar = is_sensor

        def load(self):
            return lambda clip, flow: Labels(**labels)

    stages = labeling.runner().plan.stages
    return Plan.from_stages([*PlugIn().stages("mine"), *(s for s in stages if labels.keys().isdisjoint(s.provides))])


def with_plug_in(clip, **options):
    return Runner(plan_with_plug_in(**options))(clip)


def with_external_model(**facts):
    cameras = RawCameras(cameras=cameras_of("mine"), refine=False)
    return with_plug_in(video(), raw_cameras=cameras, raw_depth=raw_depth(metric=False, **facts))


def unstated():
    """Returns a clip whose labels are built like those of a generated clip, but claim meters."""
    depth, cameras = truth().depth, truth().cameras
    return labeling.bare(
        truth(),
        depth=Depth(z=depth.z, valid=depth.valid, metric=True, source="mine"),
        cameras=Cameras(
            world_from_cam=cameras.world_from_cam, intrinsics=cameras.intrinsics, metric=True, source="mine"
        ),
    )


# The columns are the origins of the cameras, the raw depth and the depth, and the source of the scale.
TABLE = {
    "geometry only": (lambda: labeling.label(video()), "estimated estimated estimated arbitrary"),
    "network": (lambda: with_plug_in(video(), raw_depth=raw_depth()), "estimated estimated estimated network"),
    "external model": (with_external_model, "estimated estimated estimated arbitrary"),
    "ViPE": (lambda: with_external_model(in_unit_of_cameras=True), "estimated estimated estimated arbitrary"),
    "plug-in with accurate depth": (
        lambda: with_plug_in(video(), raw_depth=raw_depth(from_network=False)),
        "estimated estimated estimated network",
    ),
    "plug-in with a sensor that needs no correction": (
        lambda: with_plug_in(video(), raw_depth=raw_depth(from_network=False), is_sensor=True),
        "estimated measured measured measured",
    ),
    "plug-in that claims ground truth": (
        lambda: with_plug_in(video(), depth=truth().depth, cameras=truth().cameras),
        "estimated None estimated network",
    ),
    "plug-in with a sensor": (
        lambda: with_plug_in(video(), raw_depth=raw_depth(), is_sensor=True),
        "estimated estimated estimated measured",
    ),
    "dataset": (lambda: labeling.label(truth()), "measured None measured measured"),
    "dataset without cameras": (
        lambda: labeling.label(video().with_(depth=truth().depth)),
        "estimated measured measured measured",
    ),
    "metric capture": (lambda: labeling.label(capture(metric=True)), "measured estimated estimated measured"),
    "COLMAP capture": (lambda: labeling.label(capture(metric=False)), "imported estimated estimated arbitrary"),
    "imported poses": (
        lambda: with_plug_in(imported(), raw_depth=raw_depth()),
        "imported estimated estimated arbitrary",
    ),
    "imported poses, refined": (
        lambda: labeling.label(imported(refine_cameras=True)),
        "imported estimated estimated arbitrary",
    ),
    "imported depth": (lambda: labeling.label(imported(z=truth().depth.z)), "imported imported imported arbitrary"),
    "imported depth, corrected": (
        lambda: labeling.label(imported(z=truth().depth.z, refine=True)),
        "imported imported imported arbitrary",
    ),
    "imported LiDAR": (
        lambda: labeling.label(imported(z=truth().depth.z, scale_source="measured")),
        "imported imported imported measured",
    ),
    "labels that say nothing": (unstated, "estimated None estimated network"),
}


def store(clip):
    return shards.decode(clip.id, shards.encode(clip, shards.Store()))


@pytest.mark.slow
@pytest.mark.parametrize(("label", "expected"), TABLE.values(), ids=TABLE)
def test_each_kind_of_source_has_its_origins_before_and_after_it_is_stored(label, expected):
    clip = label()
    stored = store(clip)

    origins = clip.origins
    assert f"{origins.cameras} {origins.raw_depth} {origins.depth} {stored.depth.scale_source}" == expected
    assert (stored.origins.cameras, stored.origins.depth) == (origins.cameras, origins.depth)
    assert stored.cut(1, 3).origins.cameras == origins.cameras


@pytest.mark.slow
@pytest.mark.parametrize(("z", "expected"), [(None, "estimated"), (1, None)])
def test_stored_import_tells_whether_a_stage_gave_its_depth(z, expected):
    clip = labeling.label(imported(z=z and truth().depth.z))

    assert store(clip).origins.raw_depth == expected


@pytest.mark.slow
def test_later_stage_sees_that_a_plug_in_estimated_the_cameras():
    seen = []

    def find_flags(clip, flow):
        seen.append(clip.origins.cameras)
        return Labels(camera_flags=("static_camera",))

    stages = plan_with_plug_in(cameras=cameras_of("mine")).stages
    stages = [replace(stage, load=lambda: find_flags) if stage.name == "camera_flags" else stage for stage in stages]
    Runner(Plan(tuple(stages)))(video())

    assert seen == ["estimated"]


@pytest.mark.slow
@pytest.mark.parametrize(("make_clip", "expected"), [(video, "given"), (lambda: labeling.bare(truth()), "network")])
def test_focal_length_of_a_plug_in_is_an_estimate_unless_it_is_the_calibration(make_clip, expected):
    cameras = with_plug_in(make_clip(), cameras=unstated().cameras).cameras

    assert (cameras.focal_source, cameras.focal_rel_ci is None) == (expected, expected == "given")


def test_redo_notices_that_only_the_origin_of_a_label_has_changed():
    changes = [{}, {"focal_source": "network"}, {"origin": Origin.IMPORTED}]
    clips = [truth().with_(cameras=replace(truth().cameras, **change)) for change in changes]

    assert len({provenance.fingerprint(clip, Labels.from_clip(clip)) for clip in clips}) == len(clips)


@pytest.mark.slow
@pytest.mark.parametrize("has_poses", [False, True])
def test_uncorrected_depth_of_a_plug_in_is_down_weighted_where_the_parallax_refutes_it(has_poses):
    true = scene.clip("orbit", frames=9, height=96, width=128, focal=120.0)
    clip = labeling.bare(true, known_intrinsics=true.cameras.intrinsics[0], cameras=true.cameras if has_poses else None)
    z = true.depth.z.copy()
    z[..., :32] *= 1.6
    raw = RawDepth(z=z, valid=z > 0, metric=True, source="mine", from_network=False)

    weight = LabelWeights(with_plug_in(clip, raw_depth=raw)).depth()

    assert np.median(weight[..., :32]) < 0.5
    assert np.median(weight[..., 32:]) == 1
