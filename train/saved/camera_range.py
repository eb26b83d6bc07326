"""Records how far the cameras of a model's training samples moved and turned.

`generate` warns about a camera path that goes farther. Training counts its samples in the run's history, which the
exported model keeps as `training.json`.
"""

from collections.abc import Iterable, Mapping
from itertools import accumulate
from pathlib import Path

from jaxtyping import Float
from pydantic import BaseModel, ValidationError
from torch import Tensor

from ...shared import camera
from ...shared.errors import InputError
from ...shared.geometry import metrics
from .. import bases
from ..bases import snapshot
from ..config import Conditions
from ..config.upgrade import load_model_config
from ..data.sample import Batch
from ..inputs.camera import rays
from ..inputs.camera.condition import Camera
from .integrity import TRAINING

QUANTILE = 0.95
"""The share of the samples that a range covers. Longer paths are too rare to be learned, or have wrong cameras."""


class Extent(BaseModel, frozen=True):
    """The largest translation and rotation of a camera path, relative to its first pose."""

    move: float = 0.0
    """The largest translation, in units of the scene's mean distance from the first camera."""
    turn_deg: float = 0.0
    """The largest rotation."""


class CameraRange(BaseModel):
    """Histograms of how far the cameras of a run's training samples moved and turned.

    They show which camera paths the model has learned to follow. Each maps a rounded value to its number of samples.
    """

    moves: dict[float, int] = {}
    turns_deg: dict[float, int] = {}
    base: Extent | None = None
    """The range of the model that the run started from."""

    def add(self, extents: Iterable[Extent]) -> None:
        """Counts further samples."""
        for extent in extents:
            for counts, value in ((self.moves, round(extent.move, 2)), (self.turns_deg, round(extent.turn_deg))):
                rounded = float(f"{value:.2g}")
                counts[rounded] = counts.get(rounded, 0) + 1

    @property
    def extent(self) -> Extent | None:
        """The camera motion that covers most training samples and the base model's range, or None if it is unknown."""
        if not self.moves:
            return self.base
        run_extent = Extent(move=_find_quantile(self.moves), turn_deg=_find_quantile(self.turns_deg))
        return cover([run_extent, self.base or run_extent])


def cover(extents: list[Extent]) -> Extent:
    """Returns the smallest extent that includes all of these."""
    return Extent(move=max(extent.move for extent in extents), turn_deg=max(extent.turn_deg for extent in extents))


def measure_path(values: Float[Tensor, "T 20"]) -> Extent:
    """Measures how far a camera path moves and turns. `values` is the path as the camera condition packs it."""
    world_from_cam = rays.unpack(values.double())[0]
    first_from_cam = camera.invert(world_from_cam[0]) @ world_from_cam
    move = first_from_cam[:, :3, 3].norm(dim=-1).max()
    return Extent(move=float(move), turn_deg=float(metrics.angle_deg(first_from_cam[:, :3, :3]).max()))


def measure_batch(conditions: Conditions, batch: Batch) -> list[Extent]:
    """Measures how far the camera moves and turns in each sample of a batch that has a usable camera path.

    The result is empty if the model is not conditioned on cameras.
    """
    condition = conditions.active.get("camera")
    if not isinstance(condition, Camera):
        return []

    is_counted = condition.is_available(batch) & (batch.weight > 0)
    paths = condition.from_batch(batch).cpu()[is_counted.cpu()]
    return [measure_path(values) for values in paths if values.isfinite().all()]


def inherit(base: str) -> CameraRange | None:
    """Initializes a run's statistics of how far its training cameras move, from those of the pretrained model `base`.

    `generate` uses them to warn about camera paths beyond the training range. Returns None (range unknown) if `base`
    was trained with camera conditioning, but saved no such statistics.
    """
    if not bases.is_published(base):
        return CameraRange()

    base_extent = read(base)
    if base_extent is None and _has_unrecorded_range(base):
        return None
    return CameraRange(base=base_extent)


def _has_unrecorded_range(model: str) -> bool:
    options_file = snapshot.find_file(model, "model.yaml")
    if options_file is None or snapshot.read_json(model, TRAINING).get("camera_range"):
        return False
    return "camera" in load_model_config(options_file).conditions.active


def read(model: str | Path) -> Extent | None:
    """Reads how far a saved model's training cameras moved and turned, or returns None if it does not record that."""
    try:
        return CameraRange.model_validate(snapshot.read_json(model, TRAINING).get("camera_range") or {}).extent
    except ValidationError:
        raise InputError(f"{model}/{TRAINING}: its entry `camera_range` is damaged. Copy the model again.") from None


def _find_quantile(counts: Mapping[float, int]) -> float:
    values = sorted(counts)
    totals = list(accumulate(counts[value] for value in values))
    return next(value for value, total in zip(values, totals) if total >= QUANTILE * totals[-1])
