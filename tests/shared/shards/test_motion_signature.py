"""A motion signature holds nothing of the static scene, and predicts that of a mirrored or cropped copy."""

import numpy as np
import pytest

from tests.support.takes import draw_take, make_background, resized
from worldreel.shared.clip import Clip
from worldreel.shared.shards import motion_signature, sketch


def signature_of(rgb: np.ndarray) -> np.ndarray:
    text = sketch.columns(Clip(id="a", rgb=rgb, fps=8.0, source="a", frames=np.arange(len(rgb))))["sketch"]
    return sketch.from_bytes(sketch.to_bytes(text, len(rgb)), len(rgb)).signature


def test_a_still_scene_leaves_no_trace() -> None:
    assert not signature_of(np.repeat(make_background(0)[None], 9, axis=0)).any()


@pytest.mark.parametrize(("scale", "is_mirrored"), [(1.0, True), (0.75, False), (0.75, True)])
def test_the_signature_of_an_edited_copy_is_predicted(scale: float, is_mirrored: bool) -> None:
    take = np.pad(
        draw_take(make_background(0, 72, 108), np.random.default_rng(0), 9, (8, 20), 0.2),
        [(0, 0), (12, 12), (18, 18), (0, 0)],
    )
    copy = resized(take[:, 12:-12, 18:-18], 96, 144) if scale < 1 else take
    actual = signature_of(np.ascontiguousarray(copy[:, :, ::-1]) if is_mirrored else copy)

    predicted = motion_signature.edit(signature_of(take), scale, is_mirrored=is_mirrored)

    assert np.linalg.norm(predicted - actual) < 0.2 * np.linalg.norm(actual)


def test_a_sketch_of_another_number_of_frames_is_not_used() -> None:
    rgb = draw_take(make_background(0), np.random.default_rng(0), 9, (8, 20), 0.2)
    text = sketch.columns(Clip(id="a", rgb=rgb, fps=8.0, source="a", frames=np.arange(9)))["sketch"]
    assert sketch.count_frames(text) == 9
    assert not sketch.to_bytes(text, 15)
    assert not sketch.to_bytes(text[:-8], 9)
