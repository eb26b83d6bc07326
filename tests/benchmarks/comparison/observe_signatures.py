"""Records the signatures of the documented Python names and of their members, all commands and all recipes.

Its arguments are the folder that `write_datasets.py` has written, and names such as `shared.clip:Depth`. The
annotations of Python names are left out, because no caller depends on them.
"""

import ast
import dataclasses
import inspect
import re
import sys
import textwrap
from collections.abc import Iterator
from functools import cached_property
from importlib import import_module
from pathlib import Path
from typing import Any

import pydantic
import typer

import worldreel
from tests.benchmarks.comparison import record
from tests.benchmarks.comparison.command_line import describe_command
from tests.benchmarks.comparison.record import Record
from worldreel.pipelines import cli, recipes


def observe(datasets: str, *names: str) -> Record:
    seen = {}
    for name in sorted({*names, *(f"worldreel:{name}" for name in worldreel.__all__)}):
        module, _, member = name.partition(":")
        signatures = seen.setdefault(module, {})
        try:
            value = import_name(module, member)
        except ImportError:
            continue  # if the other version has it, that is a difference
        signatures.update(describe(member, value))

    stream = worldreel.stream_clips(f"{datasets}/exact")  # its class is private, but its methods are documented
    seen["worldreel"].update(describe_members("stream_clips()", type(stream)))
    seen["worldreel"].pop("stream_clips().__init__", None)  # only `stream_clips` calls it

    commands = describe_command("worldreel", typer.main.get_command(cli.app))
    seen["command line"] = {name: remove_locations(description) for name, description in commands}

    for command, named in {"annotate": recipes.ANNOTATE, "curate": recipes.CURATE, "train": recipes.TRAIN}.items():
        for name, recipe in named.items():
            seen[f"recipe {name} of {command}"] = dict(list_options(recipe.model_dump(mode="json")))
    return seen


def list_options(options: Any, path: str = "") -> Iterator[tuple[str, str]]:
    """Yields the dotted name and the value of each option of a recipe."""
    if not (options and isinstance(options, dict | list)):
        yield path, remove_locations(repr(options))
        return
    for name, value in options.items() if isinstance(options, dict) else enumerate(options):
        yield from list_options(value, f"{path}.{name}".lstrip("."))


def import_name(module: str, name: str) -> Any:
    """Does what `from worldreel.MODULE import NAME` does."""
    path = module if module == "worldreel" else f"worldreel.{module}"
    try:
        return getattr(import_module(path), name)
    except AttributeError:
        return import_module(f"{path}.{name}")


def describe(name: str, value: Any) -> Iterator[tuple[str, str]]:
    """Yields the dotted name and the signature of a value, and those of its public members."""
    if inspect.ismodule(value):
        for member, part in vars(value).items():
            if not member.startswith("_") and is_defined_in(value, member, part):
                yield from describe(f"{name}.{member}", part)
    elif inspect.isclass(value):
        yield name, "class"
        yield from describe_members(name, value)
    elif isinstance(value, classmethod | staticmethod):
        yield name, f"{type(value).__name__} {format_signature(value.__func__)}"
    elif isinstance(value, property | cached_property):
        yield name, "property"
    elif inspect.isroutine(value) and callable(value):
        yield name, format_signature(value)
    else:
        yield name, "attribute"


def is_defined_in(module: Any, name: str, value: Any) -> bool:
    """Whether a name is the module's own, and not one that it imports for its own use. A package owns its modules."""
    if inspect.isclass(value) or inspect.isroutine(value):
        return f"{value.__module__}.".startswith(f"{module.__name__}.")
    return bool(re.search(rf"^{name}\b.* = ", inspect.getsource(module), re.MULTILINE))


def describe_members(name: str, cls: type) -> Iterator[tuple[str, str]]:
    """Yields the methods, fields and instance attributes that a class or its bases in worldreel define."""
    own_classes = [base for base in reversed(cls.__mro__) if base.__module__.startswith("worldreel.")]
    for base in own_classes:
        for member in (*list_assigned_attributes(base), *inspect.get_annotations(base)):
            if not member.startswith("_"):
                yield f"{name}.{member}", "attribute"
        for member, value in vars(base).items():
            is_special_method = member.startswith("__") and inspect.isfunction(value)
            if is_special_method or not member.startswith("_"):
                yield from describe(f"{name}.{member}", value)

    if issubclass(cls, pydantic.BaseModel):  # its `__init__` takes any keyword
        for member, field in cls.model_fields.items():
            default = "required" if field.is_required() else format_value(field.get_default(call_default_factory=True))
            yield f"{name}.{member}", f"field, {default}"


def list_assigned_attributes(cls: type) -> Iterator[str]:
    """Yields each name that the class's source assigns with `self.NAME = ...`."""
    try:
        source = inspect.getsource(cls)
    except OSError:  # a function has made the class
        return
    for node in ast.walk(ast.parse(textwrap.dedent(source))):
        match node:
            case ast.Attribute(ast.Name("self"), name, ast.Store()):
                yield name


def format_signature(function: Any) -> str:
    signature = inspect.signature(function)
    parameters = [parameter.replace(annotation=parameter.empty) for parameter in signature.parameters.values()]
    return remove_locations(str(inspect.Signature(parameters)))


def format_value(value: Any) -> str:
    """Formats a default. A group of options gets only its class, because the classes' own fields are too many."""
    is_group = isinstance(value, pydantic.BaseModel) or dataclasses.is_dataclass(value)
    return type(value).__name__ if is_group else remove_locations(repr(value))


def remove_locations(text: str) -> str:
    """Removes memory addresses and the folder of the source, which differ between any two runs."""
    return re.sub(r" at 0x[0-9a-f]+", "", text).replace(str(Path(cli.__file__).resolve().parents[2]), "")


if __name__ == "__main__":
    record.save(observe(*sys.argv[1:]))
