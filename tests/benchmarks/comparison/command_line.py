"""Describes what the commands of any version accept: their arguments and options, with defaults, types and choices."""

import inspect
from collections.abc import Iterator
from types import NoneType
from typing import Annotated, Any, Literal, get_args, get_origin


def describe_command(name: str, command: Any) -> Iterator[tuple[str, str]]:
    """Yields descriptions under names such as `worldreel train --recipe` and `worldreel train, argument 1`."""
    yield name, "command"

    arguments = [parameter for parameter in command.params if parameter.param_type_name == "argument"]
    for position, argument in enumerate(arguments, start=1):
        yield f"{name}, argument {position}", f"{argument.name}, {_describe_parameter(command, argument)}"

    options = [parameter for parameter in command.params if parameter.param_type_name == "option"]
    for option in options:
        for spelling in (*option.opts, *option.secondary_opts):
            yield f"{name} {spelling}", _describe_parameter(command, option)

    for subcommand_name, subcommand in getattr(command, "commands", {}).items():
        yield from describe_command(f"{name} {subcommand_name}", subcommand)


def _describe_parameter(command: Any, parameter: Any) -> str:
    annotation = inspect.signature(command.callback).parameters[parameter.name].annotation
    facts = [
        "required" if parameter.required else f"default {parameter.default}",
        "takes " + " | ".join(sorted(_list_accepted(annotation))),
    ]
    if parameter.multiple or parameter.nargs != 1:
        facts.append("several values")
    if parameter.min is not None:
        facts.append(f"at least {parameter.min}")
    if parameter.max is not None:
        facts.append(f"at most {parameter.max}")
    return ", ".join(facts)


def _list_accepted(annotation: Any) -> Iterator[str]:
    """Yields the choices or types by which Typer checks a value."""
    origin, parts = get_origin(annotation), get_args(annotation)
    if origin is Literal:
        yield from map(repr, parts)
    elif origin is Annotated:
        yield from _list_accepted(parts[0])
    elif parts:
        for part in parts:
            yield from _list_accepted(part)
    elif annotation is not NoneType:
        yield annotation.__name__
