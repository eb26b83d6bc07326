"""What all commands have in common: their first line, `--verbose`, and a `--help` without Python types."""

import re
import sys
from typing import Any

from typer.core import TyperCommand, TyperGroup

from ...shared.process import messages

_VALUE_NAMES = {"str": "TEXT", "list[str]": "TEXT", "int": "INTEGER", "float": "NUMBER", "Path": "PATH"}


class Command(TyperCommand):
    """A command whose help shows no Python types, and whose paragraphs are wrapped at the terminal's width."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.help = re.sub(r"(?<=\S)\n(?=\S)", " ", self.help or "")

    def get_params(self, ctx: Any) -> list[Any]:
        return _set_metavars(super().get_params(ctx), ctx)

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        return [re.sub(r"\{(.*)\}(\.\.\.)?", r"\1", piece) for piece in super().collect_usage_pieces(ctx)]

    def invoke(self, ctx: Any) -> Any:
        """Runs the command. In a new process, it first prints a line, because the libraries take seconds to load."""
        if ctx.params["verbose"]:
            messages.show_details()
        if "torch" not in sys.modules and messages.is_first_rank():
            messages.status(f"Starting {ctx.command_path}...")
        return super().invoke(ctx)


class Group(TyperGroup):
    """A group of commands whose help shows no Python types."""

    def get_params(self, ctx: Any) -> list[Any]:
        return _set_metavars(super().get_params(ctx), ctx)


def _set_metavars(parameters: list[Any], context: Any) -> list[Any]:
    """Gives each parameter a readable placeholder for `--help`, such as `INTEGER` for `<int>`, unless it has one."""
    for parameter in parameters:
        if parameter.param_type_name == "argument":
            parameter.metavar = parameter.metavar or parameter.name.upper()
            parameter.display_type_rich = lambda ctx: None
        elif parameter.metavar is not None:
            continue
        elif parameter.is_flag:
            parameter.metavar = ""
        elif hasattr(parameter, "display_type"):  # older versions of Typer have words already
            type_name = parameter.display_type(context).strip("<>").removesuffix(" range")
            parameter.metavar = _VALUE_NAMES.get(type_name, type_name)
    return parameters
