"""The conventions in which tools store camera poses. A file's format rarely says which one its tool has used."""

import itertools
import re
from dataclasses import dataclass, replace

import numpy as np
from jaxtyping import Float64

from ..errors import InputError
from ..geometry import poses

_CHOICES = {
    "direction": ("camera-to-world", "world-to-camera"),
    "axes": ("opencv", "opengl"),
    "quaternion": ("xyzw", "wxyz"),
}
_FIELD_BY_WORD = {word: field for field, words in _CHOICES.items() for word in words}
_ABBREVIATIONS = {"c2w": "camera-to-world", "w2c": "world-to-camera"}
_DESCRIPTIONS = {
    "camera-to-world": "be inverted (camera-to-world)",
    "world-to-camera": "be inverted (world-to-camera)",
    "opencv": "have OpenCV's axes (y down, z forward)",
    "opengl": "have OpenGL's axes (y up, z backward)",
    "xyzw": "have quaternions with the real part last",
    "wxyz": "have quaternions with the real part first",
}


@dataclass(frozen=True, kw_only=True)
class PoseConvention:
    """Says how to read the numbers of a pose. As a text, it is a value of the column `poses_convention`."""

    direction: str = "camera-to-world"
    axes: str = "opencv"
    quaternion: str = ""
    """The order of a quaternion's parts. It is empty if the file has matrices."""

    def __str__(self) -> str:
        return f"{self.direction} {self.axes} {self.quaternion}".strip()

    def with_words(self, text: str) -> "PoseConvention":
        """Changes what a text such as `opengl wxyz` states. Matrices ignore the order of a quaternion."""
        stated = replace(self, **parse_words(text))
        return stated if self.quaternion else replace(stated, quaternion="")

    def list_others(self) -> list["PoseConvention"]:
        """Lists the other conventions that the same file could have, beginning with the most similar ones."""
        conventions = (self.with_words(" ".join(words)) for words in itertools.product(*_CHOICES.values()))
        others = [convention for convention in dict.fromkeys(conventions) if convention != self]
        return sorted(others, key=lambda other: len(self.describe_changes(other)))

    def describe_changes(self, other: "PoseConvention") -> list[str]:
        """Says how `other` differs from this convention, in phrases that can follow "the poses seem to"."""
        return [_DESCRIPTIONS[word] for word in str(other).split() if word not in str(self).split()]

    def reread(
        self, world_from_cam: Float64[np.ndarray, "N 4 4"], other: "PoseConvention"
    ) -> Float64[np.ndarray, "N 4 4"]:
        """Takes poses that were read in this convention, and returns what the same numbers mean in `other`."""
        if other == self:
            return world_from_cam

        stored = self._convert_direction(self._convert_axes(world_from_cam))
        if other.quaternion != self.quaternion:
            from scipy.spatial.transform import Rotation  # not at the top: listing a source should stay fast

            shift = -1 if other.quaternion == "wxyz" else 1
            quaternions = np.roll(Rotation.from_matrix(stored[:, :3, :3]).as_quat(), shift, axis=-1)
            stored = poses.pose(Rotation.from_quat(quaternions).as_matrix(), stored[:, :3, 3])
        return other._convert_axes(other._convert_direction(stored))

    def _convert_direction(self, matrices: np.ndarray) -> np.ndarray:
        return poses.inverse(matrices) if self.direction == "world-to-camera" else matrices

    def _convert_axes(self, matrices: np.ndarray) -> np.ndarray:
        return matrices @ poses.BLENDER_FROM_OPENCV if self.axes == "opengl" else matrices


def parse_words(text: str) -> dict[str, str]:
    """Returns the fields of `PoseConvention` that a text states. Raises InputError for unknown or opposite words."""
    fields: dict[str, str] = {}
    for typed_word in re.findall(r"[^\s,;+]+", text.lower().replace("_", "-")):
        word = _ABBREVIATIONS.get(typed_word, typed_word)
        if word not in _FIELD_BY_WORD or fields.setdefault(_FIELD_BY_WORD[word], word) != word:
            pairs = ", ".join(" or ".join(words) for words in _CHOICES.values())
            raise InputError(f"holds {text!r:.80}, expected at most one word of each pair: {pairs}")
    return fields
