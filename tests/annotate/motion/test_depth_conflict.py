"""Objects that flow takes for static ones at another depth."""

from dataclasses import replace

import numpy as np
import pytest

from tests.support import scene
from tests.support.networks.true_masks import TrueMasks, telling
from worldreel.annotate.flow.dis import Dis
from worldreel.annotate.labels import Inputs
from worldreel.shared.clip import AnnotatedClip, RawDepth

SIZE = {"frames": 9, "height": 96, "width": 128, "focal": 120.0}
SEEN = [0, 8]


def room(speed: float, *, baseline: float = 0.05, before: float = 0.6, inverse: bool = False) -> AnnotatedClip:
    """A camera passes a wall and a card, whose flow is `speed` times that of a still one. The network is right but for its unit."""
    clip = scene.clip("lateral", **SIZE)
    card = np.zeros(clip.shape, np.int32)
    z = np.broadcast_to(np.linspace(8, 4, SIZE["height"], dtype=np.float32)[:, None], clip.shape).copy()
    forward = np.zeros_like(clip.flow.forward)
    backward = forward.copy()
    path = np.tile(np.eye(4), (len(z), 1, 1))
    path[:, 0, 3] = baseline * np.arange(len(z))
    step = -baseline * SIZE["focal"] / z[0]
    of_card = speed * step[45, 0] / before
    for t in range(len(z)):
        left = round(80 + t * of_card)
        card[t, 30:60, left : left + 30] = 1
    flows = np.where(card, of_card, step)
    forward[..., 0] = flows[:-1]
    backward[..., 0] = -flows[1:]
    z = np.where(card, before * z[0, 45, 0], z)
    said = 3 / z + 1 if inverse else 3 * z
    return clip.with_(
        cameras=replace(clip.cameras, world_from_cam=path),
        flow=replace(clip.flow, forward=forward, backward=backward),
        motion=replace(clip.motion, instances=card),
        depth=None,
        raw_depth=RawDepth.of_frames(said[SEEN], SEEN, len(z), metric=False, inverse=inverse, source="network"),
    )


def found_in_key_frames(clip: AnnotatedClip) -> np.ndarray:
    """Though flow and frames say that all is still."""
    stage = telling(np.zeros(clip.shape, bool), TrueMasks(clip))
    return stage(Inputs(**vars(clip)), Dis().load()).dynamic.mask[::4]


@pytest.mark.slow
@pytest.mark.parametrize(("speed", "inverse"), [(0.0, False), (0.4, True), (3.5, False), (3.5, True)])
def test_what_goes_with_the_camera_or_against_it_moves(speed: float, inverse: bool) -> None:
    clip = room(speed, inverse=inverse)
    found = found_in_key_frames(clip)
    card = clip.motion.instances[::4] > 0
    assert found[card].mean() > 0.95
    assert not found[~card].any()
    assert not found_in_key_frames(clip.with_(raw_depth=None)).any()


@pytest.mark.parametrize("speed", [0.8, 1.7])
def test_what_a_network_misplaces_as_networks_do_stays_still(speed: float) -> None:
    """A lamp that hangs is taken to stand far behind."""
    assert not found_in_key_frames(room(speed)).any()


def test_a_camera_that_hardly_moves_tells_nothing() -> None:
    """The flow of one who passes by smears over a parked bicycle, and is many times its parallax."""
    assert not found_in_key_frames(room(6.0, baseline=0.008)).any()


def test_a_shadow_that_goes_with_the_camera_is_no_object() -> None:
    clip = room(0.0)
    ground = np.broadcast_to(clip.raw_depth.z[:, :, :1], clip.shape).copy()
    assert not found_in_key_frames(clip.with_(raw_depth=replace(clip.raw_depth, z=ground))).any()


@pytest.mark.parametrize("flag", ["poor_fit", "focal_weak,dynamic_dominated"])
def test_cameras_in_doubt_tell_no_parallax(flag: str) -> None:
    clip = room(0.0)
    assert not found_in_key_frames(clip.with_(cameras=replace(clip.cameras, degenerate=flag))).any()
