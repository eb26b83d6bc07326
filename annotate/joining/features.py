"""SIFT features of keyframes. They recognize a place after a loop, and test a solution independently of the flow."""

from collections.abc import Sequence
from typing import NamedTuple

import cv2
import numpy as np
import torch
from jaxtyping import Float, Int, UInt8
from torch import Tensor

from ...shared import camera
from ...shared.process import heartbeat
from .tracking import Keyframe

MAX_FEATURES = 500
MIN_CONTRAST = 0.01
"""A quarter of OpenCV's default, which finds too few features on indoor walls."""
MAX_DISTANCE_RATIO = 0.8
"""Lowe's ratio test: how much closer the best descriptor must be than the second best."""


class _Features(NamedTuple):
    uv: Float[Tensor, "F 2"]
    descriptors: UInt8[Tensor, "F 128"]


class FeatureMatcher:
    """Matches SIFT features between keyframes, ignoring moving objects. Features are detected on first use."""

    def __init__(self, keyframes: Sequence[Keyframe]) -> None:
        self._keyframes = keyframes
        self._features: dict[int, _Features] = {}

    def positions(self, keyframe: int) -> Float[Tensor, "F 2"]:
        """Returns the pixel coordinates of a keyframe's features."""
        return self._detect(keyframe).uv

    def match(self, first: int, second: int) -> tuple[Int[Tensor, " M"], Int[Tensor, " M"]]:
        """Matches two keyframes' features by mutual nearest neighbors and the ratio test. Returns their indices."""
        heartbeat.report_progress()
        distances = torch.cdist(self._detect(first).descriptors.float(), self._detect(second).descriptors.float())
        if min(distances.shape) < 2:
            return torch.arange(0), torch.arange(0)

        nearest, indices = distances.topk(2, largest=False)
        is_distinct = nearest[:, 0] < MAX_DISTANCE_RATIO * nearest[:, 1]
        is_mutual = nearest[:, 0] == distances.amin(0)[indices[:, 0]]
        matched = (is_distinct & is_mutual).nonzero()[:, 0]
        return matched, indices[matched, 0]

    def _detect(self, index: int) -> _Features:
        """Detects and caches the SIFT features in the static regions of a keyframe."""
        if index not in self._features:
            keyframe = self._keyframes[index]
            sift = cv2.SIFT.create(MAX_FEATURES, contrastThreshold=MIN_CONTRAST, enable_precise_upscale=True)
            keypoints, descriptors = sift.detectAndCompute(keyframe.gray, keyframe.is_static.view(np.uint8))
            if not keypoints:
                descriptors = np.zeros((0, 128))
            uv = torch.tensor([keypoint.pt for keypoint in keypoints]).view(-1, 2) + camera.CENTER
            self._features[index] = _Features(uv, torch.from_numpy(descriptors.astype(np.uint8)))
        return self._features[index]
