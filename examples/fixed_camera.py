"""An external model that reports a fixed camera."""

import sys
from pathlib import Path

import numpy as np
from protocol import serve  # pyright: ignore[reportMissingImports]


def load():
    """Runs once. Load your network here, and return it."""
    return lambda images: [np.eye(4)] * len(images)


def annotate(model, request):
    """Runs for each clip, and writes its labels."""
    images = sorted(Path(request["image_dir"]).glob("*.png"))
    intrinsics = [request.get("intrinsics", (600, 600, 360, 240))] * len(images)
    np.savez(Path(request["out"]) / "labels.npz", world_from_cam=model(images), intrinsics=intrinsics)


if __name__ == "__main__":
    sys.exit(serve(load, annotate))
