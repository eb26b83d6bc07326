"""Measures camera control on real footage, for a model of any size.

The model gets one frame of a static scene, and the path that the real camera took from there. Four generated frames are
compared with the real ones, beside baselines that need no generator: the repeated frame, a homography, and warps with
depth. docs/contributing/benchmark.md describes the data that it needs.
"""

import argparse
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import cv2
import numpy as np
import torch
from scipy import stats

import worldreel
from worldreel.annotate.datasets import reading
from worldreel.annotate.depth.transformers import Transformers
from worldreel.pipelines.evaluate import tables
from worldreel.pipelines.evaluate.ground_truth import layouts
from worldreel.pipelines.evaluate.ground_truth.filmed import RealSequence
from worldreel.pipelines.generate.run import size_of
from worldreel.shared import camera, video
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.errors import InputError
from worldreel.shared.geometry import metrics, poses, warp
from worldreel.shared.geometry.resize import Resize
from worldreel.shared.process import messages
from worldreel.train.config import Size
from worldreel.train.experiments import splatting

WINDOWS_PER_SCENE = 3
MAX_FRAMES = 300
"""Only this many first frames of a sequence are used."""
REPEATED = "first frame, repeated"
MODEL = "the model"

DepthNetwork = Callable[[np.ndarray], np.ndarray]


@dataclass(frozen=True, kw_only=True, eq=False)
class Window:
    """One test case of camera control: a real first frame, the camera path from there, and the frames to predict."""

    scene: str
    photo: np.ndarray
    """The first frame at the video's own size."""
    first_frame: np.ndarray
    later_frames: np.ndarray
    """The real frames after each quarter of the path."""
    path: np.ndarray
    """The pose of each generated frame relative to the first, in units of the first frame's mean scene distance."""
    intrinsics: np.ndarray


def at_quarters(values: np.ndarray) -> np.ndarray:
    """Picks the entries after each quarter of a sequence of 4N + 1 frames or poses."""
    step = len(values) // 4
    return values[step::step]


def find_windows(sequence: RealSequence, size: Size, max_turn_deg: float, max_move: float) -> Iterator[Window]:
    """Yields up to three test cases from a real sequence, one from the start of each third.

    Each covers the longest frame range in which the camera turns by at most `max_turn_deg`, and moves by at most
    `max_move` times the mean distance of the scene.
    """
    truth = sequence.ground_truth() if sequence.ground_truth else None
    if truth is None or not truth.intrinsics:
        return

    frames = _read_frames(sequence)
    crop = Resize.covering(frames[0].shape[:2], (size.height, size.width))
    length = max(4, len(frames) // WINDOWS_PER_SCENE)
    for start in range(0, WINDOWS_PER_SCENE * length, length):
        posed_frames = [t for t in range(start, min(start + length + 1, len(frames))) if t in truth.world_from_cam]
        if len(posed_frames) < 5 or posed_frames[0] != start or (truth.depth and start not in truth.depth):
            continue

        # Express the poses relative to the first frame, in units of its mean scene distance.
        relative = np.linalg.inv(truth.world_from_cam[start]) @ np.stack(
            [truth.world_from_cam[t] for t in posed_frames]
        )
        intrinsics = np.array((*truth.intrinsics[start][:2], crop.source[1] / 2, crop.source[0] / 2))
        z = (
            truth.depth[start]
            if truth.depth
            else _triangulate(frames[start], frames[posed_frames[2]], relative[2], intrinsics)
        )
        z = Resize.covering(z.shape, crop.size).nearest(z.astype(np.float32))
        if not (z > 0).any():
            continue
        relative[:, :3, 3] /= _mean_distance(z, crop.intrinsics(intrinsics))

        # Shorten the window until the camera stays within the limits.
        for span in range(length // 4 * 4, 0, -4):
            scored = at_quarters(np.arange(start, start + span + 1))
            if not np.isin(scored, posed_frames).all():
                continue
            path = poses.interpolate(np.array(posed_frames), relative, np.linspace(start, start + span, size.frames))
            if _turn_deg(path) <= max_turn_deg and np.linalg.norm(path[:, :3, 3], axis=1).max() <= max_move:
                yield Window(
                    scene=sequence.name,
                    photo=frames[start],
                    first_frame=crop.rgb(frames[start]),
                    later_frames=np.stack([crop.rgb(frames[t]) for t in scored]),
                    path=path,
                    intrinsics=crop.intrinsics(intrinsics),
                )
                break


def _read_frames(sequence: RealSequence) -> list[np.ndarray]:
    if sequence.video is None:
        return [reading.read_rgb(str(path)) for path in sequence.images[:MAX_FRAMES]]
    return [rgb for number, rgb in video.frames(video.probe(str(sequence.video))) if number < MAX_FRAMES]


def _triangulate(first: np.ndarray, later: np.ndarray, first_from_later: np.ndarray, lens: np.ndarray) -> np.ndarray:
    """Estimates rough depth from optical flow and true poses.

    It only sets the unit of a path that has no true depth.
    """
    gray = [cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY) for frame in (first, later)]
    flow = cv2.DISOpticalFlow.create(cv2.DISOPTICAL_FLOW_PRESET_MEDIUM).calc(*gray, None)
    later_from_first = np.linalg.inv(first_from_later)
    uv = camera.pixel_centers(*gray[0].shape).numpy()
    later_rays = camera.rays(uv + flow, lens)
    slope = np.cross(later_rays, camera.rays(uv, lens) @ later_from_first[:3, :3].T)
    offset = np.cross(later_rays, later_from_first[:3, 3])
    z = -(slope * offset).sum(-1) / (slope * slope).sum(-1).clip(1e-12)
    return np.where((z > 0) & (z < 4 * np.median(z)), z, 0)


def _mean_distance(z: np.ndarray, intrinsics: np.ndarray) -> float:
    rays = camera.rays(camera.pixel_centers(*z.shape).numpy(), intrinsics)
    return float((z * np.linalg.norm(rays, axis=-1))[z > 0].mean())


def _turn_deg(path: np.ndarray) -> float:
    return float(metrics.angle_deg(torch.from_numpy(path[:, :3, :3])).max())


def warp_photo(window: Window, z: np.ndarray, path: np.ndarray) -> np.ndarray:
    """Predicts the frames after each quarter of a camera path by reprojecting the first frame with its depth `z`.

    The depth may have any scale.
    """
    depth = torch.from_numpy(z / _mean_distance(z, window.intrinsics)).float()[None]
    intrinsics = torch.from_numpy(window.intrinsics).float()
    points = camera.pointmap(depth, torch.eye(4)[None], intrinsics[None])
    views = torch.from_numpy(at_quarters(path)).float()
    layer = splatting.splat(points[None], depth > 0, views[None], intrinsics.expand(1, len(views), 4))
    return warp.sample(torch.tensor(window.first_frame).float(), layer.source_uv()[0]).round().byte().numpy()


def render_baselines(window: Window, depth_network: DepthNetwork | None) -> dict[str, np.ndarray]:
    """Predicts a test case's four later frames with each baseline method that needs no video generator.

    The blurred frame shows how much PSNR rewards a loss of detail.
    """
    size = window.first_frame.shape[:2]
    rotations = window.path.copy()
    rotations[:, :3, 3] = 0
    baselines = {
        REPEATED: np.stack([window.first_frame] * 4),
        "first frame, blurred": np.stack([cv2.GaussianBlur(window.first_frame, (0, 0), size[0] / 8)] * 4),
        "homography of the rotation": warp_photo(window, np.ones(size), rotations),
        "warp with a constant depth": warp_photo(window, np.ones(size), window.path),
    }
    if depth_network is not None:
        z = Resize.covering(window.photo.shape[:2], size).depth(depth_network(window.photo))
        baselines["warp with ZoeDepth"] = warp_photo(window, z, window.path)
    return baselines


def load_zoedepth() -> DepthNetwork:
    network = Transformers(model="Intel/zoedepth-nyu-kitti").load()
    return lambda photo: network._predict(photo[None]).z[0]


def generate(windows: Sequence[Window], folder: Path, run: str | None) -> Iterator[AnnotatedClip]:
    """Generates a clip from the first frame and the camera path of each test case, with the model of `run`."""
    with tempfile.TemporaryDirectory() as temporary:
        inputs = Path(temporary)
        rows = ["image,prompt,camera"]
        for number, window in enumerate(windows):
            cv2.imwrite(str(inputs / f"{number}.png"), window.first_frame[..., ::-1])
            np.savez(inputs / f"{number}.npz", poses=window.path, intrinsics=window.intrinsics)
            rows.append(f"{number}.png,,{number}.npz")
        (inputs / "list.csv").write_text("\n".join(rows) + "\n")
        return worldreel.generate(inputs / "list.csv", folder, run=run)


def score(window: Window, frames: np.ndarray) -> tuple[float, float]:
    """Returns the mean PSNR and SSIM of the four scored frames."""
    psnr = metrics.psnr(frames, window.later_frames)
    return psnr, float(np.mean(list(map(_ssim, frames, window.later_frames))))


def _ssim(first: np.ndarray, second: np.ndarray) -> float:
    """Computes the SSIM of two images in grayscale, with the usual Gaussian window and constants."""
    x, y = (cv2.cvtColor(image, cv2.COLOR_RGB2GRAY) / 255 for image in (first, second))
    mean_x, mean_y, squares, product = (cv2.GaussianBlur(term, (11, 11), 1.5) for term in (x, y, x * x + y * y, x * y))
    luminance = (2 * mean_x * mean_y + 0.01**2) / (mean_x**2 + mean_y**2 + 0.01**2)
    structure = (2 * (product - mean_x * mean_y) + 0.03**2) / (squares - mean_x**2 - mean_y**2 + 0.03**2)
    return float((luminance * structure).mean())


def tabulate(windows: Sequence[Window], scores: Mapping[str, list[tuple[float, float]]]) -> str:
    """Formats a table of each method's mean PSNR and SSIM, and of its PSNR gain over repeating the first frame.

    If there are several scenes, the gain has its standard error over them.
    """
    scenes = np.array([window.scene for window in windows])
    rows = []
    for method, window_scores in scores.items():
        psnr, ssim = np.transpose(window_scores)
        gain = psnr - np.transpose(scores[REPEATED])[0]
        by_scene = [gain[scenes == scene].mean() for scene in np.unique(scenes)]
        error = f" ± {stats.sem(by_scene):.1f}" if len(by_scene) > 1 else ""
        rows.append((method, f"{psnr.mean():.1f}", f"{gain.mean():+.1f}{error}", f"{ssim.mean():.2f}"))
    return tables.markdown(("method", "PSNR (dB)", "gain over the repeated frame", "SSIM"), rows)


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    """Parses the command line of the camera control benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="a folder of sequences with true poses and intrinsics")
    parser.add_argument("--only", default="", help="patterns of the static sequences to use; default: all sequences")
    parser.add_argument("--run", help="the run folder of a model with a camera condition; default: the included model")
    parser.add_argument("--max-turn", type=float, default=20.0, help="the largest rotation in a window, in degrees")
    parser.add_argument("--max-move", type=float, default=0.2, help="the largest translation over the scene's distance")
    parser.add_argument("--no-zoedepth", action="store_true", help="leave out the baseline that downloads 1.4 GB")
    parser.add_argument("--keep", type=Path, help="a folder in which to keep the generated clips")
    return parser.parse_args(arguments)


def main(arguments: Sequence[str] | None = None) -> None:
    """Generates videos along real camera paths, and prints the PSNR and SSIM of the model and the baselines."""
    args = parse(arguments)
    size = size_of(args.run)

    windows = []
    for name, sequence in layouts.find(args.data, args.only.split()).items():
        if not (new_windows := list(find_windows(sequence, size, args.max_turn, args.max_move))):
            messages.warning(f"{name} is left out: it lacks poses or intrinsics, or its camera moves too fast.")
        windows += new_windows
    if not windows:
        raise InputError(f"{args.data}: no sequence has intrinsics and five poses within --max-turn and --max-move")

    depth_network = None if args.no_zoedepth else load_zoedepth()
    scores = defaultdict(list)
    with tempfile.TemporaryDirectory() as temporary:
        for window, clip in zip(windows, generate(windows, args.keep or Path(temporary), args.run), strict=True):
            for method, frames in (render_baselines(window, depth_network) | {MODEL: at_quarters(clip.rgb)}).items():
                scores[method].append(score(window, frames))

    turn = np.mean([_turn_deg(window.path) for window in windows])
    print(f"{len(windows)} windows of {size.height}x{size.width} pixels; the camera turns by {turn:.0f}° on average.")
    print(tabulate(windows, scores))


if __name__ == "__main__":
    messages.show()
    try:
        main()
    except (InputError, OSError) as error:
        sys.exit(str(error))
