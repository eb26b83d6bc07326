"""Fake detection and segmentation networks that answer from ground truth."""

from collections.abc import Mapping

import numpy as np

from worldreel.annotate.instances import segmenter
from worldreel.annotate.instances.detector import Detection
from worldreel.annotate.motion import evidence
from worldreel.annotate.motion.dynamic import FindDynamic
from worldreel.shared.clip import AnnotatedClip


class TrueMasks:
    """A fake segmenter and detector that answers from a clip's ground-truth masks. It detects the IDs in `classes`."""

    def __init__(self, clip: AnnotatedClip, classes: dict[int, str] | None = None) -> None:
        self.calls: list[dict[int, int]] = []
        """For each call to the segmenter, the number of prompts by frame."""
        self._known = {rgb.tobytes(): ids for rgb, ids in zip(clip.rgb, clip.motion.instances)}
        self._classes = classes or {}

    def __call__(self, rgb: np.ndarray) -> segmenter.PredictMasks:
        """Returns a function that answers point or box prompts with ground-truth masks, in SAM's place."""

        def predict_masks(prompts: Mapping[int, np.ndarray]) -> dict[int, segmenter.Masks]:
            self.calls.append({k: len(frame_prompts) for k, frame_prompts in prompts.items()})
            return {k: self.segment_in(rgb[k], frame_prompts) for k, frame_prompts in prompts.items()}

        return predict_masks

    def segment_in(self, rgb: np.ndarray, prompts: np.ndarray) -> segmenter.Masks:
        """Returns the ground-truth mask of the instance at each point or box in one frame."""
        ids = self._known[rgb.tobytes()]
        logits = np.float32([[np.where(ids == _prompted(ids, prompt), 6, -6)] for prompt in prompts])
        return segmenter.Masks(logits=logits, quality=np.full(logits.shape[:2], 0.9, np.float32))

    def detect(self, rgb: np.ndarray) -> list[list[Detection]]:
        return [self.detect_in(frame) for frame in rgb]

    def detect_in(self, rgb: np.ndarray) -> list[Detection]:
        """Returns the normalized ground-truth bounding box of each visible instance that has a class."""
        ids = self._known[rgb.tobytes()]
        pixels = {name: np.argwhere(ids == k)[:, ::-1] / ids.shape[::-1] for k, name in self._classes.items()}
        return [
            Detection(box=np.float32([*uv.min(0), *uv.max(0)]), name=name, score=0.99)
            for name, uv in pixels.items()
            if len(uv)
        ]


def _prompted(ids: np.ndarray, prompt: np.ndarray) -> int:
    """Returns the instance ID at a point, or the one whose mask best matches a box."""
    left, top, right, bottom = (np.resize(prompt, 4) * np.tile(ids.shape[::-1], 2)).astype(int)
    inside = np.bincount(ids[top : bottom + 1, left : right + 1].ravel(), minlength=ids.max() + 1)
    return int(np.argmax(inside**2 / np.bincount(ids.ravel()).clip(min=1)))


def telling(moves: np.ndarray, segment: segmenter.Segment | None) -> FindDynamic:
    """Builds the motion segmentation stage with fixed evidence that the pixels in `moves` are dynamic."""
    odds = np.where(moves, evidence.MAX_LOGIT - 2.5, -3).astype(np.float32)
    return FindDynamic(weigh=lambda *_: odds.copy(), segment=segment, every=4, long_side_px=384, still_px=1.5)
