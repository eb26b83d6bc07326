"""`generate --match-objects`: a heuristic for dynamic objects whose scene flow the decoder predicts as zero."""

from dataclasses import replace

import torch

from ..models.outputs import MIN_SPEED, LatentLabels
from .inbetween import components


def move_resting_objects(keys: LatentLabels) -> LatentLabels:
    """Gives each dynamic object without scene flow the translation to the nearest object in the next latent frame.

    If an object leaves the mask, the nearest one is another object, and the scene flow is wrong.
    """
    scene_flow = keys.scene_flow.clone()
    for k in range(len(keys.points) - 1):
        ends = [keys.points[k + 1][mask].median(0).values for mask in components(keys.dynamic[k + 1])]
        for mask in components(keys.dynamic[k]) if ends else ():
            if scene_flow[k][mask].norm(dim=-1).median() < MIN_SPEED:
                steps = torch.stack(ends) - keys.points[k][mask].median(0).values
                scene_flow[k][mask] = steps[steps.norm(dim=-1).argmin()]
    return replace(keys, scene_flow=scene_flow)
