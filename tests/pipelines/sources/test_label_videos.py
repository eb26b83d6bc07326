"""A video is left out as a label only if both its name and its frames say so."""

from pathlib import Path

import cv2
import numpy as np
import pytest

from tests.support import videos
from tests.support.disturbances import panning
from worldreel.pipelines import sources

NUM_FRAMES = 17
ORIGINAL = panning(NUM_FRAMES, 96, 128)
OTHER_SCENE = panning(NUM_FRAMES, 96, 128, seed=1)
NUMBERS = np.arange(NUM_FRAMES)[:, None, None, None]
FADE_IN = np.minimum(NUMBERS / 8, 1)
DISK = cv2.circle(np.zeros((96, 128, 3), np.uint8), (64, 48), 30, (255, 255, 255), cv2.FILLED)
DEPTH = np.add.outer(np.arange(96), np.arange(128))[..., None]

FOOTAGE = {
    "fades in from black": OTHER_SCENE * FADE_IN,
    "fades in from white": 255 - OTHER_SCENE * FADE_IN,
    "begins with a title": np.where(NUMBERS < 8, DISK, OTHER_SCENE),
    "is dark": OTHER_SCENE // 20,
    "is blurred in dim red light": DEPTH * (0.6, 0.1, 0.05),
    "is gray": OTHER_SCENE[..., :1],
    "has a white background": np.where(DISK, OTHER_SCENE, 255),
    "has a green background": np.where(DISK, OTHER_SCENE, (0, 177, 64)),
    "has a black background": np.where(DISK, OTHER_SCENE, 0),
}
LABELS = {
    "depth that fades in": DEPTH * FADE_IN,
    "a mask that is empty at first": DISK * (NUMBERS > 8),
    "a skeleton": cv2.line(np.zeros_like(DISK), (40, 20), (70, 80), (255, 80, 0), 2),
}


def list_videos(folder: Path, frames_by_name: dict[str, np.ndarray]) -> set[str]:
    """Writes these videos, and returns the names of those that count as footage."""
    for name, frames in frames_by_name.items():
        (folder / name).parent.mkdir(exist_ok=True)
        rgb = np.ascontiguousarray(np.broadcast_to(frames, ORIGINAL.shape), np.uint8)
        videos.write(folder / f"{name}.mp4", rgb, options={"preset": "veryfast"})
    return {Path(entry.uri).relative_to(folder).with_suffix("").as_posix() for entry in sources.entries(str(folder))}


@pytest.mark.parametrize("kind", FOOTAGE)
def test_footage_that_is_named_like_a_label_is_kept(kind: str, tmp_path: Path) -> None:
    assert list_videos(tmp_path, {"river": ORIGINAL, "river_edge": FOOTAGE[kind]}) == {"river", "river_edge"}


@pytest.mark.parametrize("kind", LABELS)
def test_mostly_blank_depth_mask_or_skeleton_video_is_skipped(kind: str, tmp_path: Path) -> None:
    assert list_videos(tmp_path, {"walk": ORIGINAL, "walk_labels": LABELS[kind]}) == {"walk"}


@pytest.mark.parametrize(
    ("footage", "label"),
    [
        ("train/kitchen", "control/kitchen"),
        ("target/1", "conditioning_videos/1"),
        ("walk", "walk_reference"),
        ("remote_control", "remote_control_depth"),
    ],
)
def test_controlnet_style_conditioning_videos_are_skipped(footage: str, label: str, tmp_path: Path) -> None:
    assert list_videos(tmp_path, {footage: ORIGINAL, label: DEPTH}) == {footage}
