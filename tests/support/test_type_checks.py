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
    """Each in a function of its own, because only the first calls are checked for certain."""

    def shaped(pose: Float[np.ndarray, "4 4"]) -> None: ...

    def plain(count: int) -> None: ...

    for function, argument in ((shaped, np.eye(3)), (plain, "3")):
        with pytest.raises((TypeError, BeartypeCallHintParamViolation)):
            type_checks.jaxtyped(function, typechecker=beartype)(argument)
