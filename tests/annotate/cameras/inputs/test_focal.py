"""A focal length comes from the best source that the others do not refute, and is untested if they disagree."""

from dataclasses import replace

import numpy as np
import pytest

from tests.annotate.cameras.inputs.test_lines import OBLIQUE, corner, room
from tests.support import labeling, scene
from worldreel.annotate.cameras.inputs import lines
from worldreel.annotate.cameras.inputs.focal import Focal, choose
from worldreel.annotate.labels import Inputs
from worldreel.shared.clip import AnnotatedClip, RawDepth
from worldreel.shared.errors import UnreadInput
from worldreel.shared.source_map import SourceMap, StatedFocal

TRUE_PX = 180.0


@pytest.mark.parametrize("seed", range(5))
def test_motion_and_the_sources_that_agree_give_the_peak_of_the_product_of_their_likelihoods(seed):
    rng = np.random.default_rng(seed)
    sigmas = np.sort(rng.uniform(0.03, 0.2, 3))
    values = 300 * np.exp(sigmas * rng.uniform(-0.7, 0.7, 3))
    grid = np.linspace(4, 8, 40_001)
    likelihood = np.exp(-(((grid[:, None] - np.log(values)) / sigmas) ** 2).sum(1) / 2)
    peak = grid[likelihood.argmax()]

    chosen = choose(
        [Focal(*one) for one in zip(values.tolist(), ("self_calibrated", "lines", "network"), sigmas.tolist())]
    )

    assert chosen.px == pytest.approx(np.exp(peak), rel=1e-3)
    assert chosen.rel_sigma == pytest.approx(np.average((grid - peak) ** 2, weights=likelihood) ** 0.5, rel=1e-2)
    assert chosen.source == "self_calibrated"


def choose_among(**sources):
    chosen = choose([Focal(float(px), source, rel_sigma) for source, (px, rel_sigma) in sources.items()])
    return chosen.source, pytest.approx(chosen.px, rel=1e-6), chosen.rel_sigma


@pytest.mark.parametrize("factor", np.geomspace(0.2, 5, 21))
def test_exact_network_survives_any_tag_of_a_video(factor):
    _, px, rel_sigma = choose_among(metadata=(300 * factor, 0.12), network=(300, 0.1))

    assert px == 300
    assert abs(np.log(factor)) < 2 * max(rel_sigma, 0.16), "the tag may be the one that is right"


@pytest.mark.parametrize("tag_sigma", [0.03, 0.06])
@pytest.mark.parametrize("factor", np.geomspace(0.6, 1.6, 15))
def test_deviation_covers_an_exact_network_even_if_a_precise_tag_wins(factor, tag_sigma):
    chosen = choose([Focal(300 * float(factor), "metadata", tag_sigma), Focal(300.0, "network", 0.1)])

    assert abs(np.log(chosen.px / 300)) < 2.001 * chosen.rel_sigma


def test_untested_lines_do_not_make_a_network_less_certain():
    assert choose_among(network=(300, 0.1), lines=(500, 0.35)) == ("network", 300, 0.1)


def test_motion_that_is_little_more_than_a_guess_does_not_replace_an_untested_tag():
    assert choose_among(metadata=(300, 0.3), self_calibrated=(260, 0.2)) == ("metadata", 300, 0.3)


@pytest.mark.parametrize(("first", "second"), [("network", "metadata"), ("network", "lines"), ("metadata", "lines")])
def test_contradiction_that_nothing_decides_gives_a_guess_that_covers_both_sides(first, second):
    source, px, rel_sigma = choose_among(**{second: (1100, 0.03), first: (300, 0.1)})

    assert (source, px) == (first, 300)
    assert rel_sigma > np.log(1100 / 300) / 2


def test_slight_contradiction_is_untested_too():
    assert choose_among(metadata=(300, 0.03), lines=(345, 0.04))[2] >= 0.3


@pytest.mark.parametrize("wrong", ["metadata", "lines", "network"])
def test_two_sources_that_agree_refute_the_third(wrong):
    sources = {"metadata": (300, 0.06), "lines": (300, 0.06), "network": (300, 0.06), wrong: (500, 0.03)}

    assert choose_among(**sources)[1:] == (300, 0.06)


def test_source_that_fits_both_sides_decides_nothing():
    assert choose_among(metadata=(400, 0.03), network=(300, 0.1), lines=(380, 0.3))[2] >= 0.3


def test_motion_refutes_one_source_but_not_two():
    sources = {"metadata": (300, 0.03), "self_calibrated": (450, 0.05)}

    assert choose_among(**sources) == ("self_calibrated", 450, pytest.approx(0.05))
    assert choose_among(**sources, network=(300, 0.1))[2] >= 0.3


def test_imprecise_motion_that_agrees_changes_nothing():
    assert choose_among(metadata=(300, 0.06), self_calibrated=(330, 0.08)) == ("metadata", 300, 0.06)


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

    assert cameras.intrinsics[0, 0] == pytest.approx(TRUE_PX)
    assert (cameras.focal_source, cameras.focal_rel_ci) == ("metadata", 0.03)


def test_absurd_tag_does_not_change_an_exact_network_and_is_reported():
    z = np.ones((13, 128, 192), np.float32)
    raw_depth = RawDepth(z=z, valid=z > 0, metric=False, source="net", focal_px=TRUE_PX)

    with pytest.warns(UnreadInput, match="the metadata is not used"):
        cameras = solve("static", 3.5 * TRUE_PX, 0.03, raw_depth=raw_depth)

    assert cameras.intrinsics[0, 0] == pytest.approx(TRUE_PX)


def test_motion_decides_a_tie_for_the_exact_network():
    truth = scene.clip("pure_rotation", frames=13, height=128, width=192, focal=TRUE_PX)
    raw_depth = RawDepth(z=truth.depth.z, valid=truth.depth.valid, metric=False, source="net", focal_px=TRUE_PX)
    expected = solve("pure_rotation", raw_depth=raw_depth)

    with pytest.warns(UnreadInput, match="the metadata is not used"):
        cameras = solve("pure_rotation", 2 * TRUE_PX, 0.03, raw_depth=raw_depth)

    assert cameras.intrinsics == pytest.approx(expected.intrinsics, rel=1e-3)
    assert cameras.focal_rel_ci == pytest.approx(expected.focal_rel_ci, rel=1e-3)


def test_motion_corrects_a_stated_lens_that_a_stabilizer_has_cropped():
    cameras = solve("pure_rotation", TRUE_PX / 1.2)

    assert cameras.intrinsics[0, 0] == pytest.approx(TRUE_PX, rel=0.05)
    assert cameras.focal_source == "self_calibrated"


def test_motion_replaces_a_precise_tag_that_a_crop_has_made_wrong():
    with pytest.warns(UnreadInput, match="another focal length than the metadata states"):
        cameras = solve("pure_rotation", TRUE_PX / 1.6, 0.03)

    assert cameras.intrinsics[0, 0] == pytest.approx(TRUE_PX, rel=0.05)


def label_corner(degrees, focal_px=None):
    """Labels a fixed, level camera with a focal length of 330 pixels before two walls."""
    rgb = np.repeat(corner(330, degrees), 2, 0)
    z = np.ones(rgb.shape[:3], np.float32)
    raw_depth = RawDepth(z=z, valid=z > 0, metric=False, source="net", focal_px=focal_px)
    clip = AnnotatedClip(id="corner", rgb=rgb, fps=8.0, source="corner", frames=np.arange(2), raw_depth=raw_depth)
    return labeling.label(clip, until="camera_flags").cameras


@pytest.mark.parametrize("degrees", [75, 100, 120, 135])
def test_oblique_walls_do_not_change_an_exact_network(degrees):
    assert label_corner(degrees, focal_px=330.0).intrinsics[0, 0] == pytest.approx(330)


def test_oblique_walls_alone_give_an_untested_focal_length():
    cameras = label_corner(120)

    assert cameras.focal_source == "lines"
    assert "focal_weak" in cameras.flags
    assert np.log(cameras.intrinsics[0, 0] / 330) < 2 * cameras.focal_rel_ci


def test_lines_give_the_focal_length_of_a_fixed_camera_in_a_large_frame():
    rgb = np.repeat(room(560, OBLIQUE, 480, 720).reshape(-1, 480, 720, 3)[:1], 2, 0)
    clip = AnnotatedClip(id="room", rgb=rgb, fps=8.0, source="room", frames=np.arange(2))

    cameras = labeling.label(clip, until="cameras").cameras

    assert cameras.intrinsics[0, 0] == pytest.approx(560, rel=0.05)
    assert cameras.focal_source == "lines"


def test_calibration_wins_over_a_stated_lens():
    cameras = solve("static", 100.0, known_intrinsics=np.array((200.0, 200, 96, 64)))

    assert (cameras.intrinsics[0, 0], cameras.focal_source, cameras.focal_rel_ci) == (200, "given", None)


@pytest.mark.parametrize(("from_lines", "expected"), [(0.4, 0.3), (0.2, 0.2)])
def test_straight_lines_never_leave_the_focal_length_less_certain_than_a_guess(from_lines, expected, monkeypatch):
    monkeypatch.setattr(lines, "estimate_focal", lambda *_: (80.0, from_lines))

    prior = Focal.choose_prior(Inputs(**vars(labeling.bare(scene.tiny()))))

    assert (prior.source, prior.px, prior.rel_sigma) == ("lines", 80, expected)
