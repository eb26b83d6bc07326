"""The recipe's `motion`: the options of the stages that find instances, dynamic pixels and scene flow."""

from functools import partial
from typing import Annotated, ClassVar, Literal

from pydantic import Field

from annotate.annotator import Annotate, Annotator
from annotate.instances import outlines
from annotate.stage import Stage
from annotate.weights import Network, device_of

EVERY_ON_CPU = 8
"""SAM 2.1 takes a core a second or two a frame."""


class Motion(Annotator):
    """Finds the pixels that a rigid world does not explain, joins them with instances if there are any, and adds scene flow."""

    kind: Literal["motion"] = "motion"
    long_side_px: Annotated[int, Field(ge=160, le=640)] = 384
    """Long side at which the rigid world is tested. With the value of `cameras`, both share the same flow."""
    still_instance_px: Annotated[float, Field(ge=0)] = 1.5
    """A movable instance stands still if its median rigid residual is below this, or below 5 % of its flow."""
    max_depth_ratio: Annotated[float, Field(gt=1)] = 1.05
    """Ratio of the depths around a point, at both ends of its flow, above which there is an edge."""
    max_uncertainty: Annotated[float, Field(gt=0)] = 1.0
    """Highest uncertainty of the flow, if the network gives one."""
    max_speed_ratio: Annotated[float, Field(gt=1)] = 2.0
    """Scene flow faster than this many times the clip's 99.5th percentile of speed is an error."""

    objects: Literal["none", "sam2"] = "none"
    """`sam2`: things that move get outlines and one number through the clip. `none`: what moves is decided pixel by pixel.
    Instances that a data set gives are used instead.
    """
    variant: outlines.Variant = "tiny"
    """Size of the SAM 2.1 network: tiny for a CPU, the others for a GPU."""
    every: Annotated[int, Field(ge=1)] | None = None
    """SAM sees every n-th frame, and flow carries outlines to those between. None: all on a GPU, every eighth on a CPU."""
    accept_licence: ClassVar[bool] = True
    sure: ClassVar[bool] = True

    def networks(self) -> tuple[Network, ...]:
        """None without objects."""
        return (outlines.weights_of(self.variant),) if self.objects == "sam2" else ()

    def stages(self, key: str) -> tuple[Stage, ...]:
        options = self.model_dump(mode="json")
        of_scene_flow = {name: options.pop(name) for name in ("max_depth_ratio", "max_uncertainty", "max_speed_ratio")}
        dynamic = Stage(
            name="dynamic",
            kind="sam2" if self.objects == "sam2" else "pixels",
            load=self._load_dynamic,
            provides=("dynamic",),
            requires=("flow", "cameras"),
            uses=("instances", "raw_depth"),
            is_fallback=True,
            options=options,
            gpus=self.gpus,
            networks=self.networks(),
        )
        scene_flow = Stage(
            name="scene_flow",
            kind="rigid" if self.objects == "sam2" else "flow",
            load=self._load_scene_flow,
            provides=("scene_flow",),
            requires=("flow", "cameras", "dynamic", "depth"),
            is_fallback=True,
            options=of_scene_flow,
        )
        return dynamic, scene_flow

    def _load_dynamic(self) -> Annotate:
        """Raises ValueError if the weights cannot be had."""
        from annotate.motion import dynamic, evidence, things

        finder = None
        if self.objects == "sam2":
            device, every = device_of(self.gpus), self.every or (1 if self.gpus else EVERY_ON_CPU)
            finder = things.Finder(draw=outlines.load(self.variant, device), weigh=evidence.load(device), every=every)
        return partial(dynamic.decide, long_side_px=self.long_side_px, still_px=self.still_instance_px, finder=finder)

    def _load_scene_flow(self) -> Annotate:
        from annotate.motion.scene_flow import fill_scene_flow

        return lambda clip, flow: fill_scene_flow(clip, self, flow.source)
