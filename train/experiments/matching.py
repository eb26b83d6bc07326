"""`generate --match-objects`: a heuristic for dynamic objects whose scene flow the decoder predicts as zero."""

from dataclasses import replace

import torch

from ..generate.outputs import MIN_SPEED, LatentLabels
from .inbetween import find_components


def move_resting_objects(labels: LatentLabels) -> LatentLabels:
    """Guesses the scene flow of objects that are in the predicted motion mask, but have almost no predicted motion.

    Each is assumed to move to the nearest masked object in the next latent frame. The guess is wrong if the object
    itself is missing from that frame's mask.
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
