"""Tables for the terminal and for Markdown pages."""

from collections.abc import Iterable, Mapping, Sequence

Rows = Iterable[Sequence[object]]


def text(head: Sequence[str], rows: Rows) -> str:
    """Formats a plain-text table with right-aligned columns."""
    lines = [[str(cell) for cell in row] for row in (head, *rows)]
    widths = [max(map(len, column)) for column in zip(*lines)]
    return "\n".join("  ".join(cell.rjust(width) for cell, width in zip(line, widths)).rstrip() for line in lines)


def markdown(head: Sequence[str], rows: Rows) -> str:
    return "\n".join(f"| {' | '.join(map(str, row))} |" for row in (head, ("---",) * len(head), *rows))


def cells(values: Mapping[str, float], names: Iterable[str], spec: str = ".3f") -> list[str]:
    """Formats the values of `names` as table cells in the format `spec`. A missing value becomes a dash."""
    return [format(values[name], spec) if name in values else "-" for name in names]


def percent(share: float) -> str:
    return f"{100 * share:.0f} %"


def number(value: float | None) -> str:
    return "–" if value is None else f"{value:.2g}"
