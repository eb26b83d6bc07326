"""The accuracy and the cost of joining whole videos.

python -m tests.benchmarks.bench_shots [--height PIXELS]
    Time and memory for synthetic shots of 300 and 3,000 frames.
python -m tests.benchmarks.bench_shots DATASET FOLDER [--chain] [--colmap FRAMES]
    Errors of the labeled videos `NAME.mp4` against the poses in `FOLDER/NAME/truth.npz`. `--chain` turns the joint
    solve off. `--colmap` also runs COLMAP on at most that many frames of each video, and needs `pip install pycolmap`.
"""

import argparse
import importlib
import json
import math
import resource
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Collection
from pathlib import Path

import cv2
import numpy as np
import torch
from scipy.spatial.transform import Rotation

from tests.support import long_shot
from worldreel.annotate.joining import reading
from worldreel.annotate.joining.solve import solve_shot
from worldreel.pipelines.api.shots import Shot, read_shots
from worldreel.shared import shards, video
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.geometry import align, metrics


def describe_errors(poses: np.ndarray, true_poses: np.ndarray) -> str:
    """Returns the trajectory error, the rotation error, and the scale drift between the quarters of the path."""
    estimated, truth = torch.from_numpy(poses), torch.from_numpy(true_poses).double()
    ate_percent = metrics.cameras(estimated, truth, scene_depth=0.0)["ate_percent"]

    offsets = Rotation.from_matrix(true_poses[:, :3, :3]) * Rotation.from_matrix(poses[:, :3, :3]).inv()
    rotation_deg = np.degrees(np.sqrt(np.mean((offsets.mean().inv() * offsets).magnitude() ** 2)))

    distance = np.append(0, np.linalg.norm(np.diff(true_poses[:, :3, 3], axis=0), axis=1).cumsum())
    quarters = torch.from_numpy((4 * distance / distance[-1]).astype(int).clip(max=3))
    scales = [align.sim3(estimated[quarters == n, :3, 3], truth[quarters == n, :3, 3]).scale for n in quarters.unique()]
    drift = max(scales) / min(scales) - 1 if min(scales) > 0 else math.inf
    return f"ATE {ate_percent:.2f}%, rotation {rotation_deg:.2f}°, drift {drift:.0%}"


def measure_synthetic(num_frames: int, height: int) -> None:
    """Joins the clips of a long synthetic shot into one trajectory, and prints the time, memory and pose errors.

    The camera completes a circle every 1,440 frames. Rendering is not timed.
    """
    shot = long_shot.LongShot(
        stage_from_cam=long_shot.circle(num_frames, 0.25),
        clip_frames=50,
        size=(height, height * 4 // 3),
        focal_px=float(height),
    )
    render_seconds = []

    def render(index: int, parts: Collection[str]) -> AnnotatedClip:
        started = time.process_time()
        clip = shot.estimated_clip(index, focal_factor=1.05, scale_drift=1.02)
        render_seconds.append(time.process_time() - started)
        return clip

    started = time.process_time()
    (piece,) = solve_shot(shot.num_clips, render)
    seconds = time.process_time() - started - sum(render_seconds)
    peak_gb = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1e6
    errors = describe_errors(long_shot.path_of(piece), shot.world_from_cam)
    print(f"{num_frames} frames: {seconds:.1f} s, {peak_gb:.2f} GB, {piece.method}, {piece.num_loops} loops, {errors}")


def labeling_seconds(dataset: Path) -> Counter[str]:
    """Returns the CPU time that labeling the clips of each video took."""
    source_of = {row["clip_id"]: row["source"] for row in shards.read_index(dataset).to_pylist()}
    seconds = Counter[str]()
    for event in map(json.loads, (dataset / "journal.jsonl").read_text().splitlines()):
        if "cpu" in event and event.get("key") in source_of:
            seconds[source_of[event["key"]]] += sum(event["cpu"].values())
    return seconds


def run_colmap(source: str, frames: list[int]) -> dict[int, np.ndarray]:
    """Runs COLMAP on frames of a video at full resolution. Returns `world_from_cam` by frame, for its largest model."""
    pycolmap = importlib.import_module("pycolmap")
    pycolmap.logging.minloglevel = 2
    with tempfile.TemporaryDirectory() as folder:
        images, database = Path(folder, "images"), Path(folder, "database.db")
        images.mkdir()
        for number, rgb in video.frames(video.probe(source)):
            if number in frames:
                cv2.imwrite(str(images / f"{number:06d}.bmp"), rgb[..., ::-1])

        extraction = {"num_threads": 1, "sift": {"max_num_features": 1024}}
        pycolmap.extract_features(database, images, camera_mode="SINGLE", extraction_options=extraction)
        pycolmap.match_sequential(database, matching_options={"num_threads": 1})
        models = pycolmap.global_mapping(database, images, Path(folder, "models"), {"num_threads": 1, "random_seed": 0})
    if not models:
        return {}

    poses = {}
    for image in max(models.values(), key=lambda model: model.num_reg_images()).images.values():
        if image.has_pose:
            poses[int(Path(image.name).stem)] = np.vstack((image.cam_from_world().inverse().matrix(), (0, 0, 0, 1)))
    return poses


def compare_with_colmap(
    source: str, ours: dict[int, np.ndarray], truth: dict[int, np.ndarray], max_frames: int
) -> None:
    """Runs COLMAP on at most `max_frames` frames, and prints its pose errors and ours on the frames that it posed."""
    frames = list(ours)[:: math.ceil(len(ours) / max_frames)]
    started = time.process_time()
    colmap_poses = run_colmap(source, frames)
    print(f"  COLMAP posed {len(colmap_poses)} of {len(frames)} frames in {time.process_time() - started:.0f} s")
    if not colmap_poses:
        return
    for name, poses in (("COLMAP", colmap_poses), ("worldreel", ours)):
        print(f"  {name} on those frames: {describe_frames(poses, truth, colmap_poses)}")


def describe_frames(poses: dict[int, np.ndarray], truth: dict[int, np.ndarray], frames: Collection[int]) -> str:
    """Formats the pose errors over the given frames, leaving out frames without ground truth."""
    frames = sorted(truth.keys() & frames)
    return describe_errors(np.stack([poses[frame] for frame in frames]), np.stack([truth[frame] for frame in frames]))


def measure_dataset(dataset: Path, truth_folder: Path, colmap_frames: int | None) -> None:
    """Joins each video's clips, and prints the time taken and the pose errors of its longest connected trajectory."""
    pieces = defaultdict[str, list[Shot]](list)
    seconds = Counter[str]()
    started = time.process_time()
    for shot in read_shots(dataset):
        pieces[shot.source].append(shot)
        seconds[shot.source] += time.process_time() - started
        started = time.process_time()

    labeling = labeling_seconds(dataset)
    for source, shots in pieces.items():
        name = Path(source).stem
        with np.load(truth_folder / name / "truth.npz") as file:
            truth = dict(zip(file["frames"].tolist(), file["world_from_cam"]))
        longest = max(shots, key=lambda shot: np.ptp(shot.source_frames))
        poses = dict(zip(longest.source_frames.tolist(), longest.world_from_cam))
        share = (np.ptp(longest.source_frames) + 1) / (max(truth) + 1)
        print(f"{name}: {len(shots)} pieces, {share:.0%} in the longest, {describe_frames(poses, truth, poses)}")
        print(f"  joining {seconds[source]:.0f} s, labeling {labeling[source]:.0f} s", *longest.notes, sep="\n  ")
        if colmap_frames:
            compare_with_colmap(source, poses, truth, colmap_frames)


def main() -> None:
    """Benchmarks the joining of clips into whole trajectories, on a dataset or else on two synthetic shots."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("dataset", type=Path, nargs="?")
    parser.add_argument("folder", type=Path, nargs="?", default=Path())
    parser.add_argument("--chain", action="store_true")
    parser.add_argument("--colmap", type=int, metavar="FRAMES")
    parser.add_argument("--height", type=int, default=96)
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    cv2.setNumThreads(1)

    if arguments.chain:
        reading.MAX_KEYFRAMES = -1
    if arguments.dataset:
        measure_dataset(arguments.dataset, arguments.folder, arguments.colmap)
        return
    for num_frames in (300, 3000):
        measure_synthetic(num_frames, arguments.height)


if __name__ == "__main__":
    main()
