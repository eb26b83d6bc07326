"""Finds the classes that other installed packages add to worldreel.

A package registers a class under the group `worldreel.depth`, `.flow`, `.cameras`, `.stages`, `.datasets`, `.checks`,
`.losses`, `.conditions` or `.augmentations`; see `docs/extend.md`. If a plug-in has the name of a built-in class, the
name means the plug-in, because it may be older than our class.
"""

from collections.abc import Callable, Mapping
from functools import cache, partial
from importlib.metadata import entry_points
from types import MappingProxyType
from typing import Annotated, Any, Literal, Union, get_args

from pydantic import BeforeValidator, Field, GetCoreSchemaHandler, create_model
from pydantic_core import CoreSchema

from .config import Config
from .errors import InputError

_entry_points = cache(entry_points)
"""Returns the installed entry points. They are cached, because reading them opens a file of every package."""


@cache
def load_installed(group: str) -> dict[str, type[Config]]:
    """Imports the plug-in classes of the entry point group `worldreel.GROUP`, and returns them by name."""
    classes = {}
    for entry in _entry_points().select(group=f"worldreel.{group}"):
        package = entry.dist.name if entry.dist else entry.value
        try:
            classes[entry.name] = entry.load()
        except Exception as error:
            raise InputError(
                f"The plug-in {entry.value} of the package {package} cannot be loaded ({error}). "
                "Fix or uninstall that package."
            ) from error
        if not isinstance(classes[entry.name], type) or not issubclass(classes[entry.name], Config):
            raise InputError(
                f"The package {package} registers {entry.value} under worldreel.{group}, but that is not a plug-in "
                "class. Derive it from one of the base classes in docs/extend.md."
            )
    return classes


class Kinds:
    """A pydantic annotation that lets a config field choose a built-in class or a plug-in by its `kind`.

    `Annotated[A | B, Kinds("depth")]` is a discriminated union of A, B and all installed depth plug-ins.
    `Annotated[Base, Kinds("depth", A, B)]` is the same union, for classes that the type checker does not know.
    """

    def __init__(self, group: str, *ours: type[Config]) -> None:
        self.group = group
        self.ours = ours

    def members(self, source: Any) -> tuple[Any, ...]:
        """Returns the classes of the union: the built-in ones, followed by the plug-ins."""
        declared = self.ours or get_args(source)
        built_in = (_derive_with_builtin_prefix(model) if self._is_shadowed(model) else model for model in declared)
        return (*built_in, *load_installed(self.group).values())

    def __get_pydantic_core_schema__(self, source: Any, handler: GetCoreSchemaHandler) -> CoreSchema:
        union = Annotated[Union[(*self.members(source),)], Field(discriminator="kind")]
        return handler.generate_schema(Annotated[union, BeforeValidator(self._rename_if_shadowed)])

    def _is_shadowed(self, model: type[Config]) -> bool:
        """Whether this is a built-in class whose `kind` a plug-in also has."""
        plugins = load_installed(self.group).values()
        return model not in plugins and is_built_in(model) and _kind_of(model) in map(_kind_of, plugins)

    def _rename_if_shadowed(self, value: Any) -> Any:
        """Keeps an instance of a built-in class valid when a plug-in has taken its `kind`."""
        if isinstance(value, Config) and self._is_shadowed(type(value)):
            return _make_renamed(type(value), dict(value))
        return value


def is_built_in(model: type) -> bool:
    """Tells a class of worldreel from that of a plug-in."""
    return model.__module__.startswith("worldreel.")


def _kind_of(model: type[Config]) -> str | None:
    return getattr(model.model_fields.get("kind"), "default", None)


@cache
def _derive_with_builtin_prefix(model: type[Config]) -> type[Config]:
    """Subclasses a built-in config class under the kind `builtin_KIND`, because a plug-in has taken its own `kind`."""
    kind = f"builtin_{_kind_of(model)}"
    renamed: Any = _derive(model, {"kind": (Literal[kind], kind)})
    renamed.__reduce__ = lambda self: (_make_renamed, (model, dict(self)))  # workers cannot import the subclass
    return renamed


def _make_renamed(model: type[Config], options: Mapping[str, Any]) -> Config:
    return _derive_with_builtin_prefix(model)(**{name: value for name, value in options.items() if name != "kind"})


def _derive[M: type[Config]](model: M, fields: dict[str, Any]) -> M:
    return create_model(model.__name__, __base__=model, __module__=model.__module__, __doc__=model.__doc__, **fields)


def kinds(choice: Any) -> tuple[Any, ...]:
    """Returns all classes that an `Annotated[A | B, Kinds(...)]` accepts, including plug-ins."""
    union, group = get_args(choice)
    return group.members(union)


def with_installed[M: type[Config]](
    group: str, switched_on: bool, ours: Mapping[str, type[Config]] = MappingProxyType({})
) -> Callable[[M], M]:
    """Returns a class decorator that gives a config class one optional field for each installed plug-in.

    Args:
        group: The entry point group of the plug-ins, such as `checks` or `losses`.
        switched_on: Whether the new fields default to an instance of their class instead of None.
        ours: Built-in classes that get a field too, by field name.
    """

    def extend(model: M) -> M:
        fields: dict[str, Any] = {}
        for name, field_class in {**ours, **load_installed(group)}.items():
            default = field_class() if switched_on else None
            annotation = field_class | None
            if name in model.model_fields:
                annotation = Annotated[annotation, BeforeValidator(partial(_drop_replaced, field_class))]
            fields[name] = annotation, default
        return _derive(model, fields)

    return extend


def _drop_replaced(plugin: type[Config], value: Any) -> Any:
    """Replaces the options of a built-in class by None if a plug-in has taken over its field in the config.

    Thus a recipe that enables the built-in class does not switch on the plug-in of the same name.
    """
    return None if is_built_in(type(value)) and not isinstance(value, plugin) else value
