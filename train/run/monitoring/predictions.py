"""Draws the labels of some clips above the decoder's predictions, to show what the decoder has learned."""

import numpy as np
import torch

from ....shared.clip import KEY_STRIDE
from ....shared.labels import visualize
from ...config import LatentConfig
from ...data.sample import Batch, Predicted
from ...encoding.geometry import geometry_video
from ...generate.sampling import pixels
from . import sheet

FILE_NAME = "predictions.png"
MIN_SPEED = 0.01
"""The least scene flow that gets a full color, in units of the scene, so that a static clip's noise stays faint."""


def draw(batch: Batch, predicted: Predicted, config: LatentConfig) -> list[np.ndarray]:
    """Draws the labels of a clip's middle frame above the decoder's predictions, on the same color scale.

    Returns one image column each for the inputs, depth, points, motion mask and scene flow.
    """
    middle = batch.key_depth.shape[1] // 2

    def pair(label: torch.Tensor, prediction: torch.Tensor) -> np.ndarray:
        return torch.stack((label[0, middle], prediction[0, middle])).numpy()

    rgb = batch.rgb[0, middle * KEY_STRIDE].numpy()
    geometry = pixels(geometry_video(batch, config)[0][0, middle * KEY_STRIDE])
    has_depth = pair(batch.key_depth > 0, predicted.sky_logit < 0)
    dynamic = pair(batch.dynamic, predicted.dynamic_logit > 0)
    fastest = batch.scene_flow[0, middle].abs().max().clamp_min(MIN_SPEED)
    return [
        sheet.column("video, geometry video", rgb, geometry),
        sheet.column("depth", *visualize.depth(pair(batch.key_depth, predicted.depth), has_depth)),
        sheet.column("points", *visualize.points(pair(batch.points, predicted.points), has_depth)),
        sheet.column("dynamic", *visualize.marked(np.stack((rgb, rgb)), dynamic)),
        sheet.column("scene flow", *(pixels(source.scene_flow[0, middle] / fastest) for source in (batch, predicted))),
    ]
