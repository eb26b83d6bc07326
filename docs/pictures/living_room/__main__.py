"""Writes the video: `python -m docs.pictures.living_room room.mp4`."""

import sys
from pathlib import Path

import numpy as np

from worldreel.shared.shards import codecs

from . import scene, shading

world = scene.build_world()
frames = np.stack([shading.render(world, t) for t in range(len(scene.SECONDS))])
Path(sys.argv[1]).write_bytes(codecs.encode_rgb(frames, scene.FPS, crf=14))
