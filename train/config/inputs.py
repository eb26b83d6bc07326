"""The options that switch conditions and augmentations on."""

from collections.abc import Callable
from typing import Any, get_args

from pydantic import model_serializer, model_validator

from ...shared.config import Config
from ...shared.errors import InputError
from ...shared.plugins import load_installed, with_installed
from ..inputs.camera.condition import Camera
from ..inputs.condition import Condition
from ..inputs.mirror import Mirror


class _Switches(Config):
    """The base class of the config sections that turn conditioning inputs or data augmentations on and off.

    Each field holds the options of one of them, or None if it is off.
    """

    @property
    def active(self) -> dict[str, Any]:
        """The enabled conditions or augmentations by name. Sorting keeps their order independent of plug-ins."""
        return {name: value for name, value in sorted(self) if value is not None}

    def needed_parts(self) -> frozenset[str]:
        """Names the stored arrays of a clip, such as `depth.z`, that the enabled conditions or augmentations need."""
        return frozenset[str]().union(*(entry.needed_parts() for entry in self.active.values()))

    @model_validator(mode="before")
    @classmethod
    def _check_installed(cls, options: Any) -> Any:
        """Raises InputError if the options name a condition or an augmentation that is not installed."""
        if not isinstance(options, dict):
            return options
        for name in options:
            if name not in cls.model_fields:
                raise InputError(
                    f"`{name}` is not among the installed {cls.__name__.lower()} ({', '.join(cls.model_fields)}). "
                    "Correct the name, or install the plug-in package that provides it"
                )
        return options

    @model_serializer(mode="wrap")
    def _without_unused_plugins(self, serialize: Callable[[Any], dict[str, Any]]) -> dict[str, Any]:
        """Leaves disabled plug-ins out of the saved config, so that a model loads without their packages."""
        plugins = load_installed("conditions") | load_installed("augmentations")
        return {name: value for name, value in serialize(self).items() if value is not None or name not in plugins}


@with_installed("conditions", switched_on=False)
class Conditions(_Switches):
    """Inputs of the transformer in addition to the first frame and the prompt. The paper's model has none."""

    camera: Camera | None = None
    """Train the model to follow a camera path, which `generate --camera` then takes. `{}` switches this on, and null
    off."""


@with_installed("augmentations", switched_on=False)
class Augmentations(_Switches):
    """How clips are changed before they become training samples. The paper names no augmentation."""

    mirror: Mirror | None = None
    """Flip samples horizontally, with their labels and the directions in their captions. `{}` switches this on, and
    null off."""


def registered_conditions() -> dict[str, type[Condition]]:
    """Returns the classes of the built-in conditions and of those from installed plug-ins, by name."""
    return {name: get_args(field.annotation)[0] for name, field in Conditions.model_fields.items()}
