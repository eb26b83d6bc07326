"""A small dataset for the tests of publishing and exporting."""

from pathlib import Path

import numpy as np

from tests.support import living, scene, shot
from worldreel.curate.config import Splits
from worldreel.shared.shards.selection import read_selection


def select(out: Path, validation: float = 0.5) -> None:
    living.curate(out, min_frames=5, duplicates=None, splits=Splits(validation=validation))


def held_out_run(out: Path) -> Path:
    """Writes a curated dataset of four clips with a training and a validation split, and returns its folder.

    Only the last clip has an overlay mask, so the clips do not all store the same files.
    """
    clip = scene.tiny("orbit", frames=9)
    overlay = np.zeros(clip.shape, bool)
    overlay[:, :2, :2] = True
    clips = [clip.with_(id=f"c{number}", source=f"video{number}.mp4", licence="CC-BY-4.0") for number in range(4)]
    shot.store([*clips[:3], clips[3].with_(overlay=overlay)], out)
    select(out)

    rows = read_selection(out).to_pylist()
    assert {row["split"] for row in rows if row["keep"] and row["clip_id"] != "c3"} == {"train", "validation"}
    return out


def visible_files(folder: Path) -> dict[str, bytes]:
    """Returns the content of each file below a folder by its relative path, except for those in `.worldreel`."""
    paths = (path for path in folder.rglob("*") if path.is_file() and ".worldreel" not in path.parts)
    return {path.relative_to(folder).as_posix(): path.read_bytes() for path in paths}
