"""Annotators that were written before stages declared their labels work unchanged."""

from typing import ClassVar, Literal

import numpy as np
import pytest

from annotate.annotator import Annotator, RawDepth
from annotate.plan import of_recipe
from annotate.runner import Runner
from pipelines.recipes import AnnotateRecipe
from shared.clip import Cameras
from tests.support import labeling, scene

TRUTH = scene.clip("lateral", frames=9, height=96, width=128, focal=120.0)
UNIT = 3.0


class Odometry(Annotator):
    """A legacy camera plug-in that returns the true cameras."""

    kind: Literal["odometry"] = "odometry"

    def load(self):
        def annotate(clip, flow):
            if clip.cameras is not None:
                return clip
            assert clip.flow is not None
            poses = TRUTH.cameras.world_from_cam
            intrinsics = TRUTH.cameras.intrinsics
            return clip.with_(
                cameras=Cameras(world_from_cam=poses, intrinsics=intrinsics, metric=True, source=self.kind)
            )

        return annotate


class Network(Annotator):
    """A legacy depth plug-in that returns the true depth of every second frame, at a wrong scale."""

    kind: Literal["network"] = "network"

    def load(self):
        def annotate(clip, flow):
            if clip.depth is not None:
                return clip
            assert (clip.cameras is not None) == self.needs_cameras
            z = UNIT * TRUTH.depth.z[::2]
            return clip.with_(depth=RawDepth.of_frames(z, (0, 2, 4, 6, 8), 9, metric=False, source=self.kind))

        return annotate


class EarlyNetwork(Network):
    needs_cameras: ClassVar[bool] = False


def label(**plugins):
    return Runner(of_recipe(AnnotateRecipe().model_copy(update=plugins)))(labeling.bare(TRUTH))


def depth_error(clip):
    """Returns the median relative depth error of each frame."""
    errors = np.abs(clip.depth.z / TRUTH.depth.z - 1)
    return [np.median(error[valid]) for error, valid in zip(errors, clip.depth.valid)]


@pytest.mark.slow
def test_depth_is_estimated_in_the_unit_of_a_plugins_cameras():
    clip = label(cameras=Odometry())
    assert clip.cameras.source == "odometry"
    np.testing.assert_allclose(clip.cameras.world_from_cam, TRUTH.cameras.world_from_cam)
    assert max(depth_error(clip)) < 0.1


@pytest.mark.slow
@pytest.mark.parametrize("network", [Network(), EarlyNetwork()])
def test_plugin_depth_is_aligned_to_the_cameras_and_interpolated_to_all_frames(network):
    clip = label(cameras=Odometry(), depth=network)
    assert (clip.depth.source, clip.depth.metric) == ("network", True)
    assert clip.depth.valid.mean((1, 2)).min() > 0.8
    assert max(depth_error(clip)) < 0.1
