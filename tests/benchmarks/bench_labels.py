"""Compares the labels of synthetic clips with exact ground truth, to catch regressions. See also `bench_filmed.py`.

    python -m tests.benchmarks.bench_labels [--only NAMES] [--focals] [--json FILE] [--clips PATHS] [--stand-in]
        [--set OPTION]

The clips are the closed-form scenes, or those of PATHS: videos, folders of them, or dataset folders whose labels are
true (`worldreel annotate mujoco:3 TRUE`). The ground truth of a video is the `.npz` of its name beside it, in the
layout of `pipelines/evaluate/ground_truth/npz.py`. They are labeled by the plan of `embedded`. CPU seconds are those of
all its stages, in one thread.

`--stand-in` adds the depth stage of `light`. The true depth takes the network's place, with the errors that networks
make (`tests/support/networks/stand_in.py`).
"""

import argparse
import itertools
import json
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from jaxtyping import Int32

from tests.benchmarks.motion_unet.train_motion_unet import compressed
from tests.support import labeling, scene
from tests.support.networks.stand_in import StandIn, load_moge
from worldreel.annotate.datasets.importing import dynamics
from worldreel.annotate.datasets.synthetic.simulated import Mujoco
from worldreel.annotate.depth import moge2
from worldreel.pipelines.evaluate.ground_truth import npz
from worldreel.pipelines.evaluate.ground_truth.truth import GroundTruth, stack, video_name
from worldreel.pipelines.evaluate.labels.compare import compare
from worldreel.pipelines.sources import VIDEO_SUFFIXES
from worldreel.shared import files, shards, video
from worldreel.shared.clip import AnnotatedClip

FOCALS_PX = (220.0, 360.0, 430.0)
FOCAL_KINDS = ("lateral", "orbit", "dolly", "follow", "handheld")
COLUMNS = {
    "ATE %": ("cameras.ate_percent", "{:.3f}"),
    "RRE °": ("cameras.rpe_rotation_deg", "{:.4f}"),
    "f %": ("cameras.focal_error_percent", "{:.1f}"),
    "AbsRel": ("static_depth.abs_rel", "{:.3f}"),
    "dynamic": ("moving_depth", "{:.3f}"),
    "cover": ("static_depth.coverage", "{:.2f}"),
    "IoU": ("dynamic.iou", "{:.2f}"),
    "stable": ("motion_mask_stability", "{:.2f}"),
    "switches": ("switches", "{:.0f}"),
    "EPE3D": ("scene_flow.epe3d", "{:.3f}"),
    "of step": ("scene_flow.of_length", "{:.3f}"),
    "kept": ("scene_flow.kept", "{:.2f}"),
    "s/frame": ("cpu_s_per_frame", "{:.3f}"),
}


@dataclass(frozen=True, kw_only=True, eq=False)
class WithInstances(GroundTruth):
    """Ground truth that also has instance IDs."""

    instances: Int32[np.ndarray, "T H W"] | None


def main() -> None:
    """Labels the clips that the command line selects, and prints their errors against ground truth."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--only", nargs="*", help="names of clips, such as orbit or handheld-430")
    parser.add_argument("--focals", action="store_true", help="also with true focal lengths of 220, 360 and 430 px")
    parser.add_argument(
        "--clips", nargs="+", metavar="PATH", help="these alone: videos, folders, or runs with ground truth"
    )
    parser.add_argument("--patterned", nargs="+", type=int, metavar="SEED", help="only worlds with stripes and shadows")
    parser.add_argument("--stand-in", action="store_true", help="with depth as a network would give it")
    parser.add_argument("--objects", help="short for --set motion.objects=OBJECTS")
    parser.add_argument("--set", action="append", default=[], help="an option of the recipe; may be repeated")
    parser.add_argument("--json", type=Path)
    args = parser.parse_args()
    torch.set_num_threads(1)

    cases = brought(args.clips) if args.clips else clips(args.focals, args.only)
    if args.patterned:
        cases = map(patterned, args.patterned)
    options = [*args.set, *([f"motion.objects={args.objects}"] if args.objects else [])]
    results = print_table(cases, options, stand_in=args.stand_in)
    if args.json:
        args.json.write_text(json.dumps(results, indent=1))


def print_table(
    wanted: Iterable[tuple[str, AnnotatedClip, GroundTruth]], options: Sequence[str], *, stand_in: bool
) -> dict[str, dict[str, Any]]:
    """Labels each clip and prints a row of its errors. Returns all metrics, by clip name.

    With `stand_in`, distorted ground-truth depth plays the part of a depth network.
    """
    results: dict[str, dict[str, Any]] = {}
    for name, clip, truth in wanted:
        if not results:
            print(f"{'clip':20}" + "".join(f"{column:>9}" for column in COLUMNS) + "  flags")
        labeled, seconds = label(clip, *options, network=network_of(clip, truth) if stand_in else None)
        results[name] = measure(labeled, truth, seconds)
        print(line(name, results[name]), flush=True)
    return results


def network_of(clip: AnnotatedClip, truth: GroundTruth) -> StandIn:
    return StandIn(clip.rgb, stack(truth.depth), float(stack(truth.intrinsics)[0, 0]))


def label(clip: AnnotatedClip, *options: str, network: Any = None) -> tuple[AnnotatedClip, float]:
    """Labels a clip, and returns it with the CPU seconds taken, without loading. `network` stands in for MoGe-2."""
    if network is None:
        run = labeling.runner(*options)
    else:
        run = labeling.runner("depth={kind: moge2}", *options, depth=load_moge(moge2.MoGe2(), network))
    start = time.process_time()
    return run(clip), time.process_time() - start


def clips(focals: bool, only: list[str] | None) -> Iterator[tuple[str, AnnotatedClip, GroundTruth]]:
    """Yields the name, unlabeled clip and ground truth of each synthetic scene. `focals` adds more focal lengths."""
    cases = [(kind, 300.0) for kind in scene.KINDS]
    cases += [(kind, focal) for kind in FOCAL_KINDS for focal in FOCALS_PX] if focals else []
    for kind, focal in cases:
        name = kind if focal == 300 else f"{kind}-{focal:.0f}"
        if not only or name in only:
            true_clip = scene.clip(kind, focal=focal)
            yield name, labeling.bare(true_clip), truth_of(true_clip)


def patterned(seed: int) -> tuple[str, AnnotatedClip, GroundTruth]:
    """Renders a MuJoCo scene with stripes and shadows. Returns its name, the unlabeled clip and the ground truth."""
    fps = (8.0, 24.0, 12.0)[seed % 3]
    world = Mujoco(patterned=True, height=240, width=320, frames=34, fps=fps).open(f"mujoco://{seed:06d}")
    frames = []
    scene_flows = []
    for t in range(33):
        frames.append(world.frame(t))
        scene_flows.append(world.scene_flow(t, t + 1, frames[-1]).values)

    rgb, z, instances, poses, intrinsics = (
        np.stack([getattr(frame, part) for frame in frames])
        for part in ("rgb", "z", "instances", "world_from_cam", "intrinsics")
    )
    dynamic = np.linalg.norm(scene_flows, axis=-1) > np.maximum(dynamics.MIN_MOTION_M, dynamics.MIN_MOTION_OF_Z * z)
    true_labels = {"intrinsics": intrinsics, "dynamic": dynamic, "instances": instances, "depth": z}
    return rendered(
        f"patterned-{seed}", rgb, fps, poses, np.stack(scene_flows), instances < world.first_soft, **true_labels
    )


def rendered(
    name: str, rgb: np.ndarray, fps: float, poses: np.ndarray, steps: np.ndarray, rigid: np.ndarray, **true: Any
) -> tuple[str, AnnotatedClip, GroundTruth]:
    """Turns rendered frames into a test case, and returns its name, the compressed clip and the ground truth.

    `steps` is the scene flow, which is scored only where `rigid` is set. `true` holds the other labels, by name.
    """
    numbers = np.arange(len(rgb))
    motion_labels = {"world_from_cam": poses, "scene_flow": steps[:-1], "scene_flow_valid": rigid[:-1]}
    truth = WithInstances(
        frames=range(len(rgb)),
        size=rgb.shape[1:3],
        instances=true.pop("instances"),
        **{label: dict(enumerate(values)) for label, values in (true | motion_labels).items()},
    )
    return name, AnnotatedClip(id=name, rgb=compressed(rgb, crf=20), fps=fps, source=name, frames=numbers), truth


def brought(paths: list[str]) -> Iterator[tuple[str, AnnotatedClip, GroundTruth]]:
    """Lazily reads (name, unlabeled clip, ground truth) from the user's videos and dataset folders.

    Exits with a message if a path holds neither, or if a video has no `.npz` file with ground truth beside it.
    """
    dataset_folders = []
    video_paths = []
    for path in paths:
        if not files.exists(path):
            sys.exit(f"{path}: no such file or folder")
        videos = [Path(uri) for uri in files.list_files(path, VIDEO_SUFFIXES)]
        if not videos and not any(files.list_files(path, (".parquet",))):
            sys.exit(f"{path}: holds neither a video nor an annotated folder")
        dataset_folders += [] if videos else [path]
        if lacking_truth := [str(file) for file in videos if not file.with_suffix(".npz").exists()]:
            sys.exit(
                f"{lacking_truth[0]}: has no ground truth beside it, expected an .npz of its name; see bench_filmed.py"
            )
        video_paths += videos
    return itertools.chain(((path.stem, *encoded(path)) for path in video_paths), *map(true_clips, dataset_folders))


def true_clips(run: str) -> Iterator[tuple[str, AnnotatedClip, GroundTruth]]:
    for true in shards.read_clips(run):
        yield video_name(true.source), labeling.bare(true), truth_of(true)


def truth_of(clip: AnnotatedClip) -> WithInstances:
    """Returns a clip's own labels as ground truth."""
    return WithInstances(**vars(GroundTruth.from_clip(clip)), instances=clip.motion and clip.motion.instances)


def encoded(path: Path) -> tuple[AnnotatedClip, GroundTruth]:
    """Reads a video as an unlabeled clip, and its ground truth from the `.npz` file beside it.

    Exits with a message if either is invalid, or if their numbers of frames differ.
    """
    try:
        truth = npz.read_packed(path.with_suffix(".npz"))
        probed = video.probe(str(path))
        frames = np.arange(probed.num_frames)
        clip = AnnotatedClip(
            id=path.stem, rgb=video.read(probed, frames), fps=probed.fps, source=str(path), frames=frames
        )
    except ValueError as error:
        sys.exit(str(error))
    if len(frames) != len(truth.frames):
        sys.exit(f"{path}: has {len(frames)} frames, its ground truth {len(truth.frames)}")
    return clip, truth


def measure(clip: AnnotatedClip, truth: GroundTruth, seconds: float) -> dict[str, Any]:
    """Returns a labeled clip's errors against ground truth, with its scores, camera flags and CPU time per frame."""
    assert clip.cameras is not None
    assert clip.motion is not None
    static_flow = clip.motion.scene_flow[~clip.motion.dynamic[:-1]]
    assert not static_flow.any(), f"{clip.id}: scene flow of static pixels is not 0"

    flags = {"degenerate": clip.cameras.degenerate, "cpu_s_per_frame": seconds / len(clip.rgb)}
    predicted_ids = clip.motion.instances
    true_ids = truth.instances if isinstance(truth, WithInstances) else None
    id_metrics = {} if predicted_ids is None or true_ids is None else {"switches": switches(predicted_ids, true_ids)}
    return compare(clip, truth) | moving_depth(clip, truth) | flags | id_metrics | dict(clip.scores)


def moving_depth(clip: AnnotatedClip, truth: GroundTruth) -> dict[str, float]:
    """Returns the depth AbsRel of the dynamic pixels, if there are any, after median scaling of the whole clip."""
    if not truth.depth or not truth.dynamic:
        return {}
    z = stack(truth.depth)
    valid = clip.depth.valid & (z > 0)
    ratio = clip.depth.z[valid] / z[valid]
    is_dynamic = stack(truth.dynamic)[valid]
    return {"moving_depth": float(np.abs(ratio[is_dynamic] / np.median(ratio) - 1).mean())} if is_dynamic.any() else {}


def switches(found: Int32[np.ndarray, "T H W"], true: Int32[np.ndarray, "T H W"]) -> int:
    """Counts ID switches: how often a true object gets another ID in the predicted masks `found` than it last had."""
    count = 0
    last_ids = {}
    for predicted, instances in zip(found, true):
        for instance in np.unique(instances[instances > 0]):
            predicted_id = int(np.bincount(predicted[instances == instance]).argmax())
            if predicted_id:
                count += last_ids.get(instance, predicted_id) != predicted_id
                last_ids[instance] = predicted_id
    return count


def line(name: str, numbers: dict[str, Any]) -> str:
    """Formats a clip's row of the result table."""
    cells = [f"{form.format(numbers[key]) if key in numbers else '-':>9}" for key, form in COLUMNS.values()]
    return f"{name:20}" + "".join(cells) + f"  {numbers['degenerate'] or ''}"


if __name__ == "__main__":
    main()
