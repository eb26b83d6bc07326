"""Replaces the options of earlier releases in a recipe file. Each kind of recipe has its own table of them."""

import logging
from collections.abc import Iterator, Mapping
from typing import Any

import yaml

log = logging.getLogger(__name__)

OldOptions = Mapping[str, str]
"""Maps each deprecated option to its replacement.

A replacement is another path, assignments such as `path=value path=value`, or "" if the option has no effect any more.
A key `path=value` matches only that value. In keys and replacements, `*` stands for every index of a list.
"""


def nest_old_options(group: str, old_options: OldOptions) -> OldOptions:
    """Prefixes the paths of deprecated options and their replacements, for a recipe that nests them in `group`."""
    return {f"{group}.{old}": " ".join(f"{group}.{part}" for part in new.split()) for old, new in old_options.items()}


def replace_old(recipe: dict[str, Any], old_options: OldOptions) -> str:
    """Replaces the deprecated options of a recipe with their current equivalents, in place.

    Returns a message that tells the user what to write instead, or "" if the recipe has no deprecated option.
    """
    renamed = []
    without_effect = []
    for old, new in old_options.items():
        path, _, required_value = old.partition("=")
        for group, indexes in list(_find_groups(recipe, path.split(".")[:-1])):
            name = path.rpartition(".")[2]
            if name not in group or (required_value and group[name] != yaml.safe_load(required_value)):
                continue

            old_value = group.pop(name)
            for assignment in new.split():
                new_path, equals, text = assignment.partition("=")
                _set_option(recipe, _fill_wildcards(new_path, indexes), yaml.safe_load(text) if equals else old_value)
            if new:
                renamed.append(f"{_fill_wildcards(old, indexes)} is now {_fill_wildcards(new, indexes)}")
            else:
                without_effect.append(_fill_wildcards(old, indexes))

    unused = [f"without effect since: {', '.join(without_effect)}"] if without_effect else []
    return "; ".join([*renamed, *unused])


def warn_of_old_options(name: str, advice: str) -> None:
    """Tells the user what to write in the recipe file `name`. `advice` is the result of `replace_old`."""
    log.warning("%s: this recipe has options of an earlier release: %s", name, advice)


def _find_groups(
    node: Any, path: list[str], indexes: tuple[str, ...] = ()
) -> Iterator[tuple[dict[str, Any], tuple[str, ...]]]:
    """Finds the dictionaries at a path in a nested config. A `*` in the path matches every entry of a list.

    Yields each dictionary together with the list indexes that the wildcards matched.
    """
    if not path:
        if isinstance(node, dict):
            yield node, indexes
    elif path[0] == "*":
        if isinstance(node, list):
            for index, entry in enumerate(node):
                yield from _find_groups(entry, path[1:], (*indexes, str(index)))
    elif isinstance(node, dict):
        yield from _find_groups(node.get(path[0]), path[1:], indexes)


def _fill_wildcards(path: str, indexes: tuple[str, ...]) -> str:
    for index in indexes:
        path = path.replace("*", index, 1)
    return path


def _set_option(recipe: dict[str, Any], path: str, value: Any) -> None:
    *parents, name = path.split(".")
    node: Any = recipe
    for parent in parents:
        node = node[int(parent)] if isinstance(node, list) else node.setdefault(parent, {})
    node[name] = value
