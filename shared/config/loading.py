"""Makes a validated recipe from a file, a mapping or a model, and from the overrides of `--set`."""

import logging
from collections.abc import Iterator, Sequence
from contextlib import suppress
from copy import deepcopy
from os import PathLike
from typing import Any

from pydantic import ValidationError

from ..errors import InputError
from ..old_names import replace_old
from . import precedence, yaml_text
from .base import Config, R, differences
from .refusals import explain
from .yaml_text import parse_yaml

log = logging.getLogger(__name__)


def load(
    model: type[R], base: R | PathLike[str] | dict[str, Any], overrides: Sequence[str] = (), *, advise: bool = False
) -> R:
    """Loads a config, applies command-line overrides to it, and validates the result.

    Options of earlier releases are replaced by the current ones. The result remembers which options were set
    explicitly; see `precedence`.

    Args:
        model: The config class.
        base: An instance of that class, the path of a YAML file, or a dictionary.
        overrides: Assignments such as `phases.1.steps=500`. A number in the path is a list index, and the index
            after the last appends an entry. Changing a `kind` resets its group to the new kind's defaults.
        advise: Whether to log what to write instead of the options of earlier releases.

    Raises:
        InputError: If an option is invalid. The message names it, its value, and what was expected.
    """
    name, text, tree = _read_tree(base)
    set_paths = precedence.list_explicit_paths(base if isinstance(base, Config) else tree)

    # Options that an override implies come first, so that explicit overrides win.
    if overrides:
        with suppress(ValidationError):  # an override may add what is missing
            before = _validate(model, name, tree, set_paths, advise)
            tree = before.model_dump(mode="json")  # so that `depth.window=8` finds the default kind of `depth`
            for override in overrides:
                for implied in _find_implied_overrides(before, override):
                    _apply_override(tree, implied)

    for number, override in enumerate(overrides):
        _apply_override(tree, override)
        path, value = _parse_override(override)
        set_paths = _with_path_set(set_paths, path, value)

        # A new `kind` has cleared its group, so repeat the earlier overrides of that group.
        if path.endswith(".kind"):
            for earlier in overrides[:number]:
                if earlier.startswith(path.removesuffix("kind")) and not earlier.startswith(path):
                    _apply_override(tree, earlier)

    try:
        return precedence.with_explicit_paths(_validate(model, name, tree, set_paths, advise), set_paths)
    except ValidationError as error:
        hint = next(filter(None, map(yaml_text.describe_odd_space, (text, *overrides))), "")
        raise InputError(f"{name}: {explain(model, tree, error)}{hint}") from None


def _validate(model: type[R], name: str, tree: dict[str, Any], set_paths: set[str], advise: bool) -> R:
    """Validates a dictionary of options. If that fails, it upgrades deprecated options and tries again.

    An upgrade changes `tree` in place, and adds the new names to `set_paths`, the paths of the explicitly set options.
    """
    try:
        return model.model_validate(tree)
    except ValidationError:
        original_tree = deepcopy(tree)
        advice = replace_old(tree, model.old_options)
        if not advice:
            raise

    for path, (_, value) in differences(original_tree, tree).items():
        set_paths.update(_with_path_set(set(), path, value))
    if advise:
        log.warning("%s: this recipe has options of an earlier release: %s", name, advice)
    return model.model_validate(tree)


def _with_path_set(set_paths: set[str], path: str, value: Any) -> set[str]:
    """Returns the paths of all explicitly set options after the assignment `path=value`."""
    parts = path.split(".")
    ancestors = {".".join(parts[:end]) for end in range(1, len(parts) + 1)}
    unaffected = {other for other in set_paths if not other.startswith(f"{path}.")}
    return unaffected | ancestors | precedence.list_explicit_paths(value, f"{path}.")


def _find_implied_overrides(recipe: Config, override: str) -> Iterator[str]:
    """Yields `path=value` overrides for the config options that must change along with one that the user overrides.

    For example, raising a score's `flag_above` threshold can also raise its `exclude_above`. Config classes
    declare such dependencies in `implied_by`.
    """
    path, value = _parse_override(override)
    parts = path.split(".")
    group: Any = recipe
    for depth, name in enumerate(parts):
        if not isinstance(group, Config):
            return
        for option, implied in group.implied_by(".".join(parts[depth:]), value).items():
            yield f"{'.'.join([*parts[:depth], option])}={yaml_text.to_inline_yaml(implied)}"
        group = dict(group).get(name)


def _read_tree(base: Config | PathLike[str] | dict[str, Any]) -> tuple[str, str, dict[str, Any]]:
    """Converts a config object, a dictionary or a YAML file to nested dictionaries and lists.

    Returns a name for error messages, the text of the file ("" if there is none), and the nested options.
    """
    if isinstance(base, Config):
        return "recipe", "", base.model_dump(mode="json")
    if isinstance(base, dict):
        return "recipe", "", yaml_text.copy(base)

    text = yaml_text.read_text(str(base))
    tree = parse_yaml(text, str(base))
    if not isinstance(tree, dict):
        hint = yaml_text.describe_odd_space(text)
        raise InputError(f"{base}: holds {type(tree).__name__}, expected a mapping of options{hint}")
    return str(base), text, tree


def _parse_override(override: str) -> tuple[str, Any]:
    path, equals, text = override.partition("=")
    if not equals or not path:
        raise InputError(f"--set {override}: expected path.to.option=value")
    return path, parse_yaml(text, f"--set {override[:100]}")


def _apply_override(tree: dict[str, Any], override: str) -> None:
    """Applies one `path.to.option=value` override to nested options in place, and creates missing groups.

    Changing a group's `kind` removes its other options. The index after the end of a list appends an entry.
    """
    path, value = _parse_override(override)
    *parents, last = path.split(".")
    node: dict[str, Any] | list[Any] = tree
    for depth, name in enumerate(parents, 1):
        key = _parse_key(node, name, override)
        child = node.setdefault(key, None) if isinstance(node, dict) else node[key]
        if child is None:
            child = node[key] = {}
        if not isinstance(child, dict | list):
            raise InputError(f"--set {override}: {'.'.join(parents[:depth])} is a value, not a group of options")
        node = child

    # Another `kind` selects another method, to which the old options do not apply.
    if last == "kind" and isinstance(node, dict) and node.get("kind") != value:
        node.clear()
    if isinstance(node, list) and last == str(len(node)):
        node.append(None)
    node[_parse_key(node, last, override)] = value


def _parse_key(node: dict[str, Any] | list[Any], name: str, override: str) -> Any:
    """Converts one part of an override's dotted path to a dictionary key, or to a valid list index."""
    if isinstance(node, dict):
        return name
    if not name.isdecimal() or int(name) >= len(node):
        raise InputError(
            f"--set {override}: {name} is not an index of this list of {len(node)} entries; indices start at 0"
        )
    return int(name)
