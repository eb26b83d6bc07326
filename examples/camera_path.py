"""Writes path.npz, in which the camera moves 1.5 units to the right: python examples/camera_path.py"""

import numpy as np

poses = np.tile(np.eye(4), (17, 1, 1))  # one camera-to-world matrix for each frame
poses[:, 0, 3] = np.linspace(0, 1.5, 17)
np.savez("path.npz", poses=poses, intrinsics=[170, 170, 96, 64])  # fx, fy, cx, cy in pixels
