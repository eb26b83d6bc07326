"""The reference of limits, from the table in `worldreel.shared.limits`."""

from collections.abc import Iterator

from worldreel.shared import limits

from . import source
from .markdown import table

_INTRODUCTION = """\
This page lists the limits on the size of inputs. They are far above ordinary use, and keep a damaged file or a
typing error from exhausting memory. An input beyond a limit is refused from its header or its value, before it is
decoded. In `annotate`, only that video or row fails."""
_NUMBERS = """\
Each option has its own range, which [Options](options.md) and [Commands](commands.md) show. In addition, a number
in a recipe, in `--set` or on the command line must be 0 or have a magnitude in this table, so it cannot be infinite
or NaN. The limit goes by the last part of the name: `fps` stands for `cut.fps` and `--fps`. The column `fps` of a
list has the limit of `folder_fps`. These limits do not apply to a plug-in's own options, or to the options that a
folder has stored."""
_OTHERS = """\
`export --size` takes 16 to 9,999 pixels per side, and `generate --steps` at most 1,000 steps. The clips of
`annotate` must fit on the free disk, and a generated video in main memory. JSON may be nested as deeply as Python's
limit on recursion allows."""


def blocks() -> Iterator[str]:
    """Yields the Markdown blocks of the reference page that lists the limits."""
    yield "# Limits"
    yield _INTRODUCTION

    yield "## Files and sources"
    docstrings = source.attribute_docstrings(source.parse(limits))
    rows = [(text, f"{getattr(limits, name):,}") for name, text in docstrings.items() if name.startswith("MAX_")]
    yield table(("What is counted", "At most"), rows)

    yield "## Numbers in options"
    yield _NUMBERS
    rows = [(", ".join(f"`{name}`" for name in names), str(limit)) for names, limit in limits.NUMBERS_BY_NAME.items()]
    yield table(("Option", "Magnitude"), [*rows, ("Any other number", str(limits.ANY_NUMBER))])
    yield _OTHERS
