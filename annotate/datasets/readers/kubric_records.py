"""Kubric's MOVi as published: TFDS records, one `tf.train.Example` per scene (Kubric, challenges/movi/movi_{a..f}.py).

Nested features have a slash in their names. Images are PNG, flow is 16-bit integers, and a range gives the values of 0
and 65535. Records name their features and types, so `features.json` and `dataset_info.json` are not needed.
"""

import re
from typing import Any

import numpy as np
from jaxtyping import Float64, Int32, UInt8, UInt16

from ....shared.errors import InputError
from .. import reading, tfrecord

_SHARD = re.compile(r".+\.tfrecord-\d+-of-\d+")


def is_shard(name: str) -> bool:
    """Matches shard names such as `movi_e-train.tfrecord-00000-of-01024`, but not unfinished downloads (`.gstmp`)."""
    return _SHARD.fullmatch(name) is not None


class MoviRecord:
    """One MOVi scene from a TFRecord file, with the same interface as a scene folder in `kubric`.

    It keeps copies of the features that it needs, not the whole record. Raises InputError if the record is truncated or
    corrupt, or has no images, depth or cameras.
    """

    def __init__(self, uri: str) -> None:
        """Reads the scene `FILE/NUMBER` from a TFRecord file: its encoded images, flow, camera and object poses."""
        shard, _, number = uri.rpartition("/")
        self.name = f"{shard}: record {number}"
        example = tfrecord.Example(tfrecord.read_record(shard, int(number)), self.name)

        self._images, self._depths = (example.byte_strings(name) for name in ("video", "depth"))
        num_frames = len(self._images)
        self.numbers = np.arange(num_frames)
        self.height, self.width = self.image(0).shape[:2]
        self._check_length("depth", len(self._depths), num_frames)
        self._segmentations = example.byte_strings("segmentations") if "segmentations" in example else None
        if self._segmentations is not None:
            self._check_length("segmentations", len(self._segmentations), num_frames)

        self._flows = {
            kind: self._reshape(kind, example.uint16s(kind), num_frames, self.height, self.width, 2)
            for kind in ("forward_flow", "backward_flow")
            if kind in example
        }
        self._ranges = {
            kind: self._reshape(f"{kind}_range", example.floats(f"metadata/{kind}_range"), 2)
            for kind in ("depth", *self._flows)
        }

        self.camera: dict[str, Any] = {
            name: float(example.floats(f"camera/{name}")[0]) for name in ("focal_length", "sensor_width")
        }
        self.camera |= {name: values[0] for name, values in self._read_poses(example, "camera", 1).items()}
        has_bodies = "instances/positions" in example
        num_bodies = len(example.floats("instances/positions")) // (3 * num_frames) if has_bodies else 0
        bodies = self._read_poses(example, "instances", num_bodies) if num_bodies else {}
        self.bodies = [{name: values[body] for name, values in bodies.items()} for body in range(num_bodies)]
        self.fps: float | None = None

    def _read_poses(self, example: tfrecord.Example, owner: str, count: int) -> dict[str, Float64[np.ndarray, "N T C"]]:
        """Reads the positions and quaternions of `count` objects in every frame. `owner` is "camera" or "instances"."""
        shapes = {"positions": (count, len(self.numbers), 3), "quaternions": (count, len(self.numbers), 4)}
        return {
            name: self._reshape(f"{owner}/{name}", example.floats(f"{owner}/{name}").astype(np.float64), *shape)
            for name, shape in shapes.items()
        }

    def _reshape(self, name: str, values: np.ndarray, *shape: int) -> np.ndarray:
        self._check_length(name, len(values), int(np.prod(shape)))
        return values.reshape(shape)

    def _check_length(self, feature: str, length: int, expected: int) -> None:
        if length != expected:
            message = f"feature {feature} has {length} values, expected {expected}"
            raise InputError(f"{self.name}: {message} ({len(self.numbers)} frames of {self.width} x {self.height})")

    def image(self, number: int) -> UInt8[np.ndarray, "H W 3"]:
        return reading.decode_rgb(self._images[number], f"{self.name}: frame {number}")

    def depth(self, number: int) -> UInt16[np.ndarray, "H W"]:
        name = f"{self.name}: depth {number}"
        z = reading.decode_pixels(self._depths[number], name)
        if z.dtype != np.uint16 or z.shape != (self.height, self.width):
            raise InputError(f"{name} is {z.dtype} {z.shape}, expected uint16 {(self.height, self.width)}")
        return z

    def segmentation(self, number: int) -> Int32[np.ndarray, "H W"] | None:
        if self._segmentations is None:
            return None
        name = f"{self.name}: segmentation {number}"
        return reading.decode_pixels(self._segmentations[number], name).astype(np.int32)

    def flow(self, kind: str, number: int) -> UInt16[np.ndarray, "H W 2"] | None:
        return self._flows[kind][number] if kind in self._flows else None

    def range(self, kind: str) -> tuple[float, float]:
        low, high = self._ranges[kind]
        return float(low), float(high)
