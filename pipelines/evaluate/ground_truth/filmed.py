"""What is known about a filmed sequence, whichever dataset it comes from."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

from annotate.datasets import reading
from shared import files
from shared.errors import InputError
from shared.shards import codecs

PerFrame = Mapping[int, Callable[[], np.ndarray]]
"""For each frame number that has a label, a function that reads it. A label covers the whole frame, at any resolution."""


@dataclass(frozen=True, kw_only=True, eq=False)
class GroundTruth:
    """Labels by the frame numbers of the video. Any label may be missing for any frame."""

    height: int
    width: int
    world_from_cam: Mapping[int, np.ndarray] = field(default_factory=dict)
    """In meters, with the axes of OpenCV."""
    focal_px: float | None = None
    """The horizontal focal length, in pixels of the video."""
    depth: PerFrame = field(default_factory=dict)
    """In meters along the optical axis; 0 where it is unknown."""
    dynamic: PerFrame = field(default_factory=dict)
    static: bool = False
    """Whether it is known that nothing in the scene moves."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Filmed:
    """One sequence: either a video, or images with their frame rate."""

    name: str
    video: Path | None = None
    images: Sequence[Path] = ()
    fps: float = 0.0
    ground_truth: Callable[[], GroundTruth] | None = None
    """Reads the ground truth; None if there is none."""

    def write_video(self, folder: Path, max_images: int) -> Path:
        """Makes a video in `folder` that is named after the sequence: a link to its video, or its first images as H.264."""
        if self.video is not None:
            link = folder / f"{self.name}{self.video.suffix}"
            link.symlink_to(self.video.resolve())
            return link
        frames = [reading.read_rgb(str(path)) for path in self.images[:max_images]]
        for path, frame in zip(self.images, frames):
            if frame.shape != frames[0].shape:
                raise InputError(f"{path}: has the shape {frame.shape}, expected {frames[0].shape} as the first image")
        path = folder / f"{self.name}.mp4"
        files.write_whole(path, codecs.encode_rgb(np.stack(frames), self.fps))
        return path
