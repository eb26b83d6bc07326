"""All labels of `embedded` beside the cameras alone of COLMAP: CPU seconds and trajectory errors on the same frames.

    python tests/benchmarks/bench_colmap.py [DATA] [--only PATTERNS] [--rendered KINDS]

Ours is the whole of `worldreel annotate` on one clip of each shot: starting its processes, cutting, decoding, all labels,
scores, encoding and packing. What the journal does not book to a clip is shared evenly among the clips. COLMAP gets the same frames
at the same size, and runs as its users run it on a video: SIFT, sequential matching, the global mapper, one pinhole camera.
It fails on a clip if it does not register every frame. Both have one thread.
"""

import argparse
import math
import os
import sys
import tempfile
import time
from pathlib import Path

import cv2  # before pycolmap, which otherwise ends the process
import numpy as np
import pycolmap
from jaxtyping import UInt8

from tests.benchmarks import bench_cpu
from tests.benchmarks.bench_filmed import BUILD
from worldreel.pipelines.evaluate import tables
from worldreel.pipelines.evaluate.ground_truth import filmed, layouts
from worldreel.pipelines.evaluate.ground_truth.truth import GroundTruth
from worldreel.pipelines.evaluate.labels.compare import compare
from worldreel.shared import source_map
from worldreel.shared.clip import AnnotatedClip, Cameras

TITLES = ("clip", "frames", "CPU s", "COLMAP", "ratio", "ATE %", "COLMAP", "registered", "our flags")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path, nargs="?", help="a folder of videos or of a dataset; see docs/benchmark.md")
    parser.add_argument("--only", default="", help="patterns of the sequences to take, separated by blanks")
    parser.add_argument(
        "--rendered", nargs="*", default=bench_cpu.SCENES, help="kinds of scenes of tests/support/scene.py"
    )
    parser.add_argument("--out", type=Path, default=BUILD / "colmap", help="the folder to work in")
    asked = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    pycolmap.logging.minloglevel = pycolmap.logging.ERROR.value
    sequences = layouts.find(asked.data, asked.only.split()) if asked.data else {}
    sequences |= bench_cpu.rendered(asked.rendered, asked.out)

    before = children_cpu()
    run = bench_cpu.one_clip_each(sequences, asked.out, "embedded")
    whole = children_cpu() - before
    rows, omitted = filmed.match_rows(run, sequences)
    booked = {event["key"]: sum(event["cpu"].values()) for event in bench_cpu.annotated_clips(run)}
    shared = (whole - sum(booked.values())) / len(rows)
    if shared < 0:
        raise ValueError(
            f"{run}: the command took {whole:.0f} CPU seconds, less than its journal; run it without a cluster"
        )

    table = []
    of_colmap = 0.0
    failed = []
    for name, clip, truth in filmed.read_clips(run, rows, sequences):
        rgb = source_map.load_frames(clip, clip.shape[1:])
        began = time.process_time()
        cameras, registered = run_colmap(rgb)
        ours = booked[clip.id] + shared
        theirs = time.process_time() - began
        of_colmap += theirs
        failed += [] if cameras else [name]
        figures = ours, theirs, ours / theirs, ate(clip, clip.cameras, truth), ate(clip, cameras, truth)
        cells = ["-" if math.isnan(value) else f"{value:.3g}" for value in figures]
        table.append([name, str(len(rgb)), *cells, str(registered), ",".join(clip.cameras.flags)])
        print(f"COLMAP has finished {name} after {theirs:.0f} CPU seconds", file=sys.stderr)
    print(tables.text(TITLES, table), "", *omitted, sep="\n")
    print(f"In all {whole:.0f} and {of_colmap:.0f} CPU seconds, a ratio of {whole / of_colmap:.2f}.")
    print(f"Without the start, cutting and packing ({shared:.1f} s a clip): {sum(booked.values()) / of_colmap:.2f}.")
    print(f"COLMAP fails on {len(failed)} of {len(rows)} clips{': ' if failed else '.'}{', '.join(failed)}")


def children_cpu() -> float:
    """The CPU seconds of the processes that this one has waited for, and of theirs."""
    times = os.times()
    return times.children_user + times.children_system


def ate(clip: AnnotatedClip, cameras: Cameras | None, truth: GroundTruth | None) -> float:
    """The ATE in percent of the path; NaN without cameras or without true ones."""
    return compare(clip.with_(cameras=cameras), truth).get("cameras.ate_percent", math.nan)


def run_colmap(rgb: UInt8[np.ndarray, "T H W 3"]) -> tuple[Cameras | None, int]:
    """COLMAP's cameras, or None if it does not register every frame, and the number of frames that it registers."""
    with tempfile.TemporaryDirectory(prefix="colmap-") as scratch:
        folder = Path(scratch)
        database = Path(scratch) / "database.db"
        names = [f"{t:04d}.png" for t in range(len(rgb))]
        for name, frame in zip(names, rgb):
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
        return None, best.num_reg_images() if best else 0
    images = {image.name: image for image in best.images.values()}
    cam_from_world = np.tile(np.eye(4), (len(names), 1, 1))
    cam_from_world[:, :3] = [images[name].cam_from_world().matrix() for name in names]
    focal, cx, cy = next(iter(best.cameras.values())).params
    cameras = Cameras(
        world_from_cam=cam_from_world[0] @ np.linalg.inv(cam_from_world),
        intrinsics=np.tile((focal, focal, cx, cy), (len(names), 1)),
        metric=False,
        source="colmap",
    )
    return cameras, len(names)


if __name__ == "__main__":
    try:
        main()
    except (ValueError, OSError) as error:
        sys.exit(str(error))
