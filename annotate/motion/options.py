"""The recipe's `motion`: the options of the stages that find instances, dynamic pixels and scene flow."""

from functools import cache
from typing import Annotated, Any, ClassVar, Literal

from pydantic import Field

from ..annotator import Annotate, Annotator
from ..instances import detector as detectors
from ..instances import segmenter
from ..networks.weights import Network, device_of
from ..stage import Stage

EVERY_ON_CPU = 4
"""The default stride of the detector and SAM 2.1 on a CPU, in frames. Together they take a second a frame on one core."""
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
"""The names of the tests that a dynamic pixel must pass to get scene flow."""


class Motion(Annotator):
    """Instances, which pixels are dynamic, and their scene flow."""

    kind: Literal["motion"] = "motion"
    long_side_px: Annotated[int, Field(ge=160, le=640)] = 384
    """The long side at which flow is compared with a static scene. With the value of `cameras`, both share the same flow."""
    still_instance_px: Annotated[float, Field(ge=0)] = 1.5
    """An instance is at rest if it moves by fewer pixels than this in four frames, measured at `long_side_px`."""
    max_depth_ratio: Annotated[float, Field(gt=1)] = 1.05
    """The ratio of the depths around a point, at either end of its flow, above which it lies on a depth edge."""
    max_uncertainty: Annotated[float, Field(gt=0)] = 1.0
    """The highest uncertainty of flow that gives scene flow, if the flow network estimates one."""
    max_speed_ratio: Annotated[float, Field(gt=1)] = 2.0
    """Scene flow that is faster than this many times the clip's 99.5th percentile is an outlier."""

    objects: Literal["none", "sam2"] = "none"
    """`sam2`: objects get a mask and one instance ID through the clip, and move or rest as a whole. `none`: each pixel is judged
    by itself, unless a dataset or ViPE gives instances.
    """
    detector: str | None = detectors.DEFAULT
    """With `sam2`: a detection model of transformers, by hub id or folder, that finds people, animals and vehicles before the
    cameras are solved. None: only motion finds instances, and they have no class.
    """
    detector_licence: str = "unknown"
    """The licence of a detector other than the default, by which `curate` decides."""
    variant: segmenter.Variant = "tiny"
    """The size of the SAM 2.1 network: tiny for a CPU, the others for a GPU."""
    every: Annotated[int, Field(ge=1)] | None = None
    """The detector and SAM see every n-th frame, and flow carries masks to those between. None: all on a GPU, every fourth on a
    CPU. The recipe `open` sets 4.
    """
    accept_licence: ClassVar[bool] = True
    skip_smoke_test: ClassVar[bool] = True

    def networks(self) -> tuple[Network, ...]:
        if self.objects == "none":
            return ()
        if self.detector == detectors.DEFAULT:
            return segmenter.weights_of(self.variant), detectors.default_weights()
        return (segmenter.weights_of(self.variant),)

    def stages(self, key: str) -> tuple[Stage, ...]:
        def options(*names: str) -> dict[str, Any]:
            return self.model_dump(mode="json", include=set(names))

        load_segment = cache(self._load_segment)  # two stages share one network
        of_sam = ("objects", "variant", "every", "gpus")
        instances = Stage(
            name="instances",
            kind="detector+sam2",
            load=lambda: self._load_instances(load_segment()),
            provides=("instances",),
            requires=("flow",),
            is_fallback=True,
            version=4,
            options=options(*of_sam, "detector", "long_side_px"),
            licence=self.licence if self.detector == detectors.DEFAULT else self.detector_licence,
            gpus=self.gpus,
            is_shareable=True,
            networks=self.networks(),
        )
        detects = self.objects == "sam2" and self.detector is not None
        dynamic = Stage(
            name="dynamic",
            kind="motion_unet+sam2" if self.objects == "sam2" else "motion_unet",
            load=lambda: self._load_dynamic(load_segment()),
            provides=("dynamic",),
            requires=("flow", "cameras", "camera_flags", "attached"),
            uses=("instances", "raw_depth"),
            scores=("motion_mask_stability",),
            is_fallback=True,
            version=15,
            options=options(*of_sam, "long_side_px", "still_instance_px"),
            gpus=self.gpus,
            is_shareable=True,
            networks=() if detects else self.networks(),
        )
        scene_flow = Stage(
            name="scene_flow",
            kind="flow",
            load=self._load_scene_flow,
            provides=("scene_flow",),
            requires=("flow", "cameras", "dynamic", "depth"),
            uses=("raw_scene_flow",),
            scores=("motion_dynamic", *(f"motion_kept_{key}{test}" for key in ("", "key_") for test in _TESTS)),
            is_fallback=True,
            version=4,
            options=options("max_depth_ratio", "max_uncertainty", "max_speed_ratio"),
        )
        return (instances, dynamic, scene_flow) if detects else (dynamic, scene_flow)

    @property
    def _every(self) -> int:
        return self.every or (1 if self.gpus else EVERY_ON_CPU)

    def _load_segment(self) -> segmenter.Segment | None:
        if self.objects == "none":
            return None
        return segmenter.KeepingLast(segmenter.load(self.variant, device_of(self.gpus)))

    def _load_instances(self, segment: segmenter.Segment | None) -> Annotate:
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
            on_cpu=not self.gpus,
        )

    def _load_dynamic(self, segment: segmenter.Segment | None) -> Annotate:
        from . import evidence
        from .dynamic import FindDynamic

        # Without SAM, every second frame gives masks as good. With it, one wrong prompt costs a whole object.
        return FindDynamic(
            weigh=evidence.load(device_of(self.gpus), 2 if segment is None else 1),
            segment=segment,
            every=self._every,
            long_side_px=self.long_side_px,
            still_px=self.still_instance_px,
        )

    def _load_scene_flow(self) -> Annotate:
        from .scene_flow import find_scene_flow

        return lambda clip, flow: find_scene_flow(clip, self)
