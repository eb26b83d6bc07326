"""The recipe's `motion`: the options of the stages that find instances, dynamic pixels and scene flow."""

from dataclasses import replace
from functools import cache, partial
from typing import Annotated, Any, ClassVar, Literal

from pydantic import Field

from ...shared.origin import Origin
from ..annotator import Annotate, Annotator, FlowModel
from ..instances import detector as detectors
from ..instances import segmenter
from ..labels import Inputs, Labels
from ..networks.weights import Network, device_of
from ..stage import Stage

EVERY_ON_CPU = 4
"""The default stride of the detector and SAM 2.1 on a CPU, in frames.

Together they take a second a frame on one core.
"""
_TESTS = [
    "in_bounds",
    "cycle",
    "depth_here",
    "depth_there",
    "edge_here",
    "edge_there",
    "moving_there",
    "instance",
    "uncertainty",
    "speed",
    "all",
]
"""The names of the validity tests of scene flow, whose pass rates become scores. `all` is their combination."""


class Motion(Annotator):
    """How object instances, motion masks and scene flow are estimated."""

    kind: Literal["motion"] = "motion"
    long_side_px: Annotated[int, Field(ge=160, le=640)] = 384
    """Motion is detected on frames that are downscaled to at most this many pixels on their long side. Keep it equal
    to `cameras.long_side_px`, so that optical flow is computed only once."""
    still_instance_px: Annotated[float, Field(ge=0)] = 1.5
    """An object counts as static if it moves by fewer than this many pixels in four frames, at the resolution
    `long_side_px`."""
    max_depth_ratio: Annotated[float, Field(gt=1)] = 1.05
    """A pixel gets no scene flow if the depths around it differ by more than this factor, because it then lies on a
    depth edge."""
    max_uncertainty: Annotated[float, Field(gt=0)] = 1.0
    """A pixel gets no scene flow if the flow network's uncertainty (the natural logarithm of its expected error in
    pixels) is above this value."""
    max_speed_ratio: Annotated[float, Field(gt=1)] = 2.0
    """Scene flow is discarded as an outlier where its speed exceeds this multiple of the clip's 99.5th percentile."""

    objects: Literal["none", "sam2"] = "none"
    """How moving objects are segmented. With `sam2`, each object gets a mask and an ID, and is dynamic or static as
    a whole. With `none`, each pixel is classified separately, unless a dataset or ViPE provides object masks."""
    detector: str | None = detectors.DEFAULT
    """Hugging Face ID or folder of the object detector that finds people, animals and vehicles when `objects` is
    `sam2`. With null, objects are found only by their motion, and have no class name."""
    detector_licence: str = "unknown"
    """Licence of the detector's weights, if you use another detector than the default. `curate` can filter clips by
    this licence."""
    variant: segmenter.Variant = "tiny"
    """Size of the SAM 2.1 network. Use `tiny` on a CPU; the larger sizes suit a GPU."""
    every: Annotated[int, Field(ge=1)] | None = None
    """Run the detector and SAM on every n-th frame; optical flow propagates the masks to the frames in between. With
    null, n is 1 on a GPU and 4 on a CPU."""
    accept_licence: ClassVar[bool] = True
    skip_smoke_test: ClassVar[bool] = True

    def networks(self) -> tuple[Network, ...]:
        if self.objects == "none":
            return ()
        if self.detector == detectors.DEFAULT:
            return segmenter.published_weights(self.variant), detectors.default_weights()
        return (segmenter.published_weights(self.variant),)

    def stages(self, key: str) -> tuple[Stage, ...]:
        """Returns the labeling stages for object instances (only with a detector), motion masks and scene flow."""

        def options(*names: str) -> dict[str, Any]:
            return self.model_dump(mode="json", include=set(names))

        load_segment = cache(self._load_segment)  # two stages share one network
        sam_options = ("objects", "variant", "every", "gpus")
        instances = Stage(
            name="instances",
            kind="detector+sam2",
            load=lambda: self._load_instances(load_segment()),
            provides=("instances",),
            requires=("flow",),
            is_fallback=True,
            version=5,
            options=options(*sam_options, "detector", "long_side_px"),
            licence=self.licence if self.detector == detectors.DEFAULT else self.detector_licence,
            gpus=self.gpus,
            is_shareable=True,
            networks=self.networks(),
        )

        has_detector = self.objects == "sam2" and self.detector is not None
        dynamic = Stage(
            name="dynamic",
            kind="motion_unet+sam2" if self.objects == "sam2" else "motion_unet",
            load=lambda: self._load_dynamic(load_segment()),
            load_for_given_instances=partial(self._load_dynamic, None) if self.objects == "sam2" else None,
            provides=("dynamic",),
            offers=("uncertain_sky",),
            requires=("flow", "cameras", "camera_flags", "attached"),
            uses=("instances", "raw_depth", "raw_scene_flow"),
            scores=("motion_mask_stability",),
            is_fallback=True,
            version=23,
            options=options(*sam_options, "long_side_px", "still_instance_px"),
            gpus=self.gpus,
            is_shareable=True,
            networks=() if has_detector else self.networks(),
        )

        scene_flow = Stage(
            name="scene_flow",
            kind="flow",
            load=self._load_scene_flow,
            provides=("scene_flow",),
            requires=("flow", "cameras", "dynamic", "depth"),
            uses=("raw_scene_flow",),
            scores=(
                "motion_dynamic",
                *(f"motion_kept_{key}{test}" for key in ("", "key_") for test in _TESTS),
                *(f"sf_model_{name}" for name in ("error", "bias", "camera", "tested")),
            ),
            is_fallback=True,
            version=8,
            options=options("max_depth_ratio", "max_uncertainty", "max_speed_ratio"),
        )
        return (instances, dynamic, scene_flow) if has_detector else (dynamic, scene_flow)

    @property
    def _every(self) -> int:
        return self.every or (1 if self.gpus else EVERY_ON_CPU)

    def _load_segment(self) -> segmenter.Segment | None:
        if self.objects == "none":
            return None
        return segmenter.CachingSegmenter(segmenter.load(self.variant, device_of(self.gpus)))

    def _load_instances(self, segment: segmenter.Segment | None) -> Annotate:
        """Loads the object detector, and returns the stage that segments and tracks its detections with SAM."""
        from ..instances.detection import DetectInstances

        assert segment is not None
        assert self.detector is not None
        detect = detectors.load(self.detector, device_of(self.gpus))
        source = f"sam2({self.detector})"
        return DetectInstances(
            detect=detect,
            segment=segment,
            every=self._every,
            long_side_px=self.long_side_px,
            source=source,
        )

    def _load_dynamic(self, segment: segmenter.Segment | None) -> Annotate:
        """Loads the motion network, and returns the stage that computes motion masks.

        The stage uses SAM if `segment` is given, except on clips with imported instance masks or ground-truth geometry.
        """
        from . import evidence
        from .dynamic import FindDynamic

        # Without SAM, every second frame gives masks as good. With it, one wrong prompt costs a whole object.
        without_sam = FindDynamic(
            weigh=evidence.load(device_of(self.gpus), every=2),
            segment=None,
            every=self._every,
            long_side_px=self.long_side_px,
            still_px=self.still_instance_px,
        )
        if segment is None:
            return without_sam
        with_sam = replace(without_sam, weigh=evidence.load(device_of(self.gpus), every=1), segment=segment)

        def find_dynamic(clip: Inputs, flow: FlowModel) -> Labels:
            method = without_sam if clip.origins.instances is Origin.IMPORTED else with_sam
            return method(clip, flow)

        return find_dynamic

    def _load_scene_flow(self) -> Annotate:
        from ..flow.workspace import Workspace
        from .scene_flow import find_scene_flow

        return lambda clip, flow: find_scene_flow(clip, self, Workspace.of(clip.rgb, flow).frames.device)
