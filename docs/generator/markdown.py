"""Pieces of Markdown that read the same on GitHub and in mkdocs."""

import inspect
import re
from collections.abc import Iterable, Sequence


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Formats a Markdown table. Returns an empty string if there are no rows."""
    lines = [_row(row) for row in rows]
    return "\n".join((_row(header), "|---" * len(header) + "|", *lines)) if lines else ""


def _row(cells: Sequence[str]) -> str:
    return "| " + " | ".join(" ".join(cell.split()).replace("|", "\\|") for cell in cells) + " |"


def link(heading: str, text: str = "") -> str:
    """Formats a link to a heading of the same page."""
    anchor = re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")
    return f"[{text or heading}](#{anchor})"


def summary(documented: type) -> str:
    """Returns the first paragraph of a class's own docstring. The rest is written for those who change the class."""
    return inspect.cleandoc(documented.__doc__ or "").partition("\n\n")[0]
