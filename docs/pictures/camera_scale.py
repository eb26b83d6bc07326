"""Draws camera-scale.webp for docs/generate.md: python docs/pictures/camera_scale.py"""

import runpy
import tempfile
from contextlib import chdir
from pathlib import Path

import numpy as np
from PIL import Image

import worldreel

PICTURES = Path(__file__).resolve().parent
ROOT = PICTURES.parents[1]
INPUTS = [(ROOT / "train/weights/rooms/room.png", "a red ball rolls away")]

rows = []
with tempfile.TemporaryDirectory() as folder, chdir(folder):
    runpy.run_path(str(ROOT / "examples/camera_path.py"))
    for scale in (1, 0.16):
        (clip,) = worldreel.generate(INPUTS, "new", camera="path.npz", camera_scale=scale)
        rows.append(np.hstack(list(clip.rgb[::4])))
Image.fromarray(np.vstack(rows)).save(PICTURES / "camera-scale.webp", quality=85)
