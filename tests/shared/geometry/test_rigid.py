import numpy as np
from scipy.spatial.transform import Rotation

from worldreel.shared.geometry.rigid import fit_motions


def test_rigid_fit_recovers_large_rotations_and_ignores_points_with_zero_weight() -> None:
    rng = np.random.default_rng(0)
    rotations = Rotation.from_rotvec(rng.uniform(-1, 1, (20, 3))).as_matrix()
    translations = rng.normal(size=(20, 3))
    start = rng.normal(size=(20, 6, 3))
    end = start @ rotations.mT + translations[:, None]
    end[:, 0] += 5
    weights = np.tile((0, 0.1, 0.1, 0.2, 0.3, 0.3), (20, 1))

    fitted = fit_motions(start, end, weights, np.full(20, 1e-9))

    np.testing.assert_allclose(fitted[0], rotations, atol=1e-5)
    np.testing.assert_allclose(fitted[1], translations, atol=1e-5)
