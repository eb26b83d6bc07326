"""The options that switch conditions and augmentations on."""

from collections.abc import Callable
from typing import Any, get_args

from pydantic import model_serializer

from ...shared.config import Config
from ...shared.plugins import load_installed, with_installed
from ..inputs.camera.condition import Camera
from ..inputs.condition import Condition
from ..inputs.mirror import Mirror


class _Switches(Config):
    @property
    def active(self) -> dict[str, Any]:
        """Those that are switched on, sorted by name, so that their order does not depend on what else is installed."""
        return {name: value for name, value in sorted(self) if value is not None}

    @model_serializer(mode="wrap")
    def _without_unused_plugins(self, serialize: Callable[[Any], dict[str, Any]]) -> dict[str, Any]:
        """A model must load without the packages that it does not use."""
        plugins = load_installed("conditions") | load_installed("augmentations")
        return {name: value for name, value in serialize(self).items() if value is not None or name not in plugins}


@with_installed("conditions", switched_on=False)
class Conditions(_Switches):
    """What the transformer is shown beside the first frame and the prompt. The paper has no such condition."""

    camera: Camera | None = None

    @property
    def parts(self) -> frozenset[str]:
        """The parts of a clip that the conditions need."""
        return frozenset[str]().union(*(condition.parts for condition in self.active.values()))


@with_installed("augmentations", switched_on=False)
class Augmentations(_Switches):
    """How clips are changed before they become training samples. The paper names no augmentation."""

    mirror: Mirror | None = None


def registered_conditions() -> dict[str, type[Condition]]:
    """Our conditions and those of installed packages, by name."""
    return {name: get_args(field.annotation)[0] for name, field in Conditions.model_fields.items()}
