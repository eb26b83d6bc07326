"""Decides which value of an option wins: the user's, the output folder's, the base model's, or the default.

A recipe knows which of its options were set explicitly, by `--set`, in a file or in Python: they are its
`model_fields_set`, at every level. So an explicit value wins even if it equals the default. `fill` gives the other
options the values of an existing folder or of a base model.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

from pydantic import ValidationError
from pydantic_core import to_jsonable_python

from ..errors import InputError
from .base import Config, differences, without_secrets
from .refusals import explain
from .yaml_text import to_inline_yaml

MAX_NAMED = 6
"""The most options that `describe_kept` lists in its message."""


def list_explicit_paths(options: Any, prefix: str = "") -> set[str]:
    """Returns the dotted paths of all options and groups that were set explicitly, rather than left at their default.

    In plain dictionaries and lists, every entry counts as set.
    """
    paths = set()
    for name, value in _entries(options):
        if not isinstance(options, Config) or name in options.model_fields_set:
            paths.add(f"{prefix}{name}")
            paths |= list_explicit_paths(value, f"{prefix}{name}.")
    return paths


def with_explicit_paths[R: Config](recipe: R, paths: Collection[str]) -> R:
    """Returns a copy of a recipe in which exactly the options at `paths` count as explicitly set."""
    return _mark_as_set(recipe, paths, "")


def as_defaults[R: Config](recipe: R) -> R:
    """Returns a copy of a recipe in which no option counts as explicitly set. Built-in recipes use this."""
    return with_explicit_paths(recipe, ())


def fill[R: Config](recipe: R, values: Config | Mapping[str, Any]) -> R:
    """Returns a copy of a config in which the options that the user did not set take their value from `values`.

    The filled options still do not count as set. `values` may name only some options of a group. Raises InputError if
    the combined options are invalid.
    """
    tree = to_jsonable_python(_fill_group(recipe, dict(values)))
    try:
        filled = type(recipe).model_validate(tree)
    except ValidationError as error:
        raise InputError(f"recipe: {explain(type(recipe), tree, error)}") from None
    return with_explicit_paths(filled, list_explicit_paths(recipe))


def describe_kept(folder: str, recipe: Config, filled: Config) -> str:
    """Returns a message that tells the user which unset options were inherited from an earlier run in `folder`.

    `recipe` is the config before inheriting, and `filled` the config after. The message is empty if they are equal.
    """
    kept = differences(*(without_secrets(config.model_dump(mode="json")) for config in (recipe, filled)))
    settings = [f"{path}={to_inline_yaml(value)}" for path, (_, value) in kept.items()]
    if not settings:
        return ""
    more = f" and {len(settings) - MAX_NAMED} more" if len(settings) > MAX_NAMED else ""
    return f"{folder} keeps its own value of the options that you do not set: {', '.join(settings[:MAX_NAMED])}{more}"


def _entries(options: Any) -> Iterable[tuple[Any, Any]]:
    """Returns the (name or index, value) pairs of a config, dictionary or sequence. Other values have none."""
    if isinstance(options, Config):
        return options
    if isinstance(options, dict):
        return options.items()
    return enumerate(options) if isinstance(options, list | tuple) else ()


def _mark_as_set(options: Any, paths: Collection[str], prefix: str) -> Any:
    """Copies a nested config so that pydantic reports exactly the options at the dotted `paths` as explicitly set."""
    if type(options) is tuple:
        return tuple(_mark_as_set(entry, paths, f"{prefix}{index}.") for index, entry in enumerate(options))
    if not isinstance(options, Config):
        return options
    copy = options.model_copy(update={name: _mark_as_set(value, paths, f"{prefix}{name}.") for name, value in options})
    copy.model_fields_set.intersection_update(name for name, _ in options if prefix + name in paths)
    return copy


def _fill_group(group: Config, values: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a config group as a dictionary, with `values` in place of the options that the user did not set."""
    filled = dict(group)
    for name in filled.keys() & values.keys():
        if isinstance(filled[name], Config) and isinstance(values[name], dict):
            filled[name] = _fill_group(filled[name], values[name])
        elif name in group.model_fields_set:
            filled[name] = _fill_nested(filled[name], values[name])
        else:
            filled[name] = values[name]
    return filled


def _fill_nested(value: Any, fallback: Any) -> Any:
    """Fills the unset options inside a config group, or a list of groups, with the values from `fallback`.

    Any other value, and a group whose type differs from that of `fallback`, is returned unchanged.
    """
    if isinstance(value, Config) and type(value) is type(fallback):
        return _fill_group(value, dict(fallback))
    if isinstance(value, tuple) and isinstance(fallback, tuple):
        entries = list(value)
        for index, (entry, counterpart) in enumerate(zip(value, fallback)):
            if list(_kinds(entry)) == list(_kinds(counterpart)):  # phases of different kinds share no options
                entries[index] = _fill_nested(entry, counterpart)
        return entries
    return value


def _kinds(entry: Any) -> Iterator[str]:
    """Yields the `kind` option, which selects a method, of each direct subgroup of a config."""
    return (value.kind for _, value in _entries(entry) if hasattr(value, "kind"))
