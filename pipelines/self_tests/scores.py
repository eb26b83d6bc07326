"""One self-test for each kind of network: what it is asked about the scene, and how good its answer must be.

The thresholds are wide. They catch wrong weights and wrong preprocessing, not a weak model.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import cv2
import numpy as np

from ...annotate.annotator import Annotate, FlowModel
from ...annotate.instances.detector import Detect
from ...annotate.instances.segmenter import Segment
from ...annotate.labels import Inputs
from ...annotate.networks.sharing import NoFlow
from . import scene

MIN_VALID_SHARE = 0.2
"""The share of the frame that must have valid depth for a depth network to pass."""


@dataclass(frozen=True, kw_only=True)
class SelfTest:
    score: Callable[[Any], float]
    """Runs a loaded network on the scene, and compares its output with the ground truth."""
    name: str
    """The name of the score in messages."""
    at_least: float = -math.inf
    at_most: float = math.inf

    def accepts(self, score: float) -> bool:
        return self.at_least <= score <= self.at_most

    def describe(self, score: float) -> str:
        threshold = f"at least {self.at_least:g}" if math.isfinite(self.at_least) else f"at most {self.at_most:g}"
        return f"{self.name} is {score:.2f}, expected {threshold}"


def _flow_error(model: FlowModel) -> float:
    truth = scene.render()
    (flow,) = model(truth.rgb, np.array([[0, 1]])).flow
    return float(np.median(np.linalg.norm(flow - truth.flow, axis=-1)))


def _depth_order(annotate: Annotate) -> float:
    """Kendall's rank correlation on random pairs of pixels, of which one is at least 1.5 times as far as the other."""
    truth = scene.render()
    clip = Inputs(id="proof", rgb=truth.rgb[:1], fps=8.0, source="proof", frames=np.arange(1))
    depth = annotate(clip, NoFlow()).raw_depth
    if depth is None or depth.valid[0].mean() < MIN_VALID_SHARE:
        return 0.0
    found = depth.z[0][depth.valid[0]]
    true = truth.z[depth.valid[0]]
    far, near = np.random.default_rng(0).integers(len(true), size=(2, 20_000))
    order = np.sign(found[far] - found[near])[true[far] > 1.5 * true[near]]
    return float(order.sum() / max(len(order), 1)) * (-1 if depth.inverse else 1)


def _mask_iou(segment: Segment) -> float:
    """The IoU of the best mask for a point on the ball."""
    truth = scene.render()
    center = np.argwhere(truth.ball).mean(0)[::-1] / (scene.WIDTH, scene.HEIGHT)
    (logits,) = segment(truth.rgb[:1])(0, center[None].astype(np.float32)).logits
    masks = [cv2.resize(one, (scene.WIDTH, scene.HEIGHT)) > 0 for one in logits]
    return max(float((mask & truth.ball).sum() / (mask | truth.ball).sum()) for mask in masks)


def _box_iou(detect: Detect) -> float:
    """The IoU of the person box with the highest confidence."""
    rgb, true = scene.with_person(scene.render().rgb[0])
    found = next((one.box for one in detect(rgb[None])[0] if one.name == "person"), None)
    if found is None:
        return 0.0
    common = np.prod((np.minimum(found[2:], true[2:]) - np.maximum(found[:2], true[:2])).clip(min=0))
    return float(common / (np.prod(found[2:] - found[:2]) + np.prod(true[2:] - true[:2]) - common))


FLOW = SelfTest(score=_flow_error, name="the median error of its flow in pixels", at_most=1.0)
DEPTH = SelfTest(score=_depth_order, name="the rank correlation of its depth with the true depth", at_least=0.5)
MASK = SelfTest(score=_mask_iou, name="the IoU of its mask of a ball", at_least=0.5)
BOX = SelfTest(score=_box_iou, name="the IoU of its box of a person", at_least=0.5)
