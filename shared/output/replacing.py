"""Compares a result with its replacement, so that no commit replaces a result by a worse one.

Some inputs are optional: without its source video, a clip is still exported, but at a lower resolution. A command therefore
states which optional inputs went into each result. A replacement must have all inputs that the existing result had.
"""

from collections.abc import Collection, Iterable

from ..errors import InputError
from .record import Result

MADE_WITH = "made_with"


class WorseResult(InputError):
    """A commit was refused, because a new result lacks inputs that the existing result was made with."""

    def __init__(self, folder: str, lost: Collection[str]) -> None:
        self.lost = " and ".join(f"the {name}" for name in sorted(lost))
        super().__init__(
            f"{folder}: was written with {self.lost}, which this command now lacks, so its files were not replaced. "
            "Restore what is missing, or choose another folder."
        )


def made_with(inputs: Iterable[str]) -> dict[str, list[str]]:
    """The facts of a result that was made with these optional inputs. Each is a noun that messages can show."""
    return {MADE_WITH: sorted(inputs)}


def find_lost_inputs(existing: Result, replacement: Result) -> set[str]:
    """The optional inputs that the existing result was made with, and its replacement was not."""
    return set(existing.facts.get(MADE_WITH, ())) - set(replacement.facts.get(MADE_WITH, ()))
