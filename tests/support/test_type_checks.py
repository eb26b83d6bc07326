"""Checks that the run-time checks of types and shapes, on which all tests rely, are active."""

import inspect

import numpy as np
import pytest
from beartype import beartype
from beartype.roar import BeartypeCallHintParamViolation, BeartypeCallHintViolation
from jaxtyping import Float

from tests.support import type_checks
from worldreel.shared import camera


def test_worldreel_functions_are_wrapped_by_the_type_checker() -> None:
    assert inspect.unwrap(camera.invert) is not camera.invert


def test_type_checker_rejects_wrong_shapes_and_types() -> None:
    """Each case has its own function, because only a function's first calls are always checked."""

    def shaped(pose: Float[np.ndarray, "4 4"]) -> None: ...

    def plain(count: int) -> None: ...

    for function, argument in ((shaped, np.eye(3)), (plain, "3")):
        with pytest.raises((TypeError, BeartypeCallHintParamViolation)):
            type_checks.jaxtyped(function, typechecker=beartype)(argument)


def zeros(rows: Float[np.ndarray, " n"], *, more: Float[np.ndarray, " n"] | None, size: int) -> Float[np.ndarray, " n"]:
    return np.zeros(size)


@pytest.mark.parametrize(("more", "size"), [(np.zeros(3), 2), (None, 3)], ids=["keyword argument", "result"])
def test_a_named_axis_has_one_size_in_all_arguments_and_the_result(more: np.ndarray | None, size: int) -> None:
    checked = type_checks.jaxtyped(zeros, typechecker=beartype)

    assert checked(np.zeros(5), more=np.zeros(5), size=5).shape == (5,)
    with pytest.raises((TypeError, BeartypeCallHintViolation)):
        checked(np.zeros(2), more=more, size=size)


def describe(count: int | None, names: list[str] | None = None, *, scale: float = 1.0) -> str | None:
    return names[0] if names else count


@pytest.mark.parametrize(
    ("arguments", "options"),
    [(("3",), {}), ((None, [3]), {}), ((None,), {"names": "a"}), ((None,), {"scale": "1"}), ((3,), {})],
    ids=["union", "item", "keyword", "keyword only", "result"],
)
def test_unions_and_containers_reject_other_types(arguments: tuple, options: dict) -> None:
    checked = type_checks.jaxtyped(describe, typechecker=beartype)

    assert checked(3, ["a"], scale=2) == "a"
    with pytest.raises((TypeError, BeartypeCallHintViolation)):
        checked(*arguments, **options)
