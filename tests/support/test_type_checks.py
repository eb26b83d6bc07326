"""The checks of shapes, which every test relies on, are at work."""

import inspect

import numpy as np
import pytest
from beartype import beartype
from beartype.roar import BeartypeCallHintParamViolation
from jaxtyping import Float

from tests.support import type_checks
from worldreel.shared import camera


def test_functions_are_checked() -> None:
    assert inspect.unwrap(camera.invert) is not camera.invert


def test_wrong_shapes_and_wrong_types_are_refused() -> None:
    """The run-time type checker rejects a wrong array shape and a wrong argument type.

    Each case has its own function, because only a function's first calls are always checked.
    """

    def shaped(pose: Float[np.ndarray, "4 4"]) -> None: ...

    def plain(count: int) -> None: ...

    for function, argument in ((shaped, np.eye(3)), (plain, "3")):
        with pytest.raises((TypeError, BeartypeCallHintParamViolation)):
            type_checks.jaxtyped(function, typechecker=beartype)(argument)
