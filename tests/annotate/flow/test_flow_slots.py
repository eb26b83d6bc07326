"""The flow stage computes forward and backward flow at strides 1 and 4 from one call of the model."""

import numpy as np

from tests.support import scene
from worldreel.annotate.annotator import PairFlow
from worldreel.annotate.flow.dis import Dis
from worldreel.annotate.flow.stage import compute_flow
from worldreel.annotate.flow.workspace import Workspace
from worldreel.shared.clip import AnnotatedClip


class FrameNumberFlow:
    """A fake flow model that counts its calls. A pair's flow is the sum of its frame numbers, negated if backward."""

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


def test_flow_at_strides_1_and_4_in_both_directions_comes_from_one_model_call():
    model = FrameNumberFlow()

    clip = compute_flow(clip_of(10), model)

    assert model.calls == 1
    assert clip.flow.forward[:, 0, 0].tolist() == [[2 * t + 1] * 2 for t in range(9)]
    assert clip.flow.backward[:, 0, 0].tolist() == [[-2 * t - 1] * 2 for t in range(9)]
    assert clip.key_flow.forward[:, 0, 0].tolist() == [[1 + 3 + 5 + 7] * 2, [9 + 11 + 13 + 15] * 2]
    assert clip.key_flow.backward[:, 0, 0].tolist() == [[-16, -16], [-48, -48]]
    assert clip.flow.uncertainty[:, 0, 0].tolist() == list(range(9))
    assert clip.key_flow.uncertainty[:, 0, 0].tolist() == [3, 7]


def test_compute_flow_returns_only_the_flow_labels_that_the_clip_lacks():
    model = FrameNumberFlow()
    with_flow = clip_of(9).with_(flow=compute_flow(clip_of(9), model).flow)

    labels = compute_flow(with_flow, model)

    assert labels.flow is None
    assert labels.key_flow.forward[:, 0, 0].tolist() == [[1 + 3 + 5 + 7] * 2, [9 + 11 + 13 + 15] * 2]
    assert not compute_flow(with_flow.with_(key_flow=labels.key_flow), model).by_name()
    assert model.calls == 2


def test_clip_shorter_than_the_stride_gets_empty_flow_arrays():
    alone = compute_flow(clip_of(1), FrameNumberFlow())
    assert alone.flow.forward.shape == alone.key_flow.backward.shape == (0, 16, 24, 2)
    assert compute_flow(clip_of(3), FrameNumberFlow()).key_flow.forward.shape == (0, 16, 24, 2)


def test_dis_flow_labels_have_the_expected_shapes_and_match_the_ground_truth() -> None:
    clip = scene.tiny(frames=10)
    bare = AnnotatedClip(id=clip.id, rgb=clip.rgb, fps=clip.fps, source=clip.source, frames=clip.frames)

    labels = compute_flow(bare, Dis().load())

    assert labels.flow is not None
    assert labels.key_flow is not None
    assert labels.flow.forward.shape == (9, 48, 64, 2)
    assert labels.key_flow.forward.shape == (2, 48, 64, 2)
    assert np.median(np.abs(labels.key_flow.backward - clip.key_flow.backward)) < 0.2


def test_dis_flow_stage_accepts_a_single_frame() -> None:
    clip = scene.tiny(frames=2)
    single_frame = AnnotatedClip(id="one", rgb=clip.rgb[:1], fps=8.0, source="x", frames=clip.frames[:1])
    assert compute_flow(single_frame, Dis().load()).flow is not None


def test_flow_labels_share_memory_with_the_flow_cache_and_are_computed_once() -> None:
    model = FrameNumberFlow()
    clip = clip_of(9)
    workspace = Workspace(clip.rgb, model)

    labeled = compute_flow(clip, workspace)
    labeled.flow.forward[3] += 100

    assert workspace.pairs.get(np.array([(3, 4)]))[0, 0, 0].tolist() == [107, 107]
    assert model.calls == 1
