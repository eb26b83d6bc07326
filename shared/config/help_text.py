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
    """Formats a recipe as YAML, with a comment above each option: its meaning, allowed values and default."""
    return "\n".join(_help_lines(recipe, type(recipe).model_json_schema(), "", recipe, "")) + "\n"


def summarize(recipe: Any, path: str) -> str:
    """Formats one config option for a help screen, as `path=value` followed by its description.

    For a `kind` option, which selects a method, the description lists the available methods.
    """
    *groups, name = path.split(".")
    owner = reduce(lambda part, key: part[int(key)] if key.isdecimal() else getattr(part, key), groups, recipe)
    if name == "kind":
        choice = recipe.model_json_schema()["properties"][groups[0]]
        meaning = f"The method: {' or '.join(choice['discriminator']['mapping'])}."
    else:
        meaning = " ".join(read_field_docstrings(type(owner))[name].split()).replace("None", "null")

    setting = f"  {path}={to_inline_yaml(getattr(owner, name))}"
    return textwrap.fill(f"{setting:<34}  {meaning}", 120, subsequent_indent=" " * 36)


@cache
def read_field_docstrings(model: type[Config]) -> dict[str, str]:
    """Returns the docstring of each field of a config class, by parsing the source of the class and its bases.

    Pydantic could collect them too, but that would slow down every import.
    """
    docstrings: dict[str, str] = {}
    for cls in reversed([cls for cls in model.__mro__ if issubclass(cls, Config)]):
        try:
            source = inspect.getsource(cls)
        except OSError:  # a class that `with_installed` made; its base has the docstrings
            continue

        (definition,) = ast.parse(textwrap.dedent(source)).body
        assert isinstance(definition, ast.ClassDef)
        for option, next_statement in pairwise(definition.body):
            match option, next_statement:
                case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                    docstrings[name] = inspect.cleandoc(text)
    return {name: docstrings[name] for name in model.model_fields if name in docstrings}


def _help_lines(
    group: Config, schema: dict[str, Any], indent: str, recipe: Config, prefix: str, kinds: str = ""
) -> Iterator[str]:
    """Yields the YAML lines of a group of options and its subgroups, with a help comment above each option.

    Args:
        schema: The JSON schema of `group`.
        recipe: The top-level config, in which `group` has the dotted path `prefix`.
        kinds: The allowed values of the group's `kind` option, in words.
    """
    definitions = schema.get("$defs", {})
    descriptions = read_field_docstrings(type(group))
    for name, field in type(group).model_fields.items():
        value = getattr(group, name)
        option = schema["properties"][name]
        is_group_list = isinstance(value, tuple) and any(_is_group(entry) for entry in value)
        entries: tuple[Any, ...] = value if is_group_list else (value,)
        is_inline = not _is_group(entries[0])

        # The comment has the option's description, and for an inline value also its range and its default.
        meaning = descriptions.get(name, "")
        if not meaning and _is_group(value):
            meaning = type(value).__doc__ or ""
        if is_inline:
            allowed = kinds if name == "kind" and kinds else describe_values(option, definitions)
            default = field.get_default(call_default_factory=True)
            shown_default = "" if field.is_required() or name == "kind" else f"; default {to_inline_yaml(default)}"
            meaning = f"{meaning} [{allowed}{shown_default}]".strip()
        yield from (f"{indent}# {line}" for line in textwrap.wrap(meaning.replace("None", "null"), 120 - len(indent)))
        yield from (f"{indent}#   {line}" for line in recipe.describe_effects(prefix + name))

        if is_inline:
            yield f"{indent}{name}: {to_inline_yaml(value, allow_unicode=terminal.can_print(to_inline_yaml(value)))}"
            continue

        yield f"{indent}{name}:"
        deeper = indent + "  " * (1 + is_group_list)
        choices = " or ".join(option.get("discriminator", {}).get("mapping", {}))
        for entry in entries:
            if is_group_list:
                yield f"{indent}  -"
            yield from _help_lines(entry, type(entry).model_json_schema(), deeper, recipe, f"{prefix}{name}.", choices)

    for name, value in (group.model_extra or {}).items():
        yield from (f"{indent}#   {line}" for line in recipe.describe_effects(prefix + name))
        yield f"{indent}{name}: {to_inline_yaml(value)}"


def _is_group(value: Any) -> bool:
    """Tells whether a value is a config that is printed as an indented YAML block, rather than on one line.

    A block is used if the config has a documented field or a subgroup, unless it sets `fits_one_line`.
    """
    if not isinstance(value, Config) or value.fits_one_line:
        return False
    return any(
        name in read_field_docstrings(type(value)) or isinstance(getattr(value, name), Config)
        for name in type(value).model_fields
    )


def describe_values(schema: dict[str, Any], definitions: dict[str, Any]) -> str:
    """Describes the values that a JSON schema allows, such as `0 to 9`, `above 0 or null` or `{min, max}`.

    `definitions` holds the schemas to which a `$ref` may point.
    """
    if "anyOf" in schema:
        return " or ".join(dict.fromkeys(describe_values(choice, definitions) for choice in schema["anyOf"]))
    if "$ref" in schema:
        return f"{{{', '.join(definitions[schema['$ref'].rpartition('/')[2]].get('properties', {}))}}}"
    if "discriminator" in schema:
        return f"{{kind: {' or '.join(schema['discriminator']['mapping'])}}}"
    if "enum" in schema or "const" in schema:
        return " or ".join(map(str, schema.get("enum") or [schema["const"]]))
    if schema.get("type") == "array" and "items" in schema:
        return f"list of {describe_values(schema['items'], definitions)}"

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
