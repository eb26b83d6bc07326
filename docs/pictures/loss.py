"""Converts the loss curves of a run of the recipe `tiny` into the picture of docs/train.md.

worldreel train build/docs-inputs/out build/run   # `make docs-check` writes that dataset folder
python docs/pictures/loss.py build/run
"""

import sys
from pathlib import Path

from PIL import Image

if __name__ == "__main__":
    Image.open(Path(sys.argv[1], "loss.png")).convert("RGB").save(Path(__file__).with_suffix(".webp"), quality=80)
