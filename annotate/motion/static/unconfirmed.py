"""Finds the pixels that lack the evidence to be static, although the motion network sees no motion in them."""

import cv2
import numpy as np
from jaxtyping import Bool

from ....shared.clip import AnnotatedClip, Instances
from ....shared.geometry import stacks
from ...cameras import flags
from ...flow.grid import FlowGrid
from ...instances.classes import LIVING
from ..voting import Maps
from . import followed, living, parallax, spans

Masks = Bool[np.ndarray, "T H W"]


def find_unconfirmed(
    clip: AnnotatedClip,
    flow: FlowGrid,
    nearness: Maps,
    instances: Instances | None,
    *,
    dynamic: Masks,
    unknown: Masks,
    excluded: Masks,
) -> Masks:
    """Marks what may move in a way that looks static, such as whatever a traveling camera follows.

    Args:
        clip: The frames and the cameras.
        flow: The frame-to-frame optical flow, at any resolution.
        nearness: The depth network's inverse depth, at any resolution. It is 0 where it is unknown.
        instances: The clip's objects. People and animals are static only if the video shows it.
        dynamic: The pixels that are known to move.
        unknown: The pixels that are already suspected of moving.
        excluded: The pixels that show no surface, such as the sky.
    """
    assert clip.cameras is not None
    positions = clip.cameras.world_from_cam[:, :3, 3]  # a dataset's cameras have no flags
    travels = flags.WITHOUT_PARALLAX.isdisjoint(clip.cameras.flags) and not np.allclose(positions, positions[0])
    is_living = np.array([False] if instances is None else _list_living(instances))
    if not travels and not is_living.any():
        return np.zeros(clip.shape, bool)

    clip_spans = spans.divide(clip, flow)
    size = clip_spans[0].is_textured.shape
    ids = np.zeros((len(clip.rgb), *size), np.int32) if instances is None else stacks.resized_mask(instances.ids, size)
    dynamic, unknown, excluded = (stacks.resized_mask(mask, size) for mask in (dynamic, unknown, excluded))
    is_scene = ~excluded & ~is_living[ids]
    nearness = stacks.resized(nearness, size, cv2.INTER_NEAREST_EXACT)
    may_move = dynamic | unknown
    predictions = [parallax.predict(span, nearness[span.first], is_scene[span.first], may_move) for span in clip_spans]

    if travels and parallax.has_two_motions(clip.rgb, predictions):
        return np.ones(clip.shape, bool)

    unconfirmed = np.zeros(ids.shape, bool)
    if travels and nearness.any():
        for prediction in predictions:
            unconfirmed[prediction.span.frames] |= parallax.find_contradictions(prediction)
    elif travels:
        unconfirmed = followed.find_followed(clip, predictions, suspected=may_move & (ids == 0))
    unconfirmed = stacks.resized_mask(unconfirmed, clip.shape[1:])
    if instances is None or not is_living.any():
        return unconfirmed

    # Without a network's depth, a walker beside a traveling camera has the flow of a static object at another distance.
    if nearness.any() or not travels:
        is_living &= ~living.find_standing(predictions, ids, instances.count, dynamic)
    return unconfirmed | is_living[instances.ids]


def _list_living(instances: Instances) -> list[bool]:
    """Returns, for each ID from 0 on, whether it is a person or an animal. Imported instances may have no classes."""
    names = dict(enumerate(instances.classes, 1))
    return [names.get(k) in LIVING for k in range(instances.count + 1)]
