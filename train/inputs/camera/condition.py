"""The options of the camera condition, and what it does in training and in generation.

Its value at a frame is 20 numbers: `world_from_cam` row by row, then the intrinsics as shares of the image's width and
height. Translations are in the unit of a training sample: the mean distance of the scene from the first camera.
"""

from typing import Annotated, Any, ClassVar

import numpy as np
from pydantic import Field

from ....shared.clip import AnnotatedClip
from ..condition import Condition, Maps, Values

MAX_ROUNDING_ERROR = 1e-9
"""A smaller translation counts as zero."""


class Camera(Condition):
    """Gives the transformer the camera path of each sample, so that `generate --camera` can steer the trained model."""

    dropout_with_words: Annotated[float, Field(ge=0, le=1)] = 0.5
    """The fraction of samples that are trained without their camera path if their prompt contains the word "camera". It
    is higher than `dropout`, so that the model also learns to follow prompts such as "the camera pans left"."""

    channels: ClassVar[int] = 15
    labels: ClassVar[tuple[str, ...]] = ("cameras",)
    needs_all_frames: ClassVar[bool] = False
    names_file: ClassVar[bool] = True

    def is_available(self, batch: Any) -> Any:
        """Marks the samples with cameras and, unless the camera stays in place, with depth to scale its path."""
        translation = batch.world_from_cam[..., :3, 3].abs().amax(dim=(1, 2))
        return batch.has_cameras & (batch.has_depth | (translation < MAX_ROUNDING_ERROR))

    @property
    def requirement(self) -> str:
        return "clips whose cameras `curate` has not excluded, and also their depth unless the camera only rotates"

    def dropout_of(self, prompt: str) -> float:
        return self.dropout_with_words if "camera" in prompt.lower() else self.dropout

    def from_batch(self, batch: Any) -> Values:
        from . import rays

        return rays.pack(batch.world_from_cam, batch.intrinsics, *batch.rgb.shape[2:4])

    def read(self, text: str, frames: int, height: int, width: int) -> np.ndarray:
        from . import paths

        return paths.fit(paths.read(text), frames, height, width)

    def maps(self, values: Values, rows: int, columns: int) -> Maps:
        from . import rays

        return rays.channels(values, rows, columns)

    def describe(self, values: np.ndarray, clip: AnnotatedClip) -> str:
        from . import paths

        return "" if clip.cameras is None else paths.describe_distance(values, clip.cameras.world_from_cam)
