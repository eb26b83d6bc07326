"""What is fixed in the image decides neither the cameras nor the scores, and is not trained as static world."""

from dataclasses import replace
from functools import cache

import numpy as np
import pytest

from tests.support import cards
from tests.support.labeling import bare, label, rotation_deg
from worldreel.annotate.cameras.inputs import lines
from worldreel.annotate.cameras.inputs.focal import Focal
from worldreel.annotate.ingest import overlays
from worldreel.annotate.labels import Attached, Inputs, Labels
from worldreel.curate import measure
from worldreel.shared import shards
from worldreel.shared.clip import RawDepth
from worldreel.shared.shards import members

Y, X = np.indices((cards.HEIGHT, cards.WIDTH))
BANNER = 76 + 5 * np.sin(X / 14) < Y
PAN = cards.path(turn_deg=(0, 1.5, 0))


def film_pan_with_banner():
    frames = cards.film(cards.ROOM, PAN).rgb
    pattern = np.where((X // 6 + Y // 6) % 2, 250, 20)
    return bare(cards.film(cards.ROOM, PAN)).with_(
        rgb=np.where(BANNER[..., None], np.uint8(pattern[..., None]), frames)
    )


@pytest.mark.slow
def test_wavy_banner_does_not_stop_a_pan():
    clip = film_pan_with_banner()

    labeled = label(clip.with_(overlay=overlays.find(clip.rgb, 8.0)), "cameras.horizontal_fov_deg=62", until="dynamic")

    assert labeled.overlay[:, BANNER].mean() > 0.95
    assert rotation_deg(labeled.cameras.world_from_cam, PAN).max() < 0.5
    assert labeled.motion.dynamic.mean() < 0.01


def test_fixed_camera_is_flagged_if_only_a_banner_agrees_with_it():
    """No detector has found the banner."""
    clip = film_pan_with_banner()
    fixed = cards.film((), cards.path()).cameras
    stages = {"attached": lambda *_: Labels(attached=Attached()), "cameras": lambda *_: Labels(cameras=fixed)}

    cameras = label(clip, until="camera_flags", **stages).cameras

    assert {"static_camera", "dynamic_dominated"} <= set(cameras.flags)


HOOD = Y > 74 + (X - 72) ** 2 / 900


@cache
def label_street(has_hood):
    """Labels a static scene, before which a dark hood reflects a little of it. The depth network is exact."""
    truth = cards.film(cards.ROOM, cards.path((0.07, 0.02, 0.03)))
    is_hood = HOOD & has_hood
    paint = 12 + 30 * ((X // 9 + Y // 5) % 2)[..., None] + 0.06 * truth.rgb[:, ::-1]
    rgb = np.where(is_hood[..., None], np.uint8(paint), truth.rgb)
    z = np.where(is_hood, np.float32(0.8), truth.depth.z)
    raw_depth = RawDepth(z=z, valid=z > 0, metric=False, source="net")
    clip = label(bare(truth, raw_depth=raw_depth).with_(rgb=rgb), "cameras.horizontal_fov_deg=62")
    return clip.with_(scores=measure.scores(clip))


@pytest.mark.slow
def test_hood_is_dynamic_up_to_its_outline():
    motion = label_street(True).motion

    assert motion.dynamic[:, HOOD].mean() > 0.95
    assert motion.static()[:, HOOD].mean() < 0.01
    assert (motion.attached & ~HOOD).mean() < 0.02


@pytest.mark.slow
def test_hood_does_not_change_the_scores_of_a_scene():
    with_hood, without = (label_street(has_hood).scores for has_hood in (True, False))

    for name in ("dyn_ratio", "motion_dynamic", "motion_strength", "motion_mask_stability", "depth_cover"):
        assert with_hood[name] == pytest.approx(without[name], abs=0.03), name


@pytest.mark.slow
def test_hood_is_stored_and_read_with_the_motion_mask_and_reaches_later_stages():
    clip = label_street(True)
    stored = shards.encode(clip, shards.Store())

    wanted = {name: stored[name] for name in stored if members.is_requested(name, ["motion.dynamic"])}
    read = members.decode(clip.id, wanted)

    assert (Labels.from_clip(read).dynamic.attached == clip.motion.attached).all()


@pytest.mark.slow
def test_hood_without_depth_does_not_lower_the_coverage():
    clip = label_street(True)
    valid = clip.depth.valid & ~clip.motion.attached

    scores = measure.scores(clip.with_(depth=replace(clip.depth, z=clip.depth.z * valid, valid=valid)))

    assert scores["depth_cover"] == pytest.approx(clip.scores["depth_cover"])


def test_fixed_region_that_a_network_places_far_away_is_unknown():
    truth = cards.film(cards.ROOM, PAN)
    z = np.where(HOOD, np.float32(50), truth.depth.z)
    clip = bare(truth, cameras=truth.cameras, raw_depth=RawDepth(z=z, valid=z > 0, metric=False, source="net"))
    found = Labels(attached=Attached(mask=HOOD, is_certain=True))

    motion = label(clip, until="dynamic", attached=lambda *_: found).motion

    assert motion.unknown[:, HOOD].all()


def test_lines_of_a_hood_do_not_vote_on_the_lens(monkeypatch):
    ignored = []
    monkeypatch.setattr(lines, "estimate_focal", lambda rgb, mask: ignored.append(mask))
    clip = film_pan_with_banner()
    logo = np.broadcast_to(Y < 5, clip.shape)

    Focal.choose_prior(Inputs(**vars(replace(clip, overlay=logo)), attached=Attached(mask=HOOD)))

    assert (ignored[0] == HOOD | logo[0]).all()
