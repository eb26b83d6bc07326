"""Estimated flow loses its weight where other labels contradict it, and only there."""

from dataclasses import replace

import numpy as np
import pytest

import worldreel
from tests.pipelines.api.test_windows import write_curated
from tests.support import scene
from worldreel.shared.labels import flow_evidence
from worldreel.shared.labels.pixel_filter import PixelFilter
from worldreel.shared.labels.weights import LabelWeights, WindowExclusions

ESTIMATED = {"flow": {"labels": ["flow"]}}
PATCH = np.s_[:, 2:12, 20:44]
"""A part of the static wall."""
INNER = np.s_[:, 4:10, 28:36]


def spoil(*, is_consistent: bool, provenance: dict = ESTIMATED):
    """Moves the patch by 4 pixels too many. Consistent flow comes back by as many, as on a repeating texture."""
    clip = scene.tiny("lateral")
    forward, backward = clip.flow.forward.copy(), clip.flow.backward.copy()
    forward[PATCH] += (4, 0)
    backward[PATCH] -= (4 * is_consistent, 0)
    return clip.with_(flow=replace(clip.flow, forward=forward, backward=backward), provenance=provenance)


@pytest.mark.parametrize(
    ("is_consistent", "excluded", "expected"),
    [(False, (), 0), (False, ("depth",), 0), (True, (), 0), (True, ("depth",), 1)],
)
def test_wrong_static_flow_is_found_by_the_cycle_or_by_trusted_geometry(is_consistent, excluded, expected):
    clip = spoil(is_consistent=is_consistent)

    weight = LabelWeights(clip, WindowExclusions(labels=frozenset(excluded))).flow()

    assert (weight[INNER] == expected).all()
    assert (weight[:, 16:] > 0.5).mean() > 0.9


def test_rigid_flow_follows_a_zoom():
    clip = scene.tiny("lateral", frames=2)
    intrinsics = np.array([[60.0, 60, 32, 24], [75.0, 75, 32, 24]])
    cameras = replace(clip.cameras, world_from_cam=np.tile(np.eye(4), (2, 1, 1)), intrinsics=intrinsics)
    offsets = np.float32(np.dstack(np.meshgrid(np.arange(64), np.arange(48))) + 0.5 - (32, 24))[None]

    weight = flow_evidence.weigh(offsets / 4, -offsets / 5, cameras, clip.depth.z, np.ones(clip.shape, bool))

    assert weight.min() == 1


def test_a_failed_cycle_counts_at_rigid_and_at_dynamic_pixels_but_not_in_training():
    clip = scene.tiny("lateral").with_(provenance=ESTIMATED)
    weights = LabelWeights(clip.with_(flow=replace(clip.flow, backward=clip.flow.backward + np.float32(9))))

    assert not weights.flow()[INNER].any()
    assert not weights.flow()[clip.motion.dynamic[:-1]].any()
    assert weights.geometry().min() == 1


def test_key_backward_flow_alone_keeps_its_weight(tmp_path):
    out = write_curated(tmp_path, [scene.tiny("lateral").with_(provenance=ESTIMATED)])

    (item,) = worldreel.ClipDataset(out, split="all", labels=["key_backward_flow"], weights=True)

    assert (item["key_backward_flow_weight"] > 0.5).float().mean() > 0.8


def test_uncertain_depth_contradicts_nothing():
    clip = spoil(is_consistent=True)
    clip = clip.with_(depth=replace(clip.depth, confidence=np.full(clip.shape, 0.25, np.float32)))
    assert (LabelWeights(clip).flow()[INNER] == 1).all()


def test_ground_truth_is_not_tested():
    weights = LabelWeights(spoil(is_consistent=False, provenance={}))
    assert weights.flow().min() == weights.backward_flow().min() == 1


@pytest.mark.parametrize(("soft_weights", "expected"), [(True, 0.5), (False, 0)])
def test_flow_that_leaves_the_image_is_untested(soft_weights, expected):
    clip = scene.tiny("lateral").with_(depth=None, motion=None, provenance=ESTIMATED)
    forward = np.broadcast_to(np.float32([3, 0]), clip.flow.forward.shape)
    clip = clip.with_(flow=replace(clip.flow, forward=forward, backward=-forward))

    weight = LabelWeights(clip, WindowExclusions(pixels=PixelFilter(soft_weights=soft_weights))).flow()

    assert (weight[..., :-3] == 1).all()
    assert (weight[..., -3:] == expected).all()


def test_a_large_frame_is_tested_on_a_grid_with_a_tolerance_in_proportion():
    forward = np.zeros((1, 100, 721, 2), np.float32)
    forward[:, 63:, :, 1] = -4
    forward[:, :63, :360, 0] = 0.9

    weight = flow_evidence.weigh(forward, np.zeros_like(forward))

    assert weight.shape == (1, 100, 721)
    assert (weight[:, :63].min(), weight[:, 63:].max()) == (1, 0)


@pytest.mark.parametrize("label", ["flow", "backward_flow"])
def test_a_reader_tests_each_direction_although_only_that_is_asked_for(label, tmp_path):
    out = write_curated(tmp_path, [spoil(is_consistent=False)])

    (item,) = worldreel.ClipDataset(out, split="all", labels=[label], weights=True)

    assert not item[f"{label}_weight"][INNER].any()
    assert (item[f"{label}_weight"][:, 16:] > 0.5).float().mean() > 0.85
