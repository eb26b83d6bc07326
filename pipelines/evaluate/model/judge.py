"""Scores generated clips with a recipe's annotators and with the available networks of the video metrics."""

from collections.abc import Callable
from dataclasses import dataclass, fields, replace
from typing import Any

import numpy as np
from jaxtyping import UInt8
from torch import Tensor

from ....shared.clip import AnnotatedClip, Clip
from ....shared.config import digest
from ....shared.errors import InputError
from ....shared.process.clock import Clock
from ...annotate.labeler import Labeler
from ...recipes import AnnotateRecipe
from . import measures, networks, vbench_weights

VERSION = 2
"""The version of the measures. Raise it when one changes, so that stored results are measured again."""
_BACKBONES: dict[str, tuple[str, networks.View]] = {
    "i2v-s": ("subject", "cropped"),
    "i2v-b": ("image_background", "squeezed"),
    "s.c.": ("subject", "whole"),
    "b.c.": ("background", "middle"),
}
"""For each column that compares features: the option that names its network, and the crop that VBench gives it."""


@dataclass(frozen=True, kw_only=True)
class MetricNetworkPaths:
    """The paths of the pretrained networks that the video metrics need: those of VBench, Inception (FID), I3D (FVD).

    A metric is skipped if its path is still None after `with_fetched` has filled in the downloaded networks.
    """

    subject: str | None = None
    background: str | None = None
    image_background: str | None = None
    interpolator: str | None = None
    fid: str | None = None
    fvd: str | None = None
    fvd_frames: int = 16
    """FVD uses this many first frames of each clip."""

    def with_fetched(self) -> "MetricNetworkPaths":
        """Returns a copy in which unset paths point to the VBench networks that have been downloaded."""
        paths = {name: getattr(self, name) or network.find() for name, network in vbench_weights.NETWORKS.items()}
        return replace(self, **paths)

    def hashes(self) -> dict[str, str]:
        """A hash of the weights of each network that is given."""
        return {name: networks.weight_hash(path) for name, path in vars(self).items() if isinstance(path, str)}


def fingerprint(recipe: AnnotateRecipe, options: MetricNetworkPaths) -> str:
    """Hashes the annotators, networks and settings that determine a clip's metrics."""
    return digest([VERSION, recipe.plan.keys(), options.hashes(), options.fvd_frames])


class Judge:
    """Scores generated clips, with annotators that label their frames and with the networks of the video metrics.

    Raises InputError if one of these cannot be loaded.
    """

    def __init__(self, recipe: AnnotateRecipe, options: MetricNetworkPaths) -> None:
        """Loads the networks of the VBench metrics, FVD and FID that have a path, and sets up the annotators."""
        loaded = {
            name: vbench_weights.load(name, path)
            for name in vbench_weights.NETWORKS
            if (path := getattr(options, name))
        }
        self._backbones = {
            column: networks.load_backbone(loaded[name], view)
            for column, (name, view) in _BACKBONES.items()
            if name in loaded
        }
        self._interpolate = networks.load_interpolator(loaded["interpolator"]) if options.interpolator else None

        self._features: dict[str, Callable[[measures.Frames], Tensor]] = {}
        if options.fvd is not None:
            video_features = networks.video_features(options.fvd)
            self._features["FVD"] = lambda rgb: video_features(rgb[: options.fvd_frames])
        if options.fid is not None:
            self._features["FID"] = networks.frame_features(options.fid)
        self._labeler = Labeler(recipe, threads=1)

    def new_features(self) -> dict[str, measures.FeatureStatistics]:
        """Returns an empty feature accumulator for each of FID and FVD whose network is given."""
        return {name: measures.FeatureStatistics() for name in self._features}

    def add_features(self, features: dict[str, measures.FeatureStatistics], rgb: measures.Frames) -> None:
        for name, compute in self._features.items():
            features[name].add(compute(rgb))

    def label(self, clip: AnnotatedClip) -> AnnotatedClip:
        """Returns the clip with labels that are estimated from its frames, in place of its own."""
        return self._labeler(_without_labels(clip), Clock())

    def measure(
        self, clip: AnnotatedClip, image: UInt8[np.ndarray, "H W 3"] | None, reference: AnnotatedClip | None = None
    ) -> dict[str, Any]:
        """Computes the video quality and geometry metrics of a clip that was generated from `image`.

        `reference` is the same clip with labels estimated from its frames, and is computed if it is not given. In the
        result, `measures` holds the metrics, and `refused` the reasons why some could not be computed.
        """
        refused = {}
        try:
            reference = reference or self.label(clip)
        except InputError as error:
            reference = _without_labels(clip)
            refused["labels"] = str(error)

        values = measures.measure_quality(reference, self._backbones, self._interpolate, image)
        values |= measures.measure_camera_motion(reference)
        if image is None and self._backbones.keys() & {"i2v-s", "i2v-b"}:
            refused["i2v scores"] = f"{clip.id}: the image that it was made from is unknown; give --images"

        try:
            if clip.depth is not None and reference.depth is not None and clip.depth.source == reference.depth.source:
                raise InputError(
                    f"{clip.id}: the clip's depth and the reference depth come from the same model, "
                    "so comparing them is meaningless"
                )
            values |= measures.measure_geometry(clip, reference)
        except InputError as error:
            refused["geometry"] = str(error)
        try:
            values |= measures.detect_failure_modes(clip)
        except InputError as error:
            refused["signatures"] = str(error)

        degenerate = reference.cameras.degenerate if reference.cameras else None
        return {"measures": values, "refused": refused, "reference_flags": degenerate, "fps": clip.fps}

    def measure_still(self, clip: AnnotatedClip, image: UInt8[np.ndarray, "H W 3"] | None) -> dict[str, Any]:
        """Measures a clip whose frames are all equal. Nothing moves in it, so the annotators need not run."""
        motion = dict.fromkeys(("dynamic", "object dynamic", "length", "rotation_deg"), 0.0)
        return {"measures": motion | measures.measure_quality(clip, self._backbones, self._interpolate, image)}


def _without_labels(clip: AnnotatedClip) -> AnnotatedClip:
    return AnnotatedClip(**{part.name: getattr(clip, part.name) for part in fields(Clip)})
