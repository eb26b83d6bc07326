"""Cameras on unusual synthetic clips: is any of them wrong without a flag?

    python -m tests.benchmarks.bench_cameras [--only NAMES] [--json FILE]

The clips are closed-form rooms with other trajectories, focal lengths, sizes, lengths and seeds than those of
`bench_labels.py`, and simulated scenes. Some are degraded by noise, blur, compression, flicker, distortion or zoom. The
rule for right cameras is `CAMERAS`.
"""

import argparse
import json
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import torch

from tests.benchmarks.motion_unet import train_motion_unet
from tests.support import labeling, scene
from worldreel.annotate.datasets.synthetic.simulated import Mujoco
from worldreel.pipelines.evaluate.ground_truth.truth import GroundTruth
from worldreel.pipelines.evaluate.labels.compare import compare
from worldreel.pipelines.evaluate.labels.criteria import Criterion, Rule
from worldreel.shared.clip import AnnotatedClip

CAMERAS = Rule(
    (
        Criterion("position", "cameras", "cameras.ate_percent", "above", 2.0),
        Criterion("focal length", "cameras", "cameras.focal_error_percent", "above", 10.0),
    )
)
"""The largest errors that estimated cameras may have without being flagged as unreliable."""
REPORTED = ("ate_percent", "rpe_rotation_deg", "focal_error_percent")
Path6 = Callable[[np.ndarray], np.ndarray]
"""A camera trajectory: it maps frame offsets from the middle frame to poses in the scene (`stage_from_cam`)."""


@dataclass(frozen=True, kw_only=True)
class Shot:
    """A synthetic test case for camera estimation: a room, a camera trajectory, and a degradation of the frames."""

    kind: str
    """The kind of `tests/support/scene.py` that gives the room, its dynamic objects, and the default trajectory."""
    trajectory: Path6 | None = None
    focal: float = 300.0
    height: int = 240
    width: int = 320
    frames: int = 25
    seed: int = 11
    degrade: Callable[[np.ndarray], np.ndarray] | None = None
    zoom: float = 1.0
    """The factor by which the focal length grows until the last frame."""


def _scaled(kind: str, pace: float) -> Path6:
    """Returns the camera trajectory of a kind of scene, at `pace` times its usual speed."""
    return lambda i: scene._camera(kind, i * pace, np.random.default_rng(5))


def _ahead(i: np.ndarray) -> np.ndarray:
    """Moves the camera along its optical axis without rotation, so that the focal length is hardly observable."""
    return scene.poses(0 * i, 0 * i, 0.05 * i)


def _sideways(i: np.ndarray) -> np.ndarray:
    """Moves the camera sideways without rotation, so that any focal length fits."""
    return scene.poses(0.04 * i, 0 * i, 0 * i)


def _step_by_step(i: np.ndarray) -> np.ndarray:
    """Returns the camera poses of a person who walks forward, with two bumps a second and a little sway."""
    bump = 0.03 * np.sin(i * 1.6)
    sway = 0.04 * np.sin(i * 0.8)
    return scene.poses(
        sway, bump, 0.05 * i, yaw_deg=1.5 * np.sin(i / 7), pitch_deg=np.sin(i * 1.6) / 2, roll_deg=sway * 20
    )


def _looking_around(i: np.ndarray) -> np.ndarray:
    """Pans a handheld camera, with a translation of a few centimeters."""
    return scene.poses(0.03 * np.sin(i / 9), 0.01 * np.cos(i / 5), 0 * i, yaw_deg=0.7 * i, pitch_deg=2 * np.sin(i / 8))


def _stop_and_go(i: np.ndarray) -> np.ndarray:
    x = 0.05 * np.maximum(i, 0)
    return scene.poses(x, 0 * i, 0.3 * x, yaw_deg=-6 * x)


def _up(i: np.ndarray) -> np.ndarray:
    """Raises the camera while it tilts down, as on a crane."""
    return scene.poses(0 * i, -0.03 * i, 0.01 * i, pitch_deg=-0.5 * i)


def _curve(i: np.ndarray) -> np.ndarray:
    """Moves the camera forward along a curve."""
    angle = np.radians(0.8 * i)
    return scene.poses(1.5 * (1 - np.cos(angle)), 0.02 * np.sin(i / 4), 3 * np.sin(angle), yaw_deg=np.degrees(angle))


def _back_and_forth(i: np.ndarray) -> np.ndarray:
    return scene.poses(0.4 * np.sin(i / 5), 0 * i, 0.1 * np.cos(i / 5), yaw_deg=-4 * np.sin(i / 5))


def _noise(rgb: np.ndarray) -> np.ndarray:
    return np.clip(rgb + np.random.default_rng(0).normal(0, 10, rgb.shape), 0, 255).astype(np.uint8)


def _blur(rgb: np.ndarray) -> np.ndarray:
    return np.stack([cv2.GaussianBlur(frame, (0, 0), 2.0) for frame in rgb])


def _dim(rgb: np.ndarray) -> np.ndarray:
    """Reduces the brightness to a quarter, and adds noise."""
    return np.clip(rgb / 4 + np.random.default_rng(1).normal(0, 3, rgb.shape), 0, 255).astype(np.uint8)


def _flicker(rgb: np.ndarray) -> np.ndarray:
    gain = 1 + 0.2 * np.sin(np.arange(len(rgb)) * 1.1)[:, None, None, None]
    return np.clip(rgb * gain, 0, 255).astype(np.uint8)


def compressed(rgb: np.ndarray) -> np.ndarray:
    """Compresses the frames with H.264 at a low bit rate, and decodes them."""
    return train_motion_unet.compressed(rgb, crf=34)


def _barrel(rgb: np.ndarray) -> np.ndarray:
    """Applies barrel distortion, with k1 = -0.12 for a radius of half the width."""
    height, width = rgb.shape[1:3]
    u, v = scene.centers(height, width) - np.array([width / 2, height / 2])[:, None, None]
    stretch = 1 + 0.12 * (u**2 + v**2) / (width / 2) ** 2
    source_xy = (
        (u * stretch + width / 2 - 0.5).astype(np.float32),
        (v * stretch + height / 2 - 0.5).astype(np.float32),
    )
    return np.stack([cv2.remap(frame, *source_xy, cv2.INTER_LINEAR, borderMode=cv2.BORDER_REFLECT) for frame in rgb])


SHOTS = {
    "ahead": Shot(kind="dolly", trajectory=_ahead),
    "ahead-500": Shot(kind="dolly", trajectory=_ahead, focal=500, seed=12, frames=49),
    "sideways": Shot(kind="lateral", trajectory=_sideways),
    "walking": Shot(kind="dolly", trajectory=_step_by_step, focal=270, seed=13),
    "walking-49": Shot(kind="dolly", trajectory=_step_by_step, focal=350, seed=14, frames=49),
    "looking-around": Shot(kind="handheld", trajectory=_looking_around, seed=15),
    "stop-and-go": Shot(kind="lateral", trajectory=_stop_and_go, seed=16, frames=49),
    "crane": Shot(kind="lateral", trajectory=_up, focal=260, seed=17),
    "curve-200": Shot(kind="orbit", trajectory=_curve, focal=200, seed=18),
    "curve-400": Shot(kind="orbit", trajectory=_curve, focal=400, seed=19, frames=49),
    "back-and-forth": Shot(kind="orbit", trajectory=_back_and_forth, seed=20, frames=49),
    "lateral-fast": Shot(kind="lateral", trajectory=_scaled("lateral", 3.0), seed=21),
    "lateral-slow": Shot(kind="lateral", trajectory=_scaled("lateral", 0.15), seed=22),
    "orbit-fast": Shot(kind="orbit", trajectory=_scaled("orbit", 3.0), focal=350, seed=23),
    "orbit-slow": Shot(kind="orbit", trajectory=_scaled("orbit", 0.15), seed=24),
    "orbit-600": Shot(kind="orbit", focal=600, seed=25, frames=49),
    "handheld-200": Shot(kind="handheld", focal=200, seed=26),
    "handheld-550": Shot(kind="handheld", focal=550, seed=27, frames=49),
    "handheld-13": Shot(kind="handheld", seed=28, frames=13),
    "handheld-31": Shot(kind="handheld", seed=31, frames=49),
    "handheld-32": Shot(kind="handheld", seed=32, frames=25, focal=400),
    "dolly-13": Shot(kind="dolly", seed=29, frames=13),
    "dolly-550": Shot(kind="dolly", seed=30, frames=49, focal=550),
    "follow-240": Shot(kind="follow", focal=240, seed=33),
    "follow-500": Shot(kind="follow", focal=500, seed=34, frames=49),
    "portrait-orbit": Shot(kind="orbit", height=320, width=180, focal=280, seed=35),
    "portrait-handheld": Shot(kind="handheld", height=320, width=180, focal=300, seed=36, frames=49),
    "wide-walking": Shot(kind="dolly", trajectory=_step_by_step, height=360, width=640, focal=480, seed=37),
    "wide-lateral": Shot(kind="lateral", height=360, width=640, focal=600, seed=38, frames=25),
    "low-texture": Shot(kind="low_texture", focal=360, seed=39),
    "low-texture-noise": Shot(kind="low_texture", seed=40, degrade=_noise),
    "planar-400": Shot(kind="planar", focal=400, seed=41),
    "crowd": Shot(kind="many_moving", seed=42),
    "crowd-orbit": Shot(kind="many_moving", trajectory=_scaled("orbit", 1.0), seed=43, frames=49),
    "crowd-walking": Shot(kind="many_moving", trajectory=_step_by_step, seed=44),
    "crowd-400": Shot(kind="many_moving", focal=400, seed=45, frames=49),
    "pan": Shot(kind="pure_rotation", focal=420, seed=46),
    "noise": Shot(kind="orbit", seed=47, degrade=_noise),
    "blur": Shot(kind="handheld", seed=48, degrade=_blur),
    "dim": Shot(kind="lateral", seed=49, degrade=_dim),
    "flicker": Shot(kind="dolly", seed=50, degrade=_flicker),
    "compressed-orbit": Shot(kind="orbit", seed=51, degrade=compressed),
    "compressed-handheld": Shot(kind="handheld", seed=52, degrade=compressed, frames=49),
    "barrel": Shot(kind="orbit", seed=53, degrade=_barrel),
    "zoom-static": Shot(kind="static", seed=54, zoom=1.6),
    "zoom-lateral": Shot(kind="lateral", seed=55, zoom=1.5),
    "zoom-dolly": Shot(kind="dolly", seed=56, zoom=1.4, frames=49),
}
SIMULATED = {f"mujoco-{seed}": seed for seed in range(3101, 3113)}


def main() -> None:
    """Prints the camera errors of each clip, and lists the clips that are wrong but unflagged, or right but flagged."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--only", nargs="*", help="names of clips, such as crane or mujoco-3101")
    parser.add_argument("--json", type=Path)
    args = parser.parse_args()
    torch.set_num_threads(1)

    print(f"{'clip':20}{'ATE %':>9}{'f %':>7}{'ci %':>6}{'s/frame':>9}  flags")
    results: dict[str, dict[str, Any]] = {}
    for name, clip, truth in clips(args.only):
        results[name] = measure(clip, truth)
        print(line(name, results[name]), flush=True)
        if args.json:
            args.json.write_text(json.dumps(results, indent=1))

    wrong = [name for name, numbers in results.items() if numbers["wrong"]]
    unflagged_wrong = [name for name in wrong if not results[name]["flags"]]
    flagged_right = [name for name, numbers in results.items() if numbers["flags"] and not numbers["wrong"]]
    print(f"{len(results)} clips, wrong {len(wrong)}, of those without a flag: {', '.join(unflagged_wrong) or 'none'}")
    print(f"flagged and right: {', '.join(flagged_right) or 'none'}")


def clips(only: list[str] | None) -> Iterator[tuple[str, AnnotatedClip, GroundTruth]]:
    """Yields the name, the unlabeled clip and the true cameras of each test case, or only of those in `only`."""
    for name, shot in SHOTS.items():
        if not only or name in only:
            yield name, *rendered(name, shot)
    for name, seed in SIMULATED.items():
        if not only or name in only:
            yield name, *simulated(name, seed)


def rendered(name: str, shot: Shot) -> tuple[AnnotatedClip, GroundTruth]:
    """Renders a test case with its zoom and degradation. Returns the unlabeled clip and its true cameras."""
    world = scene.build(
        shot.kind, frames=shot.frames, height=shot.height, width=shot.width, focal=shot.focal, seed=shot.seed
    )
    if shot.trajectory is not None:
        world = replace(world, stage_from_cam=shot.trajectory(np.arange(shot.frames) - (shot.frames - 1) / 2))
    rgb = scene.render(world, shot.height, shot.width)

    zoom = np.geomspace(1, shot.zoom, shot.frames)
    rgb = np.stack([_enlarged(frame, ratio) for frame, ratio in zip(rgb, zoom)])
    intrinsics = np.tile(np.array(world.intrinsics), (shot.frames, 1))
    intrinsics[:, :2] *= zoom[:, None]
    poses = np.linalg.inv(world.stage_from_cam[0]) @ world.stage_from_cam
    return _pair(name, shot.degrade(rgb) if shot.degrade else rgb, poses, intrinsics)


def simulated(name: str, seed: int) -> tuple[AnnotatedClip, GroundTruth]:
    """Renders three seconds of a MuJoCo scene at 8 fps. Returns the compressed clip and its true cameras."""
    world = Mujoco(height=240, width=320, frames=73).open(f"mujoco://{seed:06d}")
    frames = [world.frame(t) for t in range(0, 73, 3)]
    poses = np.stack([frame.world_from_cam for frame in frames])
    rgb = np.stack([frame.rgb for frame in frames])
    return _pair(name, compressed(rgb), np.linalg.inv(poses[0]) @ poses, np.stack([f.intrinsics for f in frames]))


def _enlarged(frame: np.ndarray, ratio: float) -> np.ndarray:
    """Zooms into the center of a frame by the factor `ratio`."""
    height, width = frame.shape[:2]
    if ratio == 1:
        return frame
    affine = np.array([[ratio, 0, (1 - ratio) * (width - 1) / 2], [0, ratio, (1 - ratio) * (height - 1) / 2]])
    return cv2.warpAffine(frame, affine, (width, height), flags=cv2.INTER_CUBIC)


def _pair(name: str, rgb: np.ndarray, poses: np.ndarray, intrinsics: np.ndarray) -> tuple[AnnotatedClip, GroundTruth]:
    """Wraps frames as an unlabeled clip, and their cameras as its ground truth."""
    frames = np.arange(len(rgb))
    truth = GroundTruth(
        frames=range(len(rgb)),
        size=rgb.shape[1:3],
        world_from_cam=dict(enumerate(poses)),
        intrinsics=dict(enumerate(intrinsics)),
    )
    return AnnotatedClip(id=name, rgb=rgb, fps=8.0, source=name, frames=frames), truth


def measure(clip: AnnotatedClip, truth: GroundTruth) -> dict[str, Any]:
    """Labels a clip with the recipe `embedded`, and returns its camera errors, flags, scores and CPU time."""
    run = labeling.runner()
    start = time.process_time()
    labeled = run(clip)
    seconds = time.process_time() - start

    assert labeled.cameras is not None
    errors = compare(clip.with_(cameras=labeled.cameras), truth)
    numbers = {
        "flags": labeled.cameras.degenerate or "",
        "focal_source": labeled.cameras.focal_source,
        "ci_percent": 100 * (labeled.cameras.focal_rel_ci or 0),
        "cpu_s_per_frame": seconds / len(clip.rgb),
        **{f"ours.{name}": errors[f"cameras.{name}"] for name in REPORTED if f"cameras.{name}" in errors},
        **dict(labeled.scores),
    }
    return numbers | {"wrong": bool(CAMERAS.failures(errors))}


def line(name: str, numbers: dict[str, Any]) -> str:
    """Formats a clip's row of the result table."""
    ate = f"{numbers['ours.ate_percent']:9.3f}" if "ours.ate_percent" in numbers else f"{'-':>9}"
    focal = f"{numbers['ours.focal_error_percent']:7.1f}{numbers['ci_percent']:6.1f}"
    mark = " WRONG" if numbers["wrong"] and not numbers["flags"] else ""
    return f"{name:20}{ate}{focal}{numbers['cpu_s_per_frame']:9.3f}  {numbers['flags']}{mark}"


if __name__ == "__main__":
    main()
