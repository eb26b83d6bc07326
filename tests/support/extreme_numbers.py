"""Lists every numeric option of the recipes and of the command line, with the extreme values that it may be given."""

import inspect
import math
from collections.abc import Iterator
from typing import Any, Literal, NamedTuple, get_args, get_origin

import typer

from docs.generator.options import ROOTS, subgroups_of
from worldreel.pipelines import cli
from worldreel.shared import limits
from worldreel.shared.config import Config

_REQUIRED_VALUES = {"command": "[absent]", "url": "http://127.0.0.1:1/v1", "model": "absent"}
"""Values for the options without a default. Such methods are only configured, and never run."""


class Option(NamedTuple):
    command: str
    name: str
    """A dotted path for `--set`, or an option of the command line such as `--steps`."""
    kind: type
    """`int` or `float`."""
    settings: tuple[str, ...] = ()
    """The overrides that select the method to which the option belongs, or the arguments that its command requires."""
    template: str = "{}"
    """How a number is written as the option's value, such as `[{}]` for a list."""

    @property
    def limit(self) -> limits.Magnitudes:
        return limits.magnitudes_of(self.name.rpartition(".")[2].removeprefix("--").replace("-", "_"))

    def beyond_limit(self) -> list[float]:
        integers: list[float] = [2 * int(self.limit.most), -(10**50)]
        return integers if self.kind is int else [*integers, 1e308, 1e-300, math.inf, math.nan]

    def at_limit(self) -> list[float]:
        most = int(self.limit.most)
        return [most, -most, 0] if self.kind is int else [most, -most, 0, self.limit.least]

    def overrides(self, value: float) -> list[str]:
        return [*self.settings, f"{self.name}={self.template.format(value)}"]

    def arguments(self, value: float) -> list[str]:
        if self.name.startswith("--"):
            return [f"{self.name}={value}"]
        return [f"--set={override}" for override in self.overrides(value)]


def of_recipes() -> list[Option]:
    """Lists the numeric options of all recipes. A class of options that occurs in several places is listed once."""
    seen = set[type[Config]]()
    return [option for command, root in ROOTS.items() for option in _of_group(command, root, "", (), seen)]


def _of_group(
    command: str, group: type[Config], prefix: str, settings: tuple[str, ...], seen: set[type[Config]]
) -> Iterator[Option]:
    seen.add(group)
    required = (name for name, field in group.model_fields.items() if field.is_required() and name in _REQUIRED_VALUES)
    settings = (*settings, *(f"{prefix}{name}={_REQUIRED_VALUES[name]}" for name in required))

    for name, field in group.model_fields.items():
        subgroups = subgroups_of(field)
        containers = {get_origin(part) for part in _parts(field.annotation)}
        if not subgroups and (kind := _number_type(field.annotation)):
            length = len(field.default) if isinstance(field.default, tuple) else 1
            entries = ", ".join(["{0}"] * max(length, 1))
            template = "{{a: {}}}" if dict in containers else f"[{entries}]" if tuple in containers else "{}"
            yield Option(command, prefix + name, kind, settings, template)

        path = f"{prefix}{name}.0" if tuple in containers else prefix + name
        for subgroup in subgroups:
            choice = [f"{path}.kind={subgroup.model_fields['kind'].default}"] if len(subgroups) > 1 else []
            if subgroup not in seen:
                yield from _of_group(command, subgroup, f"{path}.", (*settings, *choice), seen)


def of_command_line() -> list[Option]:
    return list(_of_command(typer.main.get_command(cli.app), ()))


def _of_command(command: Any, words: tuple[str, ...]) -> Iterator[Option]:
    if hasattr(command, "commands"):
        for name, subcommand in command.commands.items():
            yield from _of_command(subcommand, (*words, name))
        return

    parameters = inspect.signature(inspect.unwrap(command.callback)).parameters
    required = tuple(
        "absent" if parameter.param_type_name == "argument" else f"{parameter.opts[0]}=absent"
        for parameter in command.params
        if parameter.required
    )
    for name, parameter in parameters.items():
        if kind := _number_type(parameter.annotation):
            yield Option(" ".join(words), f"--{name.replace('_', '-')}", kind, required)


def _number_type(annotation: Any) -> type | None:
    return next((kind for kind in (float, int) if kind in _parts(annotation)), None)


def _parts(annotation: Any) -> list[Any]:
    """Lists a type annotation and all that are nested in it."""
    arguments = () if get_origin(annotation) is Literal else get_args(annotation)
    return [annotation, *(part for argument in arguments for part in _parts(argument))]
