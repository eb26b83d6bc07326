"""Reduces the labels of an excerpt to a small summary, in which all its edited versions can be compared."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from tests.benchmarks.stability.edits import Excerpt
from worldreel.shared import files
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.labels.weights import LabelWeights

LABELS = ("cameras", "depth", "dynamic")
FAILED = "failed"
GRID = (60, 96)
"""The rows and columns at which all versions of an excerpt are sampled, in the frame of the unedited one."""
_MIRROR = np.diag((-1.0, 1, 1, 1))


@dataclass(frozen=True, kw_only=True, eq=False)
class Outcome:
    """A clip's labels and verdict, converted to the frames and the pixels of the unedited excerpt."""

    verdict: str
    """`kept`, `flagged` if it is kept with a lower weight, `not kept`, `no clip`, or `FAILED`."""
    trusted: tuple[str, ...] = ()
    """Those of `LABELS` that `curate` excludes in no frame."""
    flags: str = ""
    frames: np.ndarray = field(default_factory=lambda: np.zeros(0, int))
    world_from_cam: np.ndarray = field(default_factory=lambda: np.zeros((0, 4, 4)))
    """The unit is the median depth."""
    focal_px: np.ndarray = field(default_factory=lambda: np.zeros(0))
    z: np.ndarray = field(default_factory=lambda: np.zeros((0, *GRID)))
    """It is 0 where there is no depth."""
    dynamic: np.ndarray = field(default_factory=lambda: np.zeros((0, *GRID), bool))
    static: np.ndarray = field(default_factory=lambda: np.zeros((0, *GRID), bool))
    """What is trained as static: neither dynamic, nor unknown, nor an overlay."""
    is_shown: np.ndarray = field(default_factory=lambda: np.zeros(GRID, bool))
    """The points that the clip's crop includes."""

    @classmethod
    def of(cls, clip: AnnotatedClip, selected: Mapping[str, Any], excerpt: Excerpt) -> "Outcome":
        """Summarizes a clip that was cut from `excerpt`, with its row of the selection."""
        size = clip.shape[1:]
        frames, times = np.unique(excerpt.originals[clip.frames], return_index=True)
        centers = np.dstack(np.meshgrid(np.arange(GRID[1]), np.arange(GRID[0]))) + 0.5
        in_excerpt = excerpt.locate(centers / GRID[::-1] * excerpt.painted.shape[::-1])
        uv = np.nan_to_num(clip.source_map.from_source(in_excerpt, size), nan=-1)
        column, row = np.moveaxis(uv.clip(0, np.subtract(size[::-1], 1)).astype(int), -1, 0)

        weights = LabelWeights(clip)
        z = (clip.depth.z * weights.has_depth)[times][:, row, column]
        poses = clip.cameras.world_from_cam[times]
        poses[:, :3, 3] /= np.median(z[z > 0]) if z.any() else 1
        return cls(
            verdict="not kept" if not selected["keep"] else "flagged" if selected["weight"] < 1 else "kept",
            trusted=tuple(label for label in LABELS if label in (selected["trusted"] or ())),
            flags=clip.cameras.degenerate or "",
            frames=frames,
            world_from_cam=_MIRROR @ poses @ _MIRROR if excerpt.is_mirrored else poses,
            focal_px=clip.cameras.intrinsics[times, 0] * clip.source_map.window[2] / size[1],
            z=z,
            dynamic=weights.is_dynamic[times][:, row, column],
            static=weights.is_static[times][:, row, column],
            is_shown=((uv >= 0) & (uv < size[::-1])).all(-1),
        )

    @property
    def unknown(self) -> np.ndarray:
        """What is trained neither as static nor as dynamic, including overlays."""
        return ~(self.static | self.dynamic)

    def save(self, path: Path) -> None:
        files.write_whole(path, lambda file: np.savez_compressed(file, **vars(self)))

    @classmethod
    def load(cls, path: Path) -> "Outcome":
        with np.load(path, allow_pickle=False) as stored:
            texts = {name: str(stored[name]) for name in ("verdict", "flags")}
            return cls(**dict(stored) | texts | {"trusted": tuple(stored["trusted"].tolist())})

    def describe(self) -> str:
        excluded = [label for label in LABELS if label not in self.trusted]
        return self.verdict + (f" without {'+'.join(excluded)}" if excluded and len(self.frames) else "")
