"""`generate --match-objects`: a heuristic for dynamic objects whose scene flow the decoder predicts as zero."""

from dataclasses import replace

import torch

from ..models.outputs import MIN_SPEED, LatentLabels
from .inbetween import find_components


def move_resting_objects(labels: LatentLabels) -> LatentLabels:
    """Fills in the scene flow of objects that the decoder marks as moving, but for which it predicts no motion.

    Each gets the translation to the nearest object in the next latent frame. If an object leaves the motion mask, the
    nearest one is another object, and the scene flow is wrong.
    """
    scene_flow = labels.scene_flow.clone()
    for k in range(len(labels.points) - 1):
        next_centers = [labels.points[k + 1][mask].median(0).values for mask in find_components(labels.dynamic[k + 1])]
        if not next_centers:
            continue
        for mask in find_components(labels.dynamic[k]):
            if scene_flow[k][mask].norm(dim=-1).median() < MIN_SPEED:
                translations = torch.stack(next_centers) - labels.points[k][mask].median(0).values
                scene_flow[k][mask] = translations[translations.norm(dim=-1).argmin()]
    return replace(labels, scene_flow=scene_flow)
