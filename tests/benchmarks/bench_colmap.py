"""All labels of a clip beside the cameras alone of COLMAP: CPU time and error on the same frames, one thread each.

    OMP_NUM_THREADS=1 python tests/benchmarks/bench_colmap.py [--only NAMES] [--clips PATHS]

The clips are those of `bench_labels.py`. COLMAP runs as its users would run it on a video: SIFT, sequential matching, the global
mapper, one pinhole camera for all frames. Its time changes with the machine as ours does, so the ratio is what counts.
"""

import argparse
import tempfile
import time
from pathlib import Path

import bench_labels
import cv2  # before pycolmap, which else ends the process
import numpy as np
import pycolmap
import torch

from pipelines.studies.evaluate import evaluate_clip
from pipelines.studies.truth import Truth
from shared.clip import AnnotatedClip, Cameras

NAMES = ("lateral", "orbit", "dolly", "follow", "handheld")
"""Clips whose camera moves: COLMAP needs parallax."""


def main() -> None:
    """Print a line a clip, and the ratio over all."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--only", nargs="*", default=NAMES, help="names of clips of bench_labels.py")
    parser.add_argument("--clips", nargs="+", metavar="PATH", help="these alone: videos with truth, folders, true runs")
    asked = parser.parse_args()
    torch.set_num_threads(1)
    cv2.setNumThreads(1)
    pycolmap.logging.minloglevel = pycolmap.logging.ERROR.value
    print(f"{'clip':20}{'s/frame':>9}{'COLMAP':>9}{'ratio':>9}{'ATE %':>9}{'COLMAP':>9}{'f %':>9}{'COLMAP':>9}")
    ours, theirs = 0.0, 0.0
    for name, clip, truth in (
        bench_labels.brought(asked.clips) if asked.clips else bench_labels.clips(False, asked.only)
    ):
        labeled, seconds = bench_labels.label(clip)
        ours_s = seconds / len(clip.rgb)
        start = time.process_time()
        cameras = by_colmap(clip)
        theirs_s = (time.process_time() - start) / len(clip.rgb)
        ours, theirs = ours + ours_s, theirs + theirs_s
        errors = [camera_errors(labeled, truth), camera_errors(clip.with_(cameras=cameras), truth)]
        cells = [f"{value:9.3f}" for pair in zip(*errors) for value in pair]
        print(f"{name:20}{ours_s:9.3f}{theirs_s:9.3f}{ours_s / theirs_s:9.2f}" + "".join(cells), flush=True)
    print(f"{'all':20}{'':18}{ours / theirs:9.2f}")


def camera_errors(clip: AnnotatedClip, truth: Truth) -> tuple[float, float]:
    """ATE in percent of the path, and that of the focal length; not a number without cameras."""
    found = evaluate_clip(clip, truth) if clip.cameras else {}
    return found.get("cameras.ate_percent", np.nan), found.get("cameras.focal_error_percent", np.nan)


def by_colmap(clip: AnnotatedClip) -> Cameras | None:
    """COLMAP's cameras; None if it does not place every frame."""
    with tempfile.TemporaryDirectory(prefix="colmap-") as scratch:
        folder, database = Path(scratch), Path(scratch) / "database.db"
        names = [f"{t:04d}.png" for t in range(len(clip.rgb))]
        for name, frame in zip(names, clip.rgb):
            cv2.imwrite(str(folder / name), frame[..., ::-1])
        pycolmap.extract_features(
            database,
            folder,
            names,
            camera_mode=pycolmap.CameraMode.SINGLE,
            reader_options={"camera_model": "SIMPLE_PINHOLE"},
            extraction_options={"num_threads": 1},
            device=pycolmap.Device.cpu,
        )
        pycolmap.match_sequential(
            database,
            matching_options={"num_threads": 1},
            pairing_options={"num_threads": 1},
            device=pycolmap.Device.cpu,
        )
        one_thread = {"num_threads": 1, "multiple_models": False, "mapper": {"num_threads": 1}}
        found = pycolmap.global_mapping(database, folder, folder / "model", one_thread)
    best = max(found.values(), key=lambda one: one.num_reg_images(), default=None)
    if best is None or best.num_reg_images() < len(names):
        return None
    images = {image.name: image for image in best.images.values()}
    cam_from_world = np.tile(np.eye(4), (len(names), 1, 1))
    cam_from_world[:, :3] = [images[name].cam_from_world().matrix() for name in names]
    focal, cx, cy = next(iter(best.cameras.values())).params
    return Cameras(
        world_from_cam=cam_from_world[0] @ np.linalg.inv(cam_from_world),
        intrinsics=np.tile((focal, focal, cx, cy), (len(names), 1)),
        metric=False,
        source="colmap",
    )


if __name__ == "__main__":
    main()
