"""The evidence on a focal length is combined by its precision, and the result names what decided."""

from dataclasses import replace

import numpy as np
import pytest

from tests.annotate.cameras.inputs.test_lines import OBLIQUE, room
from tests.support import labeling, scene
from worldreel.annotate.cameras.inputs.focal import Focal, combine
from worldreel.shared.clip import AnnotatedClip, RawDepth
from worldreel.shared.errors import UnreadInput
from worldreel.shared.source_map import SourceMap, StatedFocal

TRUE_PX = 180.0


@pytest.mark.parametrize("seed", range(5))
def test_combination_is_the_peak_of_the_product_of_the_likelihoods(seed):
    rng = np.random.default_rng(seed)
    sigmas = rng.uniform(0.03, 0.2, 3)
    values = 300 * np.exp(sigmas * rng.uniform(-0.7, 0.7, 3))
    grid = np.linspace(4, 8, 40_001)
    likelihood = np.exp(-(((grid[:, None] - np.log(values)) / sigmas) ** 2).sum(1) / 2)
    peak = grid[likelihood.argmax()]

    combined = combine([Focal(*one) for one in zip(values.tolist(), "abc", sigmas.tolist())])

    assert combined.px == pytest.approx(np.exp(peak), rel=1e-3)
    assert combined.rel_sigma == pytest.approx(np.average((grid - peak) ** 2, weights=likelihood) ** 0.5, rel=1e-2)
    assert combined.source == "abc"[sigmas.argmin()]


def test_sources_that_contradict_each_other_give_an_uncertainty_that_covers_both():
    combined = combine([Focal(200.0, "metadata", 0.05), Focal(300.0, "lines", 0.05)])

    assert np.log(300 / combined.px) < 2 * combined.rel_sigma


def test_two_sources_that_contradict_each_other_give_the_standard_error_of_their_mean():
    combined = combine([Focal(200.0, "metadata", 0.05), Focal(300.0, "lines", 0.05)])

    assert combined.rel_sigma == pytest.approx(np.log([200, 300]).std(ddof=1) / np.sqrt(2))


def solve(kind, stated_px=None, rel_sigma=0.12, **labels):
    clip = labeling.bare(scene.clip(kind, frames=13, height=128, width=192, focal=TRUE_PX), **labels)
    if stated_px:
        stated = StatedFocal(px=2 * stated_px, rel_sigma=rel_sigma)
        clip = replace(clip, source_map=replace(SourceMap.centered((256, 384), (128, 192)), stated_focal=stated))
    return labeling.label(clip, until="cameras").cameras


def test_stated_lens_replaces_the_guess_and_outweighs_a_network():
    z = np.ones((13, 128, 192), np.float32)
    raw_depth = RawDepth(z=z, valid=z > 0, metric=False, source="net", focal_px=190.0)

    cameras = solve("static", TRUE_PX, 0.03, raw_depth=raw_depth)

    assert TRUE_PX < cameras.intrinsics[0, 0] < 181
    assert (cameras.focal_source, cameras.focal_rel_ci) == ("metadata", pytest.approx(0.0287, abs=1e-4))


def test_motion_corrects_a_stated_lens_that_a_stabilizer_has_cropped():
    cameras = solve("pure_rotation", TRUE_PX / 1.2)

    assert cameras.intrinsics[0, 0] == pytest.approx(TRUE_PX, rel=0.05)
    assert cameras.focal_source == "self_calibrated"


def test_motion_replaces_a_precise_tag_that_a_crop_has_made_wrong():
    with pytest.warns(UnreadInput, match="another focal length than the metadata states"):
        cameras = solve("pure_rotation", TRUE_PX / 1.6, 0.03)

    assert cameras.intrinsics[0, 0] == pytest.approx(TRUE_PX, rel=0.05)


@pytest.mark.parametrize(("motion_px", "counts"), [(310.0, False), (360.0, True)])
def test_imprecise_motion_counts_only_if_it_disagrees(motion_px, counts):
    result = Focal(300.0, "metadata", 0.06).corrected_by(Focal(motion_px, "self_calibrated", 0.08))

    assert (300 < result.px < motion_px) == counts
    assert result.source == "metadata"


def test_lines_give_the_focal_length_of_a_fixed_camera_in_a_large_frame():
    rgb = np.repeat(room(560, OBLIQUE, 480, 720).reshape(-1, 480, 720, 3)[:1], 2, 0)
    clip = AnnotatedClip(id="room", rgb=rgb, fps=8.0, source="room", frames=np.arange(2))

    cameras = labeling.label(clip, until="cameras").cameras

    assert cameras.intrinsics[0, 0] == pytest.approx(560, rel=0.05)
    assert cameras.focal_source == "lines"


def test_calibration_wins_over_a_stated_lens():
    cameras = solve("static", 100.0, known_intrinsics=np.array((200.0, 200, 96, 64)))

    assert (cameras.intrinsics[0, 0], cameras.focal_source, cameras.focal_rel_ci) == (200, "given", None)
