"""Writes the inputs of `observe_commands.py`: a package of plug-ins, what they read, and videos with edits."""

import shutil
import tomllib
from pathlib import Path

import numpy as np
import yaml

from tests.pipelines.test_extend import _save_network
from tests.support import scene, videos
from tests.support.disturbances import panning


def write(work: Path, release: Path, new_names: dict[str, list[str]]) -> None:
    """`new_names` has the losses, checks and list columns that the present code has and the release lacks."""
    (work / "new_names.yaml").write_text(yaml.safe_dump(new_names))
    install_plugins(work, release / "examples" / "plugins", new_names)
    _save_network(work / "network")
    clip = scene.clip("lateral", frames=9, height=64, width=96, focal=90.0)
    cameras = {name: getattr(clip.cameras, name).astype(np.float64) for name in ("world_from_cam", "intrinsics")}
    (work / "scans").mkdir()
    np.savez(work / "scans" / "a.npz", rgb=clip.rgb, **cameras)
    write_edited_videos(work / "edited")


def install_plugins(work: Path, examples: Path, new_names: dict[str, list[str]]) -> None:
    """Lays out the examples in `site` as pip would.

    A user may have given a plug-in any name that the release left free.
    """
    shutil.copytree(examples, work / "site")
    groups = tomllib.loads((examples / "pyproject.toml").read_text())["project"]["entry-points"]
    for kind in ("losses", "checks"):
        (example,) = groups[f"worldreel.{kind}"].values()
        groups[f"worldreel.{kind}"] |= dict.fromkeys(new_names[kind], example)
    (work / "plugins.yaml").write_text(yaml.safe_dump(groups))
    metadata = work / "site" / "my_reel-0.1.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: my-reel\nVersion: 0.1\n")
    lines = []
    for group, entries in groups.items():
        lines += [f"[{group}]", *(f"{name} = {target}" for name, target in entries.items())]
    (metadata / "entry_points.txt").write_text("\n".join(lines))


def write_edited_videos(folder: Path) -> None:
    """A video with a hard cut, and a split screen whose left pane is cut twice and rests in one shot."""
    folder.mkdir()
    first, second, third = (panning(36, 120, 160, seed=seed) for seed in range(3))
    videos.write(folder / "hard_cut.mp4", [*first, *(second // 2)])
    left = np.concatenate((first, np.repeat(second[:1] // 3, 36, axis=0), third))
    right = panning(108, 120, 160, seed=3)[::-1]
    videos.write(folder / "split_screen.mp4", np.concatenate((left, right), axis=2))
