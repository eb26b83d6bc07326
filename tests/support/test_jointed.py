"""The scenes with a jointed body show what their names say, and their labels agree with their frames."""

import cv2
import numpy as np
import pytest

from tests.support import jointed


@pytest.mark.parametrize("seed", range(5))
def test_ground_truth_flow_aligns_the_rendered_person_across_frames(seed: int) -> None:
    """Warping frame 9 to frame 6 with the ground-truth flow removes most of the photometric error on the person."""
    scene = jointed.scene(seed)
    gray = scene.clip.rgb.mean(-1, dtype=np.float32)
    targets = np.dstack(np.meshgrid(np.arange(144), np.arange(96))).astype(np.float32) + scene.flow(6, 9)
    assert scene.clip.motion is not None
    body = scene.clip.motion.dynamic[6] & scene.visible(6, 9)

    warp_error = np.abs(cv2.remap(gray[9], targets, None, cv2.INTER_LINEAR) - gray[6])[body]

    assert body.sum() > 50
    assert np.median(warp_error) < 0.3 * np.median(np.abs(gray[9] - gray[6])[body])


@pytest.mark.slow
def test_rendered_person_is_hidden_behind_the_post_and_outside_the_view() -> None:
    """The person's mask shrinks behind the post, and is empty before the person enters and after they leave."""

    def areas(action: str) -> np.ndarray:
        motion = jointed.scene(0, action=action, camera="fixed").clip.motion
        assert motion is not None
        return motion.dynamic.sum((1, 2))

    passing = areas("passes_post")
    crossing = areas("enters_and_leaves")
    assert passing[8] < 0.4 * min(passing[0], passing[-1])
    assert crossing[0] == crossing[-1] == 0 < crossing[8]
