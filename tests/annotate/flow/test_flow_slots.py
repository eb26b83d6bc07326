"""Each slot gets its own pairs, there and back, from one call."""

import numpy as np

from tests.support import scene
from worldreel.annotate.annotator import PairFlow
from worldreel.annotate.flow.dis import Dis
from worldreel.annotate.flow.pairs import PairFlows
from worldreel.annotate.flow.stage import compute_flow
from worldreel.shared.clip import AnnotatedClip


class Numbered:
    """Answers each pair with the sum of its frame numbers, negative if it leads backward, and remembers how it was asked."""

    source = "numbered"

    def __init__(self) -> None:
        self.calls = 0

    def __call__(self, rgb, pairs):
        self.calls += 1
        steps = np.diff(pairs) * pairs.sum(1, keepdims=True)
        flow = np.full((len(pairs), *rgb.shape[1:3], 2), steps[:, None, None], np.float32)
        return PairFlow(flow=flow, uncertainty=np.abs(flow[..., 0]) // 2)


def clip_of(frames: int) -> AnnotatedClip:
    rgb = np.zeros((frames, 16, 24, 3), np.uint8)
    return AnnotatedClip(id="a", rgb=rgb, fps=8.0, source="a.mp4", frames=np.arange(frames))


def test_every_slot_has_its_pairs_from_one_call():
    model = Numbered()
    clip = compute_flow(clip_of(10), model)
    assert model.calls == 1
    assert clip.flow.forward[:, 0, 0].tolist() == [[2 * t + 1] * 2 for t in range(9)]
    assert clip.flow.backward[:, 0, 0].tolist() == [[-2 * t - 1] * 2 for t in range(9)]
    assert clip.key_flow.forward[:, 0, 0].tolist() == [[1 + 3 + 5 + 7] * 2, [9 + 11 + 13 + 15] * 2]
    assert clip.key_flow.backward[:, 0, 0].tolist() == [[-16, -16], [-48, -48]]
    assert clip.flow.uncertainty[:, 0, 0].tolist() == list(range(9))
    assert clip.key_flow.uncertainty[:, 0, 0].tolist() == [3, 7]


def test_filled_slots_are_kept():
    model = Numbered()
    half = clip_of(9).with_(flow=compute_flow(clip_of(9), model).flow)
    again = compute_flow(half, model)
    assert again.flow is None
    assert again.key_flow.forward[:, 0, 0].tolist() == [[1 + 3 + 5 + 7] * 2, [9 + 11 + 13 + 15] * 2]
    assert not compute_flow(half.with_(key_flow=again.key_flow), model).by_name()
    assert model.calls == 2


def test_short_clips_have_empty_slots():
    alone = compute_flow(clip_of(1), Numbered())
    assert alone.flow.forward.shape == alone.key_flow.backward.shape == (0, 16, 24, 2)
    assert compute_flow(clip_of(3), Numbered()).key_flow.forward.shape == (0, 16, 24, 2)


def test_flow_slots_hold_both_directions_and_both_strides() -> None:
    clip = scene.tiny(frames=10)
    bare = AnnotatedClip(id=clip.id, rgb=clip.rgb, fps=clip.fps, source=clip.source, frames=clip.frames)
    filled = compute_flow(bare, Dis().load())
    assert filled.flow is not None
    assert filled.key_flow is not None
    assert filled.flow.forward.shape == (9, 48, 64, 2)
    assert filled.key_flow.forward.shape == (2, 48, 64, 2)
    assert np.median(np.abs(filled.key_flow.backward - clip.key_flow.backward)) < 0.2


def test_a_clip_of_one_frame_has_no_flow() -> None:
    clip = scene.tiny(frames=2)
    one = AnnotatedClip(id="one", rgb=clip.rgb[:1], fps=8.0, source="x", frames=clip.frames[:1])
    assert compute_flow(one, Dis().load()).flow is not None


def test_the_labels_are_the_models_own_array_and_are_not_computed_again() -> None:
    model = Numbered()
    clip = clip_of(9)
    pairs = PairFlows(clip.rgb, model)
    labeled = compute_flow(clip, pairs)
    labeled.flow.forward[3] += 100
    assert pairs.get(np.array([(3, 4)]))[0, 0, 0].tolist() == [107, 107]
    assert model.calls == 1
