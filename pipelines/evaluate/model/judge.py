"""Measures generated clips with the annotators of a recipe, and with the networks that are given or on this machine."""

from collections.abc import Callable
from dataclasses import dataclass, fields, replace
from typing import Any

import numpy as np
from jaxtyping import UInt8
from torch import Tensor

from pipelines.annotate.labeler import Labeler
from pipelines.evaluate.model import measures, networks, published
from pipelines.recipes import AnnotateRecipe
from shared.clip import AnnotatedClip, Clip
from shared.config import digest
from shared.errors import InputError
from shared.process.clock import Clock

VERSION = 2
"""Raise it when a measure changes: stored results are then measured again."""


@dataclass(frozen=True, kw_only=True)
class Networks:
    """The paths of networks, in the formats of `published` or of `networks`.

    Networks that are not given are those that `worldreel tools weights fetch --recipe evaluate` downloaded.
    """

    subject: str | None = None
    """DINO ViT-B/16: i2v subject, subject consistency."""
    background: str | None = None
    """CLIP ViT-B/32: background consistency."""
    image_background: str | None = None
    """DreamSim: i2v background."""
    interpolator: str | None = None
    """AMT-S: motion smoothness."""
    fid: str | None = None
    """Inception, for FID."""
    fvd: str | None = None
    """I3D, for FVD."""
    fvd_frames: int = 16
    """FVD uses this many first frames of each clip."""

    def with_fetched(self) -> "Networks":
        """Fills in the published networks that are on this machine, where none is given."""
        return replace(self, **{name: getattr(self, name) or one.find() for name, one in published.NETWORKS.items()})

    def hashes(self) -> dict[str, str]:
        """A hash of the weights of each network that is given."""
        return {name: networks.weight_hash(path) for name, path in vars(self).items() if isinstance(path, str)}


def fingerprint(recipe: AnnotateRecipe, options: Networks) -> str:
    """A hash of all that decides the measures of a given clip."""
    return digest([VERSION, recipe.plan.keys(), options.hashes(), options.fvd_frames])


class Judge:
    """The loaded annotators and networks. Raises InputError if one cannot be loaded."""

    def __init__(self, recipe: AnnotateRecipe, options: Networks) -> None:
        self._networks = _load_quality_networks(options)
        self._features: dict[str, Callable[[measures.Frames], Tensor]] = {}
        if options.fvd is not None:
            of_video = networks.video_features(options.fvd)
            self._features["FVD"] = lambda rgb: of_video(rgb[: options.fvd_frames])
        if options.fid is not None:
            self._features["FID"] = networks.frame_features(options.fid)
        self._labeler = Labeler(recipe, threads=1)

    def new_features(self) -> dict[str, measures.Gaussian]:
        """An empty set of features for each Fréchet distance whose network is given."""
        return {name: measures.Gaussian() for name in self._features}

    def add_features(self, features: dict[str, measures.Gaussian], rgb: measures.Frames) -> None:
        for name, compute in self._features.items():
            features[name].add(compute(rgb))

    def label(self, clip: AnnotatedClip) -> AnnotatedClip:
        """The clip with the labels that the annotators find in its frames, in place of its own."""
        return self._labeler(_without_labels(clip), Clock())

    def measure(
        self, clip: AnnotatedClip, image: UInt8[np.ndarray, "H W 3"] | None, reference: AnnotatedClip | None = None
    ) -> dict[str, Any]:
        """The measures of a clip that was made from this image, and the reasons why some are missing.

        `reference` is the result of `label`, if the caller has it already.
        """
        refused = {}
        try:
            reference = reference or self.label(clip)
        except InputError as error:
            reference, refused["labels"] = _without_labels(clip), str(error)
        values = measures.measure_quality(reference, image=image, **self._networks)
        values |= measures.measure_camera_motion(reference)
        if image is None and self._networks.keys() & {"image_subject", "image_background"}:
            refused["i2v scores"] = f"{clip.id}: the image that it was made from is unknown; give --images"
        try:
            if clip.depth is not None and reference.depth is not None and clip.depth.source == reference.depth.source:
                raise InputError(f"{clip.id}: its depth comes from the annotator that would judge it")
            values |= measures.measure_geometry(clip, reference)
        except InputError as error:
            refused["geometry"] = str(error)
        try:
            values |= measures.find_signatures(clip)
        except InputError as error:
            refused["signatures"] = str(error)
        degenerate = reference.cameras.degenerate if reference.cameras else None
        return {"measures": values, "refused": refused, "reference_flags": degenerate, "fps": clip.fps}


def _without_labels(clip: AnnotatedClip) -> AnnotatedClip:
    return AnnotatedClip(**{part.name: getattr(clip, part.name) for part in fields(Clip)})


def _load_quality_networks(options: Networks) -> dict[str, Any]:
    """The networks of `measures.measure_quality`, each with the crop of the frame that VBench gives it."""
    paths = {name: getattr(options, name) for name in published.NETWORKS}
    loaded = {name: published.load(name, path) for name, path in paths.items() if path is not None}
    result: dict[str, Any] = {}
    if "subject" in loaded:
        result["subject"] = networks.backbone(loaded["subject"])
        result["image_subject"] = networks.backbone(loaded["subject"], "cropped")
    if "background" in loaded:
        result["background"] = networks.backbone(loaded["background"], "middle")
    if "image_background" in loaded:
        result["image_background"] = networks.backbone(loaded["image_background"], "squeezed")
    if "interpolator" in loaded:
        result["interpolate"] = networks.interpolator(loaded["interpolator"])
    return result
