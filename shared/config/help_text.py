"""Describes options for people, from the docstrings below them and from their types."""

import ast
import inspect
import textwrap
from collections.abc import Iterator
from functools import cache, reduce
from itertools import pairwise
from typing import Any

from ..process import terminal
from .base import Config
from .yaml_text import to_inline_yaml

_TYPE_NAMES = {
    "integer": "whole number",
    "boolean": "true or false",
    "string": "text",
    "array": "list",
    "object": "mapping",
}


def dump_with_help(recipe: Config) -> str:
    """The recipe as YAML, with a comment above each option: its meaning, allowed values and default."""
    return "\n".join(_help_lines(recipe, type(recipe).model_json_schema(), "", recipe, "")) + "\n"


def summarize(recipe: Any, path: str) -> str:
    """An option as `--set` takes it, and beside it its meaning; for a `kind`, the methods to choose from."""
    *groups, name = path.split(".")
    owner = reduce(lambda part, key: part[int(key)] if key.isdecimal() else getattr(part, key), groups, recipe)
    if name == "kind":
        choice = recipe.model_json_schema()["properties"][groups[0]]
        meaning = f"The method: {' or '.join(choice['discriminator']['mapping'])}."
    else:
        meaning = " ".join(meanings(type(owner))[name].split()).replace("None", "null")
    setting = f"  {path}={to_inline_yaml(getattr(owner, name))}"
    return textwrap.fill(f"{setting:<34}  {meaning}", 120, subsequent_indent=" " * 36)


@cache
def meanings(model: type[Config]) -> dict[str, str]:
    """Returns the docstring below each option. Pydantic could collect them too, but would slow down every import."""
    found: dict[str, str] = {}
    for part in reversed([part for part in model.__mro__ if issubclass(part, Config)]):
        try:
            source = inspect.getsource(part)
        except OSError:  # a class that `with_installed` made; its base has the docstrings
            continue
        (definition,) = ast.parse(textwrap.dedent(source)).body
        assert isinstance(definition, ast.ClassDef)
        for option, below in pairwise(definition.body):
            match option, below:
                case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                    found[name] = inspect.cleandoc(text)
    return {name: found[name] for name in model.model_fields if name in found}


def _help_lines(
    recipe: Config, schema: dict[str, Any], indent: str, whole: Config, prefix: str, kinds: str = ""
) -> Iterator[str]:
    """Yields the commented YAML lines of the group that has the path `prefix` in the `whole` recipe.

    `kinds` names the alternatives to the group's own `kind`.
    """
    groups = schema.get("$defs", {})
    descriptions = meanings(type(recipe))
    for name, field in type(recipe).model_fields.items():
        value = getattr(recipe, name)
        option = schema["properties"][name]
        listed = isinstance(value, tuple) and any(_is_group(entry) for entry in value)
        below: tuple[Any, ...] = value if listed else (value,)
        meaning = descriptions.get(name) or (type(value).__doc__ if _is_group(value) else "") or ""
        if not _is_group(below[0]):
            allowed = kinds if name == "kind" and kinds else describe_values(option, groups)
            default = field.get_default(call_default_factory=True)
            shown_default = "" if field.is_required() or name == "kind" else f"; default {to_inline_yaml(default)}"
            meaning = f"{meaning} [{allowed}{shown_default}]".strip()
        yield from (f"{indent}# {line}" for line in textwrap.wrap(meaning.replace("None", "null"), 120 - len(indent)))
        yield from (f"{indent}#   {line}" for line in whole.describe_effects(prefix + name))
        if not _is_group(below[0]):
            yield f"{indent}{name}: {to_inline_yaml(value, allow_unicode=terminal.can_print(to_inline_yaml(value)))}"
            continue
        yield f"{indent}{name}:"
        for entry in below:
            deeper = indent + "  " * (1 + listed)
            yield from [f"{indent}  -"] if listed else []
            others = " or ".join(option.get("discriminator", {}).get("mapping", {}))
            yield from _help_lines(entry, type(entry).model_json_schema(), deeper, whole, f"{prefix}{name}.", others)
    for name, value in (recipe.model_extra or {}).items():
        yield from (f"{indent}#   {line}" for line in whole.describe_effects(prefix + name))
        yield f"{indent}{name}: {to_inline_yaml(value)}"


def _is_group(value: Any) -> bool:
    """Whether a value takes several lines. Groups without any docstring or subgroup are written on one line."""
    if not isinstance(value, Config) or value.fits_one_line:
        return False
    return any(
        name in meanings(type(value)) or isinstance(getattr(value, name), Config) for name in type(value).model_fields
    )


def describe_values(schema: dict[str, Any], groups: dict[str, Any]) -> str:
    """The values that a JSON schema allows, in words: `0 to 9`, `above 0 or null`, `{min, max}`."""
    if "anyOf" in schema:
        return " or ".join(dict.fromkeys(describe_values(choice, groups) for choice in schema["anyOf"]))
    if "$ref" in schema:
        return f"{{{', '.join(groups[schema['$ref'].rpartition('/')[2]].get('properties', {}))}}}"
    if "discriminator" in schema:
        return f"{{kind: {' or '.join(schema['discriminator']['mapping'])}}}"
    if "enum" in schema or "const" in schema:
        return " or ".join(map(str, schema.get("enum") or [schema["const"]]))
    if schema.get("type") == "array" and "items" in schema:
        return f"list of {describe_values(schema['items'], groups)}"
    minimum = schema.get("minimum")
    maximum = schema.get("maximum")
    if minimum is not None and maximum is not None:
        return f"{minimum:g} to {maximum:g}"
    bounds = {
        "from": minimum,
        "above": schema.get("exclusiveMinimum"),
        "up to": maximum,
        "below": schema.get("exclusiveMaximum"),
    }
    text = " and ".join(f"{word} {bound:g}" for word, bound in bounds.items() if bound is not None)
    return text or _TYPE_NAMES.get(schema.get("type", "object"), str(schema.get("type")))
