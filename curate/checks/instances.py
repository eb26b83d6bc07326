"""Measures the number and size of moving objects, so that users can filter out crowds or close-ups."""

from typing import TYPE_CHECKING, ClassVar

from ...shared.labels.instances import dynamic_areas
from ..check import Check, Thresholds

if TYPE_CHECKING:
    from ..label_grid import View


class Instances(Check):
    """Lets you filter clips by the number and size of their moving objects. Clips without instance masks always
    pass."""

    complaint: ClassVar[str] = "the number or size of the dynamic objects is beyond a threshold"
    content: ClassVar = {
        "num_dynamic_instances": ("too few objects move", "too many objects move"),
        "largest_dynamic_share": ("the dynamic objects are too small", "a dynamic object is too large"),
    }
    num_dynamic_instances: Thresholds | None = None
    """The number of objects that move at some time during the clip."""
    largest_dynamic_share: Thresholds | None = None
    """The largest fraction of any frame that a single moving object covers."""

    @staticmethod
    def measure(view: "View") -> dict[str, float]:
        """Counts the moving objects, and measures the largest fraction of a frame that one of them covers."""
        if view.clip.motion is None or view.clip.motion.instances is None:
            return {}
        areas = dynamic_areas(view.clip)
        _, height, width = view.clip.shape
        largest = max((int(area.max()) for area in areas.values()), default=0)
        return {"num_dynamic_instances": float(len(areas)), "largest_dynamic_share": largest / (height * width)}
