"""The products with compiler-free gradients equal torch's own in every bit, so that existing runs resume unchanged."""

import pytest
import torch

from worldreel.shared import products


def result_and_gradients(function, matrix_shape, column_shape, *, autocast=False):
    generator = torch.Generator().manual_seed(0)
    inputs = [torch.randn(shape, generator=generator, requires_grad=True) for shape in (matrix_shape, column_shape)]
    with torch.autocast("cpu", enabled=autocast):
        result = function(*inputs)
    upstream = torch.randn(result.shape, generator=generator, dtype=result.dtype)
    return result, *torch.autograd.grad(result, inputs, upstream)


@pytest.mark.parametrize("autocast", [False, True])
@pytest.mark.parametrize(
    "shapes",
    [
        pytest.param(((2, 4, 1, 1, 3, 3), (2, 4, 24, 32, 3, 1)), id="a rotation for all pixels of a frame"),
        pytest.param(((2, 4, 3, 3), (2, 4, 3, 1)), id="a translation for each pose"),
        pytest.param(((2, 4, 6, 384), (2, 4, 384, 1)), id="normal equations"),
    ],
)
def test_multiply_has_the_result_and_gradients_of_torch(shapes, autocast):
    ours = result_and_gradients(products.multiply, *shapes, autocast=autocast)
    expected = result_and_gradients(torch.matmul, *shapes, autocast=autocast)

    torch.testing.assert_close(ours, expected, rtol=0, atol=0)


def test_solve_has_the_result_and_gradients_of_torch():
    shapes = (2, 4, 6, 6), (2, 4, 6, 1)

    ours = result_and_gradients(products.solve, *shapes)
    expected = result_and_gradients(torch.linalg.solve, *shapes)

    torch.testing.assert_close(ours, expected, rtol=0, atol=0)
