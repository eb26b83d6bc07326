"""The parts of loop closing in which half a pixel would go unnoticed in a whole shot."""

from types import SimpleNamespace
from typing import Any

import numpy as np
import torch

from worldreel.annotate.cameras.geometry.keyframes import point_grid
from worldreel.annotate.joining.loops import LoopFinder


def test_a_point_of_the_grid_is_unprojected_with_its_own_depth() -> None:
    size = 48, 64
    grid, points = point_grid(size, 8)
    z = np.random.default_rng(0).uniform(1, 5, grid).astype(np.float32)
    finder: Any = SimpleNamespace(
        _graph=SimpleNamespace(problem=SimpleNamespace(grid=grid)),
        _lens=SimpleNamespace(size=size, to_pinhole=torch.clone),
        _inverse_depth=[1 / z],
        _intrinsics=np.array([50.0, 50, 32, 24]),
    )

    np.testing.assert_allclose(LoopFinder._unproject(finder, 0, points)[:, 2], z.ravel(), rtol=1e-4)
