"""Functions whose work can be ordered early and collected late, so that the caller does other work in between."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any


@dataclass(frozen=True)
class TwoSteps[Result]:
    """A function in two steps: `begin` takes the arguments, and returns a function that gives the result."""

    begin: Callable[..., Callable[[], Result]]

    def __call__(self, *arguments: Any, **options: Any) -> Result:
        return self.begin(*arguments, **options)()


def begin[Result](function: Callable[..., Result], *arguments: Any) -> Callable[[], Result]:
    """Takes the first step of a function, and returns the second. An ordinary function has only the second."""
    return function.begin(*arguments) if isinstance(function, TwoSteps) else partial(function, *arguments)
