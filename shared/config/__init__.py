"""Options of recipes. A recipe is a pydantic model, written in Python or YAML, and changed with `--set a.b=value`."""

import ast
import difflib
import hashlib
import inspect
import json
import logging
import textwrap
from collections.abc import Iterator, Sequence
from enum import Enum
from functools import cache, reduce
from itertools import pairwise
from os import PathLike
from typing import Any, ClassVar, TypeVar

import yaml
from pydantic import BaseModel, ConfigDict, ValidationError
from pydantic_core import to_jsonable_python

from ..errors import InputError
from ..old_names import OldOptions, replace_old
from ..version import version

R = TypeVar("R", bound="Config")
log = logging.getLogger(__name__)

MAX_BYTES = 256 << 10
"""Maximum size of a recipe file. The largest built-in recipe has 20 kB."""
MAX_DEPTH = 20
"""Maximum nesting depth of options."""
MAX_VALUES = 20_000
"""Maximum number of values in a recipe, with its aliases expanded."""
_LOADER, _DUMPER = getattr(yaml, "CSafeLoader", yaml.SafeLoader), getattr(yaml, "CSafeDumper", yaml.SafeDumper)
"""PyYAML's safe classes, in C where it has them: those are about ten times as fast."""


class Tuning(Enum):
    """Marks an option of an annotator that trades speed against memory, as in `Annotated[int, FREE]`. It may change on resume."""

    FREE = "It changes labels by rounding at most, so no cache key depends on it."
    RECORDED = "It changes labels slightly, so each clip records its value, and `--redo` applies it to finished clips."


FREE, RECORDED = Tuning


class Config(BaseModel):
    """Base class of all options. It is frozen, and refuses unknown options."""

    model_config = ConfigDict(frozen=True, extra="forbid")
    old_options: ClassVar[OldOptions] = {}
    """The options of earlier releases that `load` replaces. Only whole recipes set this."""

    def changed(self: R, **updates: Any) -> R:
        """A validated copy (pydantic's own `model_copy` does not validate)."""
        return type(self).model_validate(self.model_dump() | updates)

    def defaults_of(self, mark: Tuning) -> dict[str, Any]:
        """The options that have this mark, with their default values."""
        return {name: field.default for name, field in type(self).model_fields.items() if mark in field.metadata}


def load(
    model: type[R], base: R | PathLike[str] | dict[str, Any], overrides: Sequence[str] = (), *, advise: bool = False
) -> R:
    """Makes a validated recipe from a model, a YAML file or a mapping, with `path.to.option=value` overrides.

    A part of the path may be an index into a list: `phases.1.steps=500`. The index after the last appends an entry. If an
    override changes a `kind`, the other options take the defaults of the new kind.
    Options of earlier releases are replaced by today's; `advise` logs what to write instead.

    Raises InputError, one sentence that names the option, what was found and what was expected.
    """
    name, tree = _read_tree(base)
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
        raise InputError(f"{name}: {_explain(model, tree, error)}") from None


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


def differences(before: Any, now: Any, path: str = "") -> dict[str, tuple[Any, Any]]:
    """Every option that differs between two recipes, as plain mappings and lists: its path, the value before and the value now."""
    if isinstance(before, dict) and isinstance(now, dict):
        pairs = {name: (before.get(name), now.get(name)) for name in before | now}
    elif isinstance(before, list) and isinstance(now, list) and len(before) == len(now):
        pairs = {str(index): pair for index, pair in enumerate(zip(before, now))}
    else:
        return {} if before == now else {path: (before, now)}
    return {
        option: pair
        for name, (old, new) in pairs.items()
        for option, pair in differences(old, new, f"{path}.{name}".lstrip(".")).items()
    }


def dump(recipe: Config) -> str:
    """YAML that `load` turns back into an equal recipe."""
    return yaml.safe_dump(recipe.model_dump(mode="json"), sort_keys=False, allow_unicode=True)


def save(recipe: Config) -> bytes:
    """Returns the content of a recipe file: the YAML, and the version that wrote it."""
    return f"# worldreel {version()}\n{dump(recipe)}".encode()


def dump_with_help(recipe: Config) -> str:
    """The recipe as YAML, with a comment above each option: its meaning, allowed values and default."""
    return "\n".join(_help_lines(recipe, type(recipe).model_json_schema(), "")) + "\n"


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


def _help_lines(recipe: Config, schema: dict[str, Any], indent: str, kinds: str = "") -> Iterator[str]:
    """Yields the commented YAML lines of a group of options. `kinds` names the alternatives to its own `kind`."""
    groups = schema.get("$defs", {})
    descriptions = meanings(type(recipe))
    for name, field in type(recipe).model_fields.items():
        value = getattr(recipe, name)
        option = schema["properties"][name]
        listed = isinstance(value, tuple) and any(_is_group(entry) for entry in value)
        below: tuple[Any, ...] = value if listed else (value,)
        meaning = descriptions.get(name) or (type(value).__doc__ if _is_group(value) else "") or ""
        if not _is_group(below[0]):
            allowed = kinds if name == "kind" and kinds else _describe_values(option, groups)
            default = field.get_default(call_default_factory=True)
            shown_default = "" if field.is_required() or name == "kind" else f"; default {to_inline_yaml(default)}"
            meaning = f"{meaning} [{allowed}{shown_default}]".strip()
        yield from (f"{indent}# {line}" for line in textwrap.wrap(meaning.replace("None", "null"), 120 - len(indent)))
        if not _is_group(below[0]):
            yield f"{indent}{name}: {to_inline_yaml(value)}"
            continue
        yield f"{indent}{name}:"
        for entry in below:
            deeper = indent + "  " * (1 + listed)
            yield from [f"{indent}  -"] if listed else []
            others = " or ".join(option.get("discriminator", {}).get("mapping", {}))
            yield from _help_lines(entry, type(entry).model_json_schema(), deeper, others)


def _is_group(value: Any) -> bool:
    """Whether a value takes several lines. Models without docstrings or groups, such as sizes, are written on one line."""
    return isinstance(value, Config) and any(
        name in meanings(type(value)) or isinstance(getattr(value, name), Config) for name in type(value).model_fields
    )


def to_inline_yaml(value: Any) -> str:
    """Formats a value as one line of YAML, omitting fields that are unset."""

    def plain(value: Any) -> Any:
        if isinstance(value, Config):
            fields = type(value).model_fields
            return {name: plain(v) for name, v in value if v is not None or fields[name].default is not None}
        return [plain(entry) for entry in value] if isinstance(value, tuple) else to_jsonable_python(value)

    text = yaml.safe_dump(plain(value), default_flow_style=True, sort_keys=False, allow_unicode=True, width=10**6)
    return text.removesuffix("...\n").strip()


_TYPE_NAMES = {
    "integer": "whole number",
    "boolean": "true or false",
    "string": "text",
    "array": "list",
    "object": "mapping",
}


def _describe_values(schema: dict[str, Any], groups: dict[str, Any]) -> str:
    """The values that a JSON schema allows, in words: `0 to 9`, `above 0 or null`, `{min, max}`."""
    if "anyOf" in schema:
        return " or ".join(dict.fromkeys(_describe_values(choice, groups) for choice in schema["anyOf"]))
    if "$ref" in schema:
        return f"{{{', '.join(groups[schema['$ref'].rpartition('/')[2]].get('properties', {}))}}}"
    if "discriminator" in schema:
        return f"{{kind: {' or '.join(schema['discriminator']['mapping'])}}}"
    if "enum" in schema or "const" in schema:
        return " or ".join(map(str, schema.get("enum") or [schema["const"]]))
    if schema.get("type") == "array" and "items" in schema:
        return f"list of {_describe_values(schema['items'], groups)}"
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


def _fill_defaults(model: type[Config], name: str, tree: dict[str, Any], advise: bool) -> dict[str, Any]:
    """Adds the defaults that a file leaves out, so that `depth.window=8` finds the default kind of `depth`."""
    try:
        return _validate(model, name, tree, advise).model_dump(mode="json")
    except ValidationError:
        return tree  # an override may add what is missing


def _read_tree(base: Config | PathLike[str] | dict[str, Any]) -> tuple[str, dict[str, Any]]:
    """A name for messages, and the options as plain mappings and lists."""
    if isinstance(base, Config):
        return "recipe", base.model_dump(mode="json")
    if isinstance(base, dict):
        return "recipe", yaml.load(yaml.dump(base, Dumper=_DUMPER), Loader=_LOADER)
    tree = read_yaml(str(base))
    if not isinstance(tree, dict):
        raise InputError(f"{base}: holds {type(tree).__name__}, expected a mapping of options")
    return str(base), tree


def read_yaml(uri: str) -> Any:
    """The content of a YAML file. Raises InputError, with the file and the line, if it cannot be parsed."""
    from .. import tables  # not at the top: it imports numpy, which a recipe in Python does not need

    return _parse_yaml(tables.read_text(uri, max_bytes=MAX_BYTES), uri)


def _parse_yaml(text: str, where: str) -> Any:
    """Raises InputError, one sentence, if the text is not YAML, nested too deeply, or too large once its aliases are filled in."""
    too_deep = f"{where}: is nested deeper than {MAX_DEPTH} levels, the most that a recipe may have"
    try:
        tree = yaml.load(text, Loader=_LOADER)
    except RecursionError:
        raise InputError(too_deep) from None
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        problem = str(getattr(error, "problem", "it cannot be read"))
        if "nesting" in problem:
            raise InputError(too_deep) from None
        location = f" in line {mark.line + 1}" if mark is not None else ""
        raise InputError(f"{where}: not YAML ({problem}{location})") from None
    nodes = [(tree, 0)]
    count = 0
    while nodes:
        node, depth = nodes.pop()
        count += 1
        if depth > MAX_DEPTH:
            raise InputError(too_deep)
        if count > MAX_VALUES:
            raise InputError(f"{where}: holds more than {MAX_VALUES:,} values, the most that a recipe may have")
        children = node.values() if isinstance(node, dict) else node if isinstance(node, list) else ()
        nodes += [(child, depth + 1) for child in children]
    return tree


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
    value = _parse_yaml(text, f"--set {override[:100]}")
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


def _explain(model: type[Config], tree: dict[str, Any], error: ValidationError) -> str:
    first = error.errors()[0]
    path = _option_path(tree, first["loc"]) or "the recipe"
    if first["type"] == "extra_forbidden":
        near = _find_similar(path, [option for option in _list_options(model.model_json_schema()) if option != path])
        return f"unknown option {path}" + (f", did you mean {near}?" if near else "")
    if first["type"] == "union_tag_not_found":
        return f"{path}: expected a `kind` that selects the method"
    found = first.get("input")
    shown = f", found {repr(found)[:100]}" if not isinstance(found, dict | BaseModel) else ""
    more = f" (and {error.error_count() - 1} more)" if error.error_count() > 1 else ""
    if first["type"] == "value_error":  # the message of a model's own validator
        sentence = str(first.get("ctx", {}).get("error"))
        return f"{sentence if path == 'the recipe' else f'{path}: {sentence}'}{shown}{more}"
    return f"{path}: {first['msg'][0].lower()}{first['msg'][1:]}{shown}{more}"


def _option_path(tree: Any, loc: tuple[int | str, ...]) -> str:
    """The path as people write it, without the `kind` that pydantic adds to it for a union."""
    names: list[str] = []
    node = tree
    for part in loc:
        if isinstance(node, dict) and part not in node and part == node.get("kind"):
            continue
        names.append(str(part))
        node = node.get(part) if isinstance(node, dict) else None
    return ".".join(names)


def _find_similar(path: str, options: list[str]) -> str | None:
    """Returns the option whose name is most similar to the last part of `path`. The whole path breaks ties.

    The name must look like a typo, or differ by whole words. The threshold of 0.75 misses one typo in fifty; a lower one
    would suggest `decoder` for `device`.
    """
    name = path.rpartition(".")[2]
    similar = {}
    for option in options:
        other = option.rpartition(".")[2]
        words = set(name.split("_"))
        other_words = set(other.split("_"))
        similarity = _similarity(name, other)
        if similarity >= 0.75 or words <= other_words or other_words <= words:
            similar[option] = similarity, _similarity(path, option)
    return max(similar, key=lambda option: similar[option], default=None)


def _similarity(name: str, other: str) -> float:
    return difflib.SequenceMatcher(None, name, other).ratio()


def _list_options(schema: dict[str, Any]) -> list[str]:
    """The paths of all options, such as `checks.image.luminance`. Options in lists are named without an index."""
    groups = schema.get("$defs", {})
    found = dict[str, None]()

    def walk(node: Any, path: str, above: tuple[str, ...]) -> None:
        if not isinstance(node, dict):
            return
        name = node.get("$ref", "").rpartition("/")[2]
        if name and name not in above:
            walk(groups[name], path, (*above, name))
        for other in (*node.get("anyOf", ()), *node.get("oneOf", ()), node.get("items"), *node.get("prefixItems", ())):
            walk(other, path, above)
        for option, below in node.get("properties", {}).items():
            found[f"{path}{option}"] = None
            walk(below, f"{path}{option}.", above)

    walk(schema, "", ())
    return list(found)


def digest(value: Any, size: int = 16) -> str:
    """A hexadecimal hash of a value that JSON can express."""
    text = json.dumps(value, sort_keys=True)
    return hashlib.blake2b(text.encode(), digest_size=size).hexdigest()
