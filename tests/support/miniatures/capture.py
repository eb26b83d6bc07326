"""The miniature scene as a capture of nerfstudio."""

import json
from pathlib import Path

import numpy as np

from tests.support.miniatures import drawing


def write(root: Path) -> drawing.Truth:
    """Writes a tiny nerfstudio capture with depth in millimeters, and returns its ground truth.

    To test sorting, `transforms.json` lists the frames in reverse, and images are numbered from 8 without zero padding.
    """
    true = drawing.true("dolly")
    frames = []
    for t, pose in enumerate(true.world_from_cam):
        image = f"rgb/{t + 8}.png"
        depth = f"depth/{t + 8}.png"
        drawing.image(root / image, true.clip.rgb[t])
        drawing.image(root / depth, np.rint(true.z[t] * 1000).astype(np.uint16))
        matrix = (pose * (1, -1, -1, 1)).tolist()
        frames.append({"file_path": image, "depth_file_path": depth, "transform_matrix": matrix})

    camera = {"fl_x": true.k[0, 0], "fl_y": true.k[1, 1], "cx": true.k[0, 2], "cy": true.k[1, 2]}
    content = camera | {"w": drawing.WIDTH, "h": drawing.HEIGHT, "frames": frames[::-1]}
    drawing.text(root / "transforms.json", json.dumps(content))
    return true
