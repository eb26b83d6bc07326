"""Makes a validated recipe from a file, a mapping or a model, and from the overrides of `--set`."""

import logging
from collections.abc import Sequence
from os import PathLike
from typing import Any

from pydantic import ValidationError

from ..errors import InputError
from ..old_names import replace_old
from . import yaml_text
from .base import Config, R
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

    Raises InputError, one sentence that names the option, what was found and what was expected.
    """
    name, text, tree = _read_tree(base)
    if overrides:
        tree = _fill_defaults(model, name, tree, advise)
    for number, override in enumerate(overrides):
        _set_option(tree, override)
        path, _, _ = override.partition("=")
        if path.endswith(".kind"):  # that removed the options of the old kind: set again those that came before
            for earlier in overrides[:number]:
                if earlier.startswith(path.removesuffix("kind")) and not earlier.startswith(path):
                    _set_option(tree, earlier)
    try:
        return _validate(model, name, tree, advise)
    except ValidationError as error:
        hint = next(filter(None, map(yaml_text.describe_odd_space, (text, *overrides))), "")
        raise InputError(f"{name}: {explain(model, tree, error)}{hint}") from None


def _validate(model: type[R], name: str, tree: dict[str, Any], advise: bool) -> R:
    """Validates the options. Those of earlier releases are replaced in `tree` only if it is invalid as it is."""
    try:
        return model.model_validate(tree)
    except ValidationError:
        advice = replace_old(tree, model.old_options)
        if not advice:
            raise
    if advise:
        log.warning("%s: has options of an earlier release: %s", name, advice)
    return model.model_validate(tree)


def _fill_defaults(model: type[Config], name: str, tree: dict[str, Any], advise: bool) -> dict[str, Any]:
    """Adds the defaults that a file leaves out, so that `depth.window=8` finds the default kind of `depth`."""
    try:
        return _validate(model, name, tree, advise).model_dump(mode="json")
    except ValidationError:
        return tree  # an override may add what is missing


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


def _set_option(tree: dict[str, Any], override: str) -> None:
    path, equals, text = override.partition("=")
    if not equals or not path:
        raise InputError(f"--set {override}: expected path.to.option=value")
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
    value = parse_yaml(text, f"--set {override[:100]}")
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
