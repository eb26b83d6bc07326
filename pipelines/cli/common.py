"""The Typer application, and the arguments that several commands share."""

import functools
import inspect
from collections.abc import Callable
from typing import Annotated, Any, get_args

import typer

from ...shared import limits
from ...shared.errors import InputError
from ...shared.version import version
from .command_classes import Command, Group

LOCAL = "local"
"""Marks a path argument that must be on a disk, not in a bucket: `Annotated[str, LOCAL, typer.Option()]`."""
_Verbose = Annotated[bool, typer.Option("--verbose", help="Print more details.")]


class Commands(typer.Typer):
    """A Typer application that validates the arguments of each command and expands its paths before it runs."""

    def __init__(self, **options: Any) -> None:
        super().__init__(cls=Group, **options)

    def command(self, *args: Any, example: str = "", **options: Any) -> Callable[[Callable], Callable]:
        """Returns a decorator that registers a function as a command. `--help` ends with the `example`."""
        epilog = f"Example: worldreel {example}" if example else None
        register = super().command(*args, cls=Command, epilog=epilog, **options)

        def add(function: Callable[..., Any]) -> Callable[..., Any]:
            register(_with_validated_arguments(function))
            return function

        return add


def _with_validated_arguments(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wraps a command's function, so that it accepts `--verbose`, and gets its arguments validated and expanded."""
    parameters = inspect.signature(function).parameters

    @functools.wraps(function)
    def checked(*, verbose: bool, **arguments: Any) -> Any:
        return function(**{name: _validate_argument(value, parameters[name]) for name, value in arguments.items()})

    verbose = inspect.Parameter("verbose", inspect.Parameter.KEYWORD_ONLY, default=False, annotation=_Verbose)
    checked.__signature__ = inspect.Signature([*parameters.values(), verbose])  # pyright: ignore[reportAttributeAccessIssue]
    return checked


def _validate_argument(value: Any, parameter: inspect.Parameter) -> Any:
    """Validates a command-line argument, and returns it with `file://` and `~` expanded.

    Raises InputError if it is empty although its default is not "", if it is a URL where a local path is needed, or if
    it is a number beyond its limit.
    """
    from ...shared.files import paths

    if isinstance(value, list):
        return [_validate_argument(element, parameter) for element in value]
    if isinstance(value, int | float):
        limits.check_number(f"--{parameter.name.replace('_', '-')}", parameter.name, value)
    if not isinstance(value, str):
        return value

    name = parameter.name.strip("_").upper()
    if not value and parameter.default != "":  # with an unset variable, "$OUT" would be the root of the disk
        raise InputError(f"{name} is empty, expected a value")
    value = paths.expand(value)
    if LOCAL in get_args(parameter.annotation):
        paths.require_local(value, name)
    return value


UsageError: Any = typer.BadParameter.__base__
"""The base class of all errors in a command line. Typer has no public name for it."""

app = Commands(
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    help="Turn videos into clips with depth, cameras, flow, scene flow and motion masks, "
    "and train a WorldReel model on them.",
)

# The titles of the panels that `worldreel --help` shows below the three main commands.
RESULTS = "Use clips and models"
MORE = "Measure and set up"
evaluate_app = Commands(no_args_is_help=True, help="Measure labels, thresholds and models, and run experiments.")
app.add_typer(evaluate_app, name="evaluate", rich_help_panel=MORE)
tools_app = Commands(
    no_args_is_help=True, help="Add captions, embeddings or scores; fetch weights; list datasets; check a cluster."
)
app.add_typer(tools_app, name="tools", rich_help_panel=MORE)


def set_option(example: str, listed_by: str = "") -> Any:
    more = f" `worldreel config {listed_by}` lists all options." if listed_by else ""
    return typer.Option(
        "--set", metavar="NAME=VALUE", help=f"Change one option, for example --set {example}. May be repeated.{more}"
    )


Source = Annotated[
    str,
    typer.Argument(
        help="A video, a folder, a glob pattern, a list of videos (.txt, .csv, .jsonl, "
        ".parquet), an s3:// or gs:// address, or a dataset as KIND:FOLDER (see `worldreel tools datasets`)."
    ),
]
Out = Annotated[str, typer.Argument(help="The dataset folder: a local path, or an s3:// or gs:// address.")]
Clip = Annotated[
    str | None, typer.Argument(help="The ID of the clip. Default: the most reliable clip that curate kept.")
]
SetAnnotate = Annotated[list[str], set_option("cut.fps=12", "annotate")]
SetCurate = Annotated[list[str], set_option("keep=pass", "curate")]
SetTrain = Annotated[list[str], set_option("batch=4", "train")]
SetSweep = Annotated[list[str], set_option("strictness='[0,1,2]'")]
SetProtocol = Annotated[list[str], set_option("depth.fit=none")]
CurateWith = Annotated[
    str, typer.Option("--recipe", help="The `curate` settings to use: `default`, or the path of a .yaml recipe.")
]
JudgeWith = "The recipe of `annotate` that labels the generated videos."
Address = Annotated[
    str | None, typer.Option(help="The address of a running Ray cluster. Default: work on this machine.")
]
Kept = Annotated[bool, typer.Option("--kept", help="Use only the clips and frames that `worldreel curate` kept.")]
Workers = Annotated[int | None, typer.Option(min=1, help="The number of worker processes. Default: one per CPU core.")]
Inline = Annotated[
    bool,
    typer.Option(
        "--inline", help="Do all work in this process instead of in worker processes. This helps with debugging."
    ),
]
Json = Annotated[str | None, typer.Option("--json", metavar="FILE", help="Also write all numbers to this JSON file.")]


def _print_version(asked: bool) -> bool:
    if asked:
        print(f"worldreel {version()}")
        raise typer.Exit
    return asked


@app.callback()
def _options(
    _: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Print the version and exit.")
    ] = False,
) -> None:
    """The options that belong to no command."""
