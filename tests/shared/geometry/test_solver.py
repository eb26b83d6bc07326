"""The robust solver, on lines whose parameters are known."""

import torch

from shared.geometry import solver

TRUE = torch.tensor([[2.0, -1.0], [0.5, 3.0]], dtype=torch.float64)
X = torch.stack((torch.linspace(0, 1, 50), torch.ones(50)), -1).double()


def fit(y: torch.Tensor, scale: float | None, weight: torch.Tensor | float = 1.0) -> torch.Tensor:
    def linearize(line: torch.Tensor) -> list[solver.Term]:
        return [solver.Term(residual=(y - line @ X.T)[..., None], jacobian=X[:, None], weight=weight, scale=scale)]

    return solver.solve(torch.zeros_like(TRUE), linearize, torch.add, iterations=20)


def test_the_kernel_ignores_outliers_that_bend_plain_least_squares() -> None:
    y = TRUE @ X.T
    y[:, ::5] += 10
    assert (fit(y, scale=0.1) - TRUE).abs().max() < 0.01
    assert (fit(y, scale=None) - TRUE).abs().max() > 1


def test_a_problem_without_measurements_stays_and_leaves_the_others_alone() -> None:
    found = fit(TRUE @ X.T, scale=None, weight=torch.tensor([[0.0], [1.0]]))
    torch.testing.assert_close(found, TRUE * torch.tensor([[0], [1]]))
