"""Runs Depth Anything 3 in its own environment: `python run_depth_anything_3.py [HUB_ID]`."""

# pyright: reportMissingImports=false
import pathlib
import sys

import numpy as np
from protocol import serve


def load():
    import torch
    from depth_anything_3.api import DepthAnything3

    name = sys.argv[1] if len(sys.argv) > 1 else "depth-anything/DA3-BASE"
    return DepthAnything3.from_pretrained(name).to("cuda" if torch.cuda.is_available() else "cpu")


def annotate(model, request):
    """Runs Depth Anything 3 on a request's frames, and saves their depth and any cameras to `labels.npz`."""
    images = sorted(map(str, pathlib.Path(request["image_dir"]).glob("*.png")))
    prediction = model.inference(images)

    # `is_metric` is 1 for the nested models. Others give 0, or an empty dictionary.
    labels = {"z": prediction.depth, "metric": bool(getattr(prediction, "is_metric", False))}
    if prediction.extrinsics is not None:  # cam_from_world, 3x4; models for single images have none
        cam_from_world = np.tile(np.eye(4), (len(images), 1, 1))
        cam_from_world[:, :3] = prediction.extrinsics
        k = prediction.intrinsics
        labels["world_from_cam"] = np.linalg.inv(cam_from_world)
        labels["intrinsics"] = np.stack((k[:, 0, 0], k[:, 1, 1], k[:, 0, 2], k[:, 1, 2]), axis=1)
    np.savez(pathlib.Path(request["out"]) / "labels.npz", **labels)


if __name__ == "__main__":
    sys.exit(serve(load, annotate))
