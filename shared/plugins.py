"""Finds the classes that other installed packages add to worldreel.

A package registers a class under the group `worldreel.depth`, `.flow`, `.cameras`, `.stages`, `.datasets`, `.checks`,
`.losses`, `.conditions` or `.augmentations`; see `docs/extend.md`.
"""

from collections.abc import Callable, Mapping
from functools import cache
from importlib import import_module
from importlib.metadata import entry_points
from pathlib import Path
from types import MappingProxyType
from typing import Annotated, Any, TypeVar, Union, get_args

from pydantic import Field, GetCoreSchemaHandler, create_model
from pydantic_core import CoreSchema

from .config import Config
from .errors import InputError

M = TypeVar("M", bound=type[Config])


_entry_points = cache(entry_points)
"""The entry points of a group. They are cached, because reading them opens a file of every installed package."""


@cache
def load_installed(group: str) -> dict[str, type[Config]]:
    """The classes that installed packages register under `worldreel.GROUP`, by name."""
    classes = {}
    for entry in _entry_points().select(group=f"worldreel.{group}"):
        package = entry.dist.name if entry.dist else entry.value
        try:
            classes[entry.name] = entry.load()
        except Exception as error:
            raise InputError(
                f"package {package}: {entry.value} cannot be loaded ({error}); fix or uninstall it"
            ) from error
        if not isinstance(classes[entry.name], type) or not issubclass(classes[entry.name], Config):
            raise InputError(
                f"package {package}: {entry.value} is not a class derived from worldreel.shared.config.Config"
            )
    return classes


class Kinds:
    """`Annotated[A | B, Kinds("depth")]` is a union of A, B and the installed classes of the group, discriminated by `kind`.

    `Annotated[Base, Kinds("depth", A, B)]` is the same union, for classes that are not known to the type checker.
    """

    def __init__(self, group: str, *ours: type[Config]) -> None:
        self.group = group
        self.ours = ours

    def members(self, source: Any) -> tuple[Any, ...]:
        return (*(self.ours or get_args(source)), *load_installed(self.group).values())

    def __get_pydantic_core_schema__(self, source: Any, handler: GetCoreSchemaHandler) -> CoreSchema:
        members = Union[(*self.members(source),)]
        return handler.generate_schema(Annotated[members, Field(discriminator="kind")])


def kinds(choice: Any) -> tuple[Any, ...]:
    """All classes of an `Annotated[A | B, Kinds(...)]`."""
    union, group = get_args(choice)
    return group.members(union)


def defined_in(package: str, base: type[Config]) -> list[type[Config]]:
    """The classes in the files of a package that derive directly from `base`.

    Files that do not name it as a base are not imported: many load torch, which takes seconds.
    """
    classes = []
    for path in sorted(Path(import_module(package).__path__[0]).glob("*.py")):
        if f"({base.__name__}):" in path.read_text(encoding="utf-8"):
            module = import_module(f"{package}.{path.stem}")
            own = (value for value in vars(module).values() if getattr(value, "__module__", "") == module.__name__)
            classes += [value for value in own if isinstance(value, type) and base in value.__bases__]
    return classes


def with_installed(
    group: str, switched_on: bool, ours: Mapping[str, type[Config]] = MappingProxyType({})
) -> Callable[[M], M]:
    """A class decorator that adds an optional field for each class in `ours` and each installed class of the group.

    With `switched_on`, the fields default to an instance instead of None.
    """

    def extend(model: M) -> M:
        fields: dict[str, Any] = {
            name: (added | None, added() if switched_on else None)
            for name, added in {**ours, **load_installed(group)}.items()
        }
        return create_model(
            model.__name__, __base__=model, __module__=model.__module__, __doc__=model.__doc__, **fields
        )

    return extend
