"""The reference of commands, from the Typer application."""

import inspect
from collections.abc import Iterator
from typing import Any

import typer

from worldreel.pipelines import cli

from .markdown import link, table


def blocks() -> Iterator[str]:
    """Yields the Markdown blocks of the command reference: an overview, then each command's usage and arguments."""
    commands = dict(list_commands(typer.main.get_command(cli.app), "worldreel"))
    yield "# Commands"
    yield (
        "This page lists every command with its arguments. "
        "`worldreel COMMAND --help` prints the same text. The settings that\n"
        "you change with `--set` or `--recipe` are listed in [Options and recipes](options.md)."
    )
    yield table(("Command", "Purpose"), ((link(name), one.help.partition("\n\n")[0]) for name, one in commands.items()))

    for name, command in commands.items():
        parameters = [parameter for parameter in command.params if not parameter.hidden]
        arguments = [_usage(parameter) for parameter in parameters if parameter.param_type_name == "argument"]
        yield f"## {name}"
        yield f"```text\n{' '.join((name, *arguments, '[OPTIONS]'))}\n```"
        yield inspect.cleandoc(command.help).replace("\b\n", "")
        if command.epilog:
            yield f"Example: `{command.epilog.removeprefix('Example: ')}`"
        yield table(("Argument", "Description"), ((f"`{_usage(one)}`", _describe(one)) for one in parameters))


def list_commands(group: Any, prefix: str) -> Iterator[tuple[str, Any]]:
    """Yields the full name and the Click object of every command in a group, recursively."""
    for name, command in group.commands.items():
        if hasattr(command, "commands"):
            yield from list_commands(command, f"{prefix} {name}")
        else:
            yield f"{prefix} {name}", command


def _usage(parameter: Any) -> str:
    """Formats a Click parameter as a user would type it, such as `[FOLDER]` or `--set VALUE`."""
    if parameter.param_type_name == "argument":
        name = parameter.metavar or parameter.name.upper()
        return name if parameter.required else f"[{name}]"
    names = ", ".join((*parameter.opts, *parameter.secondary_opts))
    return names if parameter.is_flag else f"{names} {parameter.metavar or 'VALUE'}"


def _describe(parameter: Any) -> str:
    has_default = type(parameter.default) in (str, int, float) and parameter.default != ""
    return f"{parameter.help} Default: `{parameter.default}`." if has_default else parameter.help
