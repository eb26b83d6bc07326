"""Makes `--help` describe the value of an option in words, where Typer would show a Python type such as `<bool>`."""

import re
from typing import Any

from typer.core import TyperCommand, TyperGroup

_VALUE_NAMES = {"<str>": "TEXT", "<list[str]>": "TEXT", "<int>": "INTEGER", "<float>": "NUMBER", "<Path>": "PATH"}


class Command(TyperCommand):
    """A command whose help shows no Python types, and whose paragraphs are wrapped at the terminal's width."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.help = re.sub(r"(?<=\S)\n(?=\S)", " ", self.help or "")

    def get_params(self, ctx: Any) -> list[Any]:
        return _set_metavars(super().get_params(ctx), ctx)


class Group(TyperGroup):
    """A group of commands whose help shows no Python types."""

    def get_params(self, ctx: Any) -> list[Any]:
        return _set_metavars(super().get_params(ctx), ctx)


def _set_metavars(parameters: list[Any], context: Any) -> list[Any]:
    """Gives each parameter a readable placeholder for `--help`, such as `INTEGER` for `<int>`, unless it has one."""
    for parameter in parameters:
        if parameter.metavar is not None:
            continue
        if parameter.param_type_name == "argument":
            parameter.metavar = parameter.name.upper()
        elif parameter.is_flag:
            parameter.metavar = ""
        elif hasattr(parameter, "display_type"):  # older versions of Typer have words already
            parameter.metavar = _VALUE_NAMES.get(parameter.display_type(context))
    return parameters
