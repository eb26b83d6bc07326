"""Ground truth in place of SEA-RAFT and GeometryCrafter, the other large networks of the recipe `paper`."""

import cv2
import numpy as np

from tests.external import scenes
from worldreel.annotate.annotator import PairFlow
from worldreel.annotate.depth.geometry_crafter import GeometryCrafter
from worldreel.annotate.flow.sea_raft import SeaRaft
from worldreel.annotate.labels import Labels
from worldreel.shared.clip import RawDepth

DEPTH_UNIT_M = 2.5
"""GeometryCrafter's unit is arbitrary."""


def install(monkeypatch):
    for annotator, model in ((SeaRaft, TrueFlow()), (GeometryCrafter, predict_true_depth)):
        monkeypatch.setattr(annotator, "networks", lambda _: ())
        monkeypatch.setattr(annotator, "load", lambda _, model=model: model)


def recognize(rgb):
    """Returns the scene and the number of the frame that an image resembles most."""
    image = np.float32(cv2.resize(rgb, (scenes.WIDTH, scenes.HEIGHT)))
    errors = np.array([np.square(scenes.clip(name).rgb - image).mean((1, 2, 3)) for name in scenes.SCENES])
    scene, t = np.unravel_index(errors.argmin(), errors.shape)
    return list(scenes.SCENES)[scene], t


class TrueFlow:
    source = "true-flow"

    def __call__(self, rgb, pairs):
        names, frames = zip(*map(recognize, rgb))
        height, width = rgb.shape[1:3]
        flows = [scenes.flow(names[source])[frames[source], frames[target]] for source, target in pairs]
        scale = np.float32((width / scenes.WIDTH, height / scenes.HEIGHT))
        return PairFlow(flow=scale * np.stack([cv2.resize(flow, (width, height)) for flow in flows]))


def predict_true_depth(clip, flow):
    size = clip.shape[:0:-1]
    maps = [scenes.clip(name).depth.z[t] for name, t in map(recognize, clip.rgb)]
    z = np.stack([cv2.resize(z, size, interpolation=cv2.INTER_NEAREST) for z in maps]) / DEPTH_UNIT_M
    raw_depth = RawDepth(z=z, valid=z > 0, metric=False, source="true-depth")
    return Labels(raw_depth=raw_depth, scores={"depth_valid": float(raw_depth.valid.mean())})
