"""The order that decides every option: what the user set, then what the folder began with, then the base's value, then the default.

A recipe knows which of its options were set, by `--set`, in a file or in Python: they are its `model_fields_set`, at every level.
So a value holds even if it equals the default. `fill` gives the other options the values of a folder or of a base.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

from pydantic import ValidationError
from pydantic_core import to_jsonable_python

from ..errors import InputError
from .base import Config, R, differences, without_secrets
from .refusals import explain
from .yaml_text import to_inline_yaml

MAX_NAMED = 6


def chosen(options: Any, prefix: str = "") -> set[str]:
    """The paths of all options and groups that were set in a recipe, or that plain mappings and lists name."""
    paths = set()
    for name, value in _entries(options):
        if not isinstance(options, Config) or name in options.model_fields_set:
            paths.add(f"{prefix}{name}")
            paths |= chosen(value, f"{prefix}{name}.")
    return paths


def with_chosen(recipe: R, paths: Collection[str]) -> R:
    """An equal recipe in which exactly the options with these paths count as set."""
    return _mark(recipe, paths, "")


def as_defaults(recipe: R) -> R:
    """An equal recipe in which no option counts as set, as befits a built-in one."""
    return with_chosen(recipe, ())


def fill(recipe: R, values: Config | Mapping[str, Any]) -> R:
    """The recipe with these values for the options that were not set. They still do not count as set.

    A mapping may name some options of a group only. Raises InputError if the values contradict those that were set.
    """
    tree = to_jsonable_python(_fill_group(recipe, dict(values)))
    try:
        filled = type(recipe).model_validate(tree)
    except ValidationError as error:
        raise InputError(f"recipe: {explain(type(recipe), tree, error)}") from None
    return with_chosen(filled, chosen(recipe))


def describe_kept(folder: str, recipe: Config, filled: Config) -> str:
    """A sentence that names the options which `fill` took from a folder; empty if they changed nothing."""
    kept = differences(*(without_secrets(each.model_dump(mode="json")) for each in (recipe, filled)))
    settings = [f"{path}={to_inline_yaml(value)}" for path, (_, value) in kept.items()]
    if not settings:
        return ""
    more = f" and {len(settings) - MAX_NAMED} more" if len(settings) > MAX_NAMED else ""
    return f"{folder} keeps its own value of the options that you do not set: {', '.join(settings[:MAX_NAMED])}{more}"


def _entries(options: Any) -> Iterable[tuple[Any, Any]]:
    if isinstance(options, Config):
        return options
    if isinstance(options, dict):
        return options.items()
    return enumerate(options) if isinstance(options, list | tuple) else ()


def _mark(options: Any, paths: Collection[str], prefix: str) -> Any:
    if type(options) is tuple:
        return tuple(_mark(entry, paths, f"{prefix}{index}.") for index, entry in enumerate(options))
    if not isinstance(options, Config):
        return options
    copy = options.model_copy(update={name: _mark(value, paths, f"{prefix}{name}.") for name, value in options})
    copy.model_fields_set.intersection_update(name for name, _ in options if prefix + name in paths)
    return copy


def _fill_group(group: Config, values: Mapping[str, Any]) -> dict[str, Any]:
    filled = dict(group)
    for name in filled.keys() & values.keys():
        if isinstance(filled[name], Config) and isinstance(values[name], dict):
            filled[name] = _fill_group(filled[name], values[name])
        elif name in group.model_fields_set:
            filled[name] = _fill_below(filled[name], values[name])
        else:
            filled[name] = values[name]
    return filled


def _fill_below(value: Any, other: Any) -> Any:
    """A value that was set. If it is a group or a list of groups, options within it may not be."""
    if isinstance(value, Config) and type(value) is type(other):
        return _fill_group(value, dict(other))
    if isinstance(value, tuple) and isinstance(other, tuple):
        entries = list(value)
        for index, (entry, counterpart) in enumerate(zip(value, other)):
            if list(_kinds(entry)) == list(_kinds(counterpart)):  # a phase takes nothing from that of another stage
                entries[index] = _fill_below(entry, counterpart)
        return entries
    return value


def _kinds(entry: Any) -> Iterator[str]:
    return (value.kind for _, value in _entries(entry) if hasattr(value, "kind"))
