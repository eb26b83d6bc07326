"""Reads and writes the YAML of recipes."""

from typing import Any

import yaml
from pydantic_core import to_jsonable_python

from .. import limits
from ..errors import InputError
from ..version import version
from .base import Config

_LOADER: Any = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
_DUMPER: Any = getattr(yaml, "CSafeDumper", yaml.SafeDumper)
"""PyYAML's safe classes, in C where it has them: those are about ten times as fast."""
_TIMESTAMP = "tag:yaml.org,2002:timestamp"
_MAX_INTEGER_BITS = 1000
"""A longer integer cannot be converted to a float, and a much longer one cannot even be printed."""


class _RecipeLoader(_LOADER):
    """Reads `2024-12-05` as text, because no option is a date, and a file may have such a name."""


_RecipeLoader.yaml_implicit_resolvers = {
    start: [(tag, pattern) for tag, pattern in resolvers if tag != _TIMESTAMP]
    for start, resolvers in _LOADER.yaml_implicit_resolvers.items()
}


def is_file_name(name: str) -> bool:
    """Tells whether a recipe's name ends in `.yaml` or `.yml`."""
    return name.lower().endswith((".yaml", ".yml"))


def read_yaml(uri: str) -> Any:
    """Reads the YAML file of a config. Raises InputError if it is missing, invalid, or too large for a config."""
    return parse_yaml(read_text(uri), uri)


def read_mapping(uri: str) -> dict[str, Any]:
    """Reads a YAML file of options. Raises InputError if it holds anything else."""
    options = read_yaml(uri)
    if not isinstance(options, dict):
        raise InputError(f"{uri}: holds {type(options).__name__}, expected a mapping of options")
    return options


def read_text(uri: str) -> str:
    from .. import tables  # not at the top: it imports numpy, which a recipe in Python does not need

    return tables.read_text(uri, max_bytes=limits.MAX_RECIPE_BYTES)


def parse_yaml(text: str, where: str) -> Any:
    """Parses the YAML text of a config, within limits on its depth and size.

    Invalid text raises an InputError of one sentence, which begins with the location `where`.
    """
    too_deep = f"{where}: is nested deeper than {limits.MAX_RECIPE_DEPTH} levels, the most that a recipe may have"
    bad_value = f"{where}: holds a number with too many digits, or a value that does not fit its tag"
    try:
        tree = yaml.load(text, Loader=_RecipeLoader)
    except RecursionError:
        raise InputError(too_deep) from None
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        problem = str(getattr(error, "problem", "it cannot be read"))
        if "nesting" in problem:
            raise InputError(too_deep) from None
        location = f" in line {mark.line + 1}" if mark is not None else ""
        raise InputError(f"{where}: not YAML ({problem}{location})") from None
    except ValueError, LookupError, AttributeError:  # PyYAML passes on the errors of converting a value
        raise InputError(bad_value) from None

    # Aliases can make a short text expand without bound, so the limits apply to the parsed tree.
    nodes = [(tree, 0)]
    count = 0
    while nodes:
        node, depth = nodes.pop()
        count += 1
        if depth > limits.MAX_RECIPE_DEPTH:
            raise InputError(too_deep)
        if count > limits.MAX_RECIPE_VALUES:
            raise InputError(
                f"{where}: holds more than {limits.MAX_RECIPE_VALUES:,} values, the most that a recipe may have"
            )
        if isinstance(node, int) and node.bit_length() > _MAX_INTEGER_BITS:
            raise InputError(bad_value)
        if isinstance(node, dict | list):
            children = node.values() if isinstance(node, dict) else node
            nodes += [(child, depth + 1) for child in children]
    return tree


def copy(tree: dict[str, Any]) -> dict[str, Any]:
    """Deep-copies nested options through YAML, so that tuples become lists, for example."""
    return yaml.load(yaml.dump(tree, Dumper=_DUMPER), Loader=_LOADER)


def dump(recipe: Config) -> str:
    """Formats a recipe as YAML, which `load` turns back into an equal recipe."""
    return yaml.safe_dump(recipe.model_dump(mode="json"), sort_keys=False, allow_unicode=True)


def save(recipe: Config) -> bytes:
    """Returns the content of a recipe file: the YAML, and the version that wrote it."""
    return f"# worldreel {version()}\n{dump(recipe)}".encode()


def to_inline_yaml(value: Any, *, allow_unicode: bool = True) -> str:
    """Formats a value as one line of YAML.

    A config's field is left out if both its value and its default are None, unless it is listed in `always_shown`.
    """

    def plain(value: Any) -> Any:
        if isinstance(value, Config):
            fields = type(value).model_fields
            shown = {*value.always_shown, *(name for name in fields if fields[name].default is not None)}
            return {name: plain(v) for name, v in value if v is not None or name in shown}
        return [plain(entry) for entry in value] if isinstance(value, tuple) else to_jsonable_python(value)

    text = yaml.safe_dump(
        plain(value), default_flow_style=True, sort_keys=False, allow_unicode=allow_unicode, width=10**6
    )
    return text.removesuffix("...\n").strip()
