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
    """Makes a validated recipe from a model, a YAML file or a mapping, with `path.to.option=value` overrides.

    A part of the path may be an index into a list: `phases.1.steps=500`. The index after the last appends an entry. If an
    override changes a `kind`, the other options take the defaults of the new kind.
    Options of earlier releases are replaced by today's; `advise` logs what to write instead.
    The recipe knows which options the base and the overrides have set; see `order`.

    Raises InputError, one sentence that names the option, what was found and what was expected.
    """
    name, text, tree = _read_tree(base)
    chosen = precedence.chosen(base if isinstance(base, Config) else tree)
    if overrides:
        with suppress(ValidationError):  # an override may add what is missing
            before = _validate(model, name, tree, chosen, advise)
            tree = before.model_dump(mode="json")  # so that `depth.window=8` finds the default kind of `depth`
            for override in overrides:
                for implied in _find_implied(before, override):
                    _set_option(tree, implied)
    for number, override in enumerate(overrides):
        _set_option(tree, override)
        path, value = _parse_override(override)
        chosen = _also_chosen(chosen, path, value)
        if path.endswith(".kind"):  # that removed the options of the old kind: set again those that came before
            for earlier in overrides[:number]:
                if earlier.startswith(path.removesuffix("kind")) and not earlier.startswith(path):
                    _set_option(tree, earlier)
    try:
        return precedence.with_chosen(_validate(model, name, tree, chosen, advise), chosen)
    except ValidationError as error:
        hint = next(filter(None, map(yaml_text.describe_odd_space, (text, *overrides))), "")
        raise InputError(f"{name}: {explain(model, tree, error)}{hint}") from None


def _validate(model: type[R], name: str, tree: dict[str, Any], chosen: set[str], advise: bool) -> R:
    """Validates the options. If they are invalid as they are, those of earlier releases are replaced in `tree` and `chosen`."""
    try:
        return model.model_validate(tree)
    except ValidationError:
        given = deepcopy(tree)
        advice = replace_old(tree, model.old_options)
        if not advice:
            raise
    for path, (_, value) in differences(given, tree).items():
        chosen.update(_also_chosen(set(), path, value))
    if advise:
        log.warning("%s: this recipe has options of an earlier release: %s", name, advice)
    return model.model_validate(tree)


def _also_chosen(chosen: set[str], path: str, value: Any) -> set[str]:
    """The paths that count as set once this option has been given this value."""
    parts = path.split(".")
    above = {".".join(parts[:end]) for end in range(1, len(parts) + 1)}
    beside = {other for other in chosen if not other.startswith(f"{path}.")}
    return beside | above | precedence.chosen(value, f"{path}.")


def _find_implied(recipe: Config, override: str) -> Iterator[str]:
    """The overrides that the groups along an override's path derive from it."""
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
    """A name for messages, the text of a file, and the options as plain mappings and lists."""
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


def _set_option(tree: dict[str, Any], override: str) -> None:
    path, value = _parse_override(override)
    *parents, last = path.split(".")
    node: dict[str, Any] | list[Any] = tree
    for depth, name in enumerate(parents, 1):
        key = _key(node, name, override)
        child = node.setdefault(key, None) if isinstance(node, dict) else node[key]
        if child is None:
            child = node[key] = {}
        if not isinstance(child, dict | list):
            raise InputError(f"--set {override}: {'.'.join(parents[:depth])} is a value, not a group of options")
        node = child
    if last == "kind" and isinstance(node, dict) and node.get("kind") != value:
        node.clear()
    if isinstance(node, list) and last == str(len(node)):
        node.append(None)
    node[_key(node, last, override)] = value


def _key(node: dict[str, Any] | list[Any], name: str, override: str) -> Any:
    """The name in a mapping, or the index into a list."""
    if isinstance(node, dict):
        return name
    if not name.isdecimal() or int(name) >= len(node):
        raise InputError(
            f"--set {override}: {name} is not an index of this list of {len(node)} entries; indices start at 0"
        )
    return int(name)
