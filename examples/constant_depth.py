"""The smallest external depth model: it puts every pixel at the same distance. Copy it to wrap a real model."""

import pathlib
import sys

import numpy as np
from protocol import serve  # pyright: ignore[reportMissingImports]


def load():
    """Runs once. Load your network here, and return it."""
    return lambda images: np.ones((len(images), 48, 64), np.float32)


def annotate(model, request):
    """Runs for each clip, and writes its labels."""
    images = sorted(pathlib.Path(request["image_dir"]).glob("*.png"))
    np.savez(pathlib.Path(request["out"]) / "labels.npz", z=model(images), metric=False)


if __name__ == "__main__":
    sys.exit(serve(load, annotate))
