"""The rigid motion of a moving object is fitted with the right derivatives."""

import numpy as np

from worldreel.annotate.depth.scene_layers import steps


def test_the_jacobian_equals_finite_differences() -> None:
    points = np.random.default_rng(0).uniform((-1, -1, 2), (1, 1, 4), (5, 3))
    centered = points - points.mean(0)

    def project(update: np.ndarray) -> np.ndarray:
        moved = points + np.cross(update[:3], centered) + update[3:]
        return moved[:, :2] / moved[:, 2:]

    jacobian = steps._differentiate_projection(centered, project(np.zeros(6)), points[:, 2])

    expected = np.stack([(project(step) - project(-step)) / 2e-6 for step in 1e-6 * np.eye(6)], -1)
    np.testing.assert_allclose(jacobian, expected, atol=1e-7)
