"""Finds the ground truth of an image among the scenes that the test has saved in the folder `TRUE_SCENES`."""

import functools
import math
import os
from dataclasses import dataclass
from pathlib import Path

import cv2
import numpy as np

SLAM_PIXELS = 384 * 512
"""ViPE's SLAM resizes frames to about this area, and then crops them around the center to multiples of 8."""


@dataclass(frozen=True)
class Frame:
    scene: dict
    """The arrays that `tests.external.scenes.save` describes."""
    t: int

    @property
    def size(self):
        return self.scene["rgb"].shape[1:3]

    def locate(self, size):
        """Returns the scale and the offset, as (x, y), that convert this frame's pixels to those of a view of it."""
        if tuple(size) == self.size:
            return np.ones(2), np.zeros(2)
        resized = (np.array(self.size) * math.sqrt(SLAM_PIXELS / math.prod(self.size))).astype(int)
        return (resized / self.size)[::-1], -((resized - size) // 2)[::-1]

    def focal_px(self, size):
        scale, _ = self.locate(size)
        return self.scene["intrinsics"][0] * scale[0]

    def view(self, name, size):
        """Returns this frame's map `name` as it appears in an image of `size`, which ViPE may have resized."""
        scale, offset = self.locate(size)
        columns = (np.arange(size[1]) + 0.5 - offset[0]) / scale[0]
        rows = (np.arange(size[0]) + 0.5 - offset[1]) / scale[1]
        return self.scene[name][self.t][np.ix_(rows.astype(int), columns.astype(int))]


@functools.cache
def list_frames():
    scenes = [dict(np.load(path)) for path in sorted(Path(os.environ["TRUE_SCENES"]).glob("*.npz"))]
    return [Frame(scene, t) for scene in scenes for t in range(len(scene["rgb"]))]


@functools.cache
def list_thumbnails(size):
    return np.stack([shrink(frame.view("rgb", size)) for frame in list_frames()])


def shrink(rgb):
    return cv2.resize(np.ascontiguousarray(rgb, np.float32), (48, 32), interpolation=cv2.INTER_AREA)


def recognize(rgb):
    """Returns the index in `list_frames` of the frame that an image (H W 3, from 0 to 255) resembles most."""
    differences = list_thumbnails(tuple(rgb.shape[:2])) - shrink(np.asarray(rgb))
    return int(np.square(differences).mean((1, 2, 3)).argmin())


def find(rgb):
    return list_frames()[recognize(rgb)]
