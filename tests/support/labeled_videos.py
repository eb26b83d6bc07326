"""A small rendered video with its exact labels in the formats of other tools, and the command that imports it."""

from pathlib import Path

import numpy as np

from tests.support import label_writers, scene
from tests.support.command import terminal_output
from worldreel.shared import shards
from worldreel.shared.clip import AnnotatedClip

SIZE = (64, 96)
FPS = 8
OPTIONS = (
    "--recipe=embedded",
    "--set=cut.frames=5",
    f"--set=cut.fps={FPS}",
    "--set=cut.height=64",
    "--set=cut.width=96",
)


def ground_truth(frames: int = 5) -> AnnotatedClip:
    return scene.clip("lateral", frames=frames, height=SIZE[0], width=SIZE[1], focal=90.0)


def write_vipe(folder: Path, name: str = "walk", *, unit: float = 1.0, with_video: bool = True) -> Path:
    """Writes the test video's true cameras, depth and masks in ViPE's format, with lengths multiplied by `unit`."""
    truth = ground_truth()
    poses = truth.cameras.world_from_cam.copy()
    poses[:, :3, 3] *= unit
    return label_writers.write_vipe(
        folder,
        name,
        poses,
        truth.cameras.intrinsics,
        depth=truth.depth.z * unit,
        masks=truth.motion.instances,
        phrases={1: "box"},
        rgb=truth.rgb if with_video else None,
        fps=FPS,
    )


def write_video_with_pose_file(folder: Path) -> Path:
    """Writes `walk.mp4`, and beside it `walk.txt` in the format of RealEstate10K. Returns the path of the latter."""
    truth = ground_truth()
    label_writers.write_mp4(folder / "walk.mp4", truth.rgb, FPS)
    cameras = truth.cameras
    seconds = np.arange(len(truth.rgb)) / FPS
    return label_writers.write_realestate10k(
        folder / "walk.txt", cameras.world_from_cam, cameras.intrinsics, SIZE, seconds
    )


def annotate(source: object, out: object, *options: str, code: int = 0) -> str:
    """Runs `worldreel annotate`, and returns all that it prints as one line."""
    return " ".join(terminal_output("annotate", source, out, "--inline", *OPTIONS, *options, code=code).split())


def only_clip(out: object) -> AnnotatedClip:
    (clip,) = shards.read_clips(f"{out}/shards")
    return clip


def index_rows(out: object, status: str = "annotated") -> list[dict]:
    return [row for row in shards.read_index(str(out)).to_pylist() if row["status"] == status]
