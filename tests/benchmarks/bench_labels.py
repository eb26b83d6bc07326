"""The embedded annotators against exact truth: the table that says whether the labels can be trained on.

    python tests/benchmarks/bench_labels.py [--only NAMES] [--focals] [--json FILE] [--clips PATHS] [--stand-in]
        [--objects sam2]

Clips: the closed-form scenes, and `../shared/data/truth/*.mp4` as encoded where they are; or those of PATHS: videos, folders of
them, annotated runs whose labels are true (`worldreel annotate mujoco:3 TRUE`). A video's truth is the `.npz` of its name beside
it, in the layout of `pipelines/studies/truth.py`; for videos without truth there is `bench_real.py`. CPU
seconds a frame are those of cameras, depth and motion in one thread, the flow they ask for included; flow between adjacent and key
frames is filled before, as in a run.

`--stand-in` labels as the recipe `light` does. In the network's place stands the true depth, with the errors that networks make
(`tests/stand_in.py`).
"""

import argparse
import itertools
import json
import sys
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from jaxtyping import Int32

sys.path.insert(0, str(Path(__file__).parents[1]))
import scene
import traced
from stand_in import StandIn

from annotate.cameras.flow_ba import FlowBA
from annotate.datasets import movers
from annotate.datasets.simulated import Mujoco
from annotate.depth import alignment, moge2
from annotate.depth.multiview import Multiview
from annotate.flow import slots as flow_slots
from annotate.flow.dis import Dis
from annotate.flow.pairs import PairFlows
from annotate.motion.options import Motion
from annotate.studies.train_movers import compressed
from pipelines.sources import VIDEO_SUFFIXES
from pipelines.studies import truth as truths
from pipelines.studies.evaluate import evaluate_clip
from pipelines.studies.truth import Truth
from shared import files, shards, video
from shared.clip import AnnotatedClip, Clip

FOCALS_PX = (220.0, 360.0, 430.0)
FOCAL_KINDS = ("lateral", "orbit", "dolly", "follow", "handheld")
TRUTH = Path(__file__).parents[3] / "shared" / "data" / "truth"
COLUMNS = {
    "ATE %": ("cameras.ate_percent", "{:.3f}"),
    "RRE °": ("cameras.rpe_rotation_deg", "{:.4f}"),
    "f %": ("cameras.focal_error_percent", "{:.1f}"),
    "AbsRel": ("static_depth.abs_rel", "{:.3f}"),
    "movers": ("moving_depth", "{:.3f}"),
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
class WithThings(Truth):
    """Truth that knows its things, too."""

    instances: Int32[np.ndarray, "T H W"] | None


def main() -> None:
    """Print a line a clip as it is done."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--only", nargs="*", help="names of clips, such as orbit or handheld-430 or mj_lateral")
    parser.add_argument("--focals", action="store_true", help="also with true focal lengths of 220, 360 and 430 px")
    parser.add_argument("--clips", nargs="+", metavar="PATH", help="these alone: videos, folders, true runs")
    seeds = {"nargs": "+", "type": int, "default": [], "metavar": "SEED"}
    parser.add_argument("--patterned", **seeds, help="simulated worlds of bricks, stripes and hard shadows alone")
    parser.add_argument("--traced", **seeds, help="path-traced rooms with a cloth alone; pip install mitsuba")
    parser.add_argument("--stand-in", action="store_true", help="with depth as a network would give it")
    parser.add_argument("--objects", choices=("none", "sam2"), default="none", help="where outlines come from")
    parser.add_argument("--json", type=Path)
    asked = parser.parse_args()
    torch.set_num_threads(1)
    wanted = brought(asked.clips) if asked.clips else clips(asked.focals, asked.only)
    if asked.patterned or asked.traced:
        wanted = itertools.chain(map(patterned, asked.patterned), map(path_traced, asked.traced))
    found = print_table(wanted, asked.stand_in, asked.objects)
    if asked.json:
        asked.json.write_text(json.dumps(found, indent=1))


def print_table(
    wanted: Iterable[tuple[str, AnnotatedClip, Truth]], stand_in: bool = False, objects: Any = "none"
) -> dict[str, dict[str, Any]]:
    """Label and judge each clip; returns every number of each."""
    found: dict[str, dict[str, Any]] = {}
    for name, clip, truth in wanted:
        if not found:
            print(f"{'clip':20}" + "".join(f"{column:>9}" for column in COLUMNS) + "  flags")
        labeled, seconds = label(clip, network_of(clip, truth) if stand_in else None, objects)
        found[name] = measure(labeled, truth, seconds)
        print(line(name, found[name]), flush=True)
    return found


def network_of(clip: AnnotatedClip, truth: Truth) -> StandIn:
    assert truth.z is not None
    assert truth.intrinsics is not None
    return StandIn(clip.rgb, truth.z, float(truth.intrinsics[0, 0]))


def label(clip: AnnotatedClip, network: Any = None, objects: Any = "none") -> tuple[AnnotatedClip, float]:
    """The labeled clip, and the CPU seconds of cameras, depth and motion; with a depth network, as `light` uses it."""
    flow, motion = PairFlows.of(clip.rgb, Dis().load()), Motion(objects=objects)
    later = (motion.load_objects(), alignment.join, motion.load())
    clip = flow_slots.fill_flow(clip, flow)
    start = time.process_time()
    stages = (FlowBA().load(), Multiview().load())
    if network is not None:
        stages = (moge2.Loaded(moge2.MoGe2(), network), FlowBA().load())
    for annotate in filter(None, (*stages, *later)):
        clip = annotate(clip, flow)
    return clip, time.process_time() - start


def clips(focals: bool, only: list[str] | None) -> Iterator[tuple[str, AnnotatedClip, Truth]]:
    """Name, bare pixels, truth."""
    wanted = [(kind, 300.0) for kind in scene.KINDS]
    wanted += [(kind, focal) for kind in FOCAL_KINDS for focal in FOCALS_PX] if focals else []
    for kind, focal in wanted:
        name = kind if focal == 300 else f"{kind}-{focal:.0f}"
        if not only or name in only:
            true = scene.clip(kind, focal=focal)
            yield name, bare(true), truth_of(true)
    for path in sorted(TRUTH.glob("*.mp4")):
        if not only or path.stem in only:
            yield path.stem, *encoded(path)


def patterned(seed: int) -> tuple[str, AnnotatedClip, Truth]:
    """33 frames at 8, 24 or 12 a second, by the seed."""
    fps = (8.0, 24.0, 12.0)[seed % 3]
    world = Mujoco(patterned=True, height=240, width=320, frames=34, fps=fps).open(f"mujoco://{seed:06d}")
    frames, steps = [], []
    for t in range(33):
        frames.append(world.frame(t))
        steps.append(world.scene_flow(t, t + 1, frames[-1]).values)
    rgb, z, things, poses, lenses = (
        np.stack([getattr(frame, part) for frame in frames])
        for part in ("rgb", "z", "instances", "world_from_cam", "intrinsics")
    )
    moves = np.linalg.norm(steps, axis=-1) > np.maximum(movers.LEAST_M, movers.LEAST_OF_Z * z)
    true = {"intrinsics": lenses, "dynamic": moves, "instances": things, "z": z}
    return filmed(f"patterned-{seed}", rgb, fps, poses, np.stack(steps), things < world.first_soft, **true)


def path_traced(seed: int) -> tuple[str, AnnotatedClip, Truth]:
    """A room of `traced.py`."""
    rgb, things, poses, z, steps = traced.room(seed)
    lenses = np.tile((traced.FOCAL, traced.FOCAL, traced.WIDTH / 2, traced.HEIGHT / 2), (len(rgb), 1))
    true = {"intrinsics": lenses, "dynamic": things > 0, "instances": things, "z": z}
    return filmed(f"traced-{seed}", rgb, 24.0, poses, steps, things < traced.CLOTH, **true)


def filmed(
    name: str, rgb: np.ndarray, fps: float, poses: np.ndarray, steps: np.ndarray, rigid: np.ndarray, **true: Any
) -> tuple[str, AnnotatedClip, Truth]:
    """Rendered frames as a video file has them, and their truth. Scene flow is judged on what does not bend."""
    numbers = np.arange(len(rgb))
    truth = WithThings(
        name=name,
        frames=numbers,
        world_from_cam=np.linalg.inv(poses[0]) @ poses,
        valid=true["z"] > 0,
        pairs=np.stack((numbers[:-1], numbers[1:]), -1),
        scene_flow=(steps[:-1] @ poses[0, :3, :3]).astype(np.float32),
        scene_flow_valid=rigid[:-1],
        **true,
    )
    return name, AnnotatedClip(id=name, rgb=compressed(rgb, crf=20), fps=fps, source=name, frames=numbers), truth


def brought(places: list[str]) -> Iterator[tuple[str, AnnotatedClip, Truth]]:
    """Clips of these places, read one by one."""
    runs, pairs = [], []
    for place in places:
        if not files.exists(place):
            sys.exit(f"{place}: no such file or folder")
        videos = [Path(uri) for uri in files.list_files(place, VIDEO_SUFFIXES)]
        if not videos and not any(files.list_files(place, (".parquet",))):
            sys.exit(f"{place}: holds neither a video nor an annotated run")
        runs += [] if videos else [place]
        if without := [str(path) for path in videos if not path.with_suffix(".npz").exists()]:
            sys.exit(f"{without[0]}: has no truth beside it, expected an .npz of its name; see bench_real.py")
        pairs += videos
    return itertools.chain(((path.stem, *encoded(path)) for path in pairs), *map(true_clips, runs))


def true_clips(run: str) -> Iterator[tuple[str, AnnotatedClip, Truth]]:
    for true in shards.read_clips(run):
        yield truths.stem(true.source), bare(true), truth_of(true)


def truth_of(clip: AnnotatedClip) -> WithThings:
    """The clip's labels."""
    return WithThings(**vars(truths.from_clip(clip)), instances=clip.motion and clip.motion.instances)


def bare(clip: Clip) -> AnnotatedClip:
    """Only what a decoder would give."""
    return AnnotatedClip(id=clip.id, rgb=clip.rgb, fps=clip.fps, source=clip.source, frames=clip.frames)


def encoded(path: Path) -> tuple[AnnotatedClip, Truth]:
    """The frames as the file has them, and the truth beside it; ends with a sentence if one is no such file."""
    try:
        truth = truths.from_npz(path.with_suffix(".npz"))
        seen = video.probe(str(path))
        frames = np.arange(seen.num_frames)
        clip = AnnotatedClip(id=path.stem, rgb=video.read(seen, frames), fps=seen.fps, source=str(path), frames=frames)
    except ValueError as refusal:
        sys.exit(str(refusal))
    if len(frames) != len(truth.frames):
        sys.exit(f"{path}: has {len(frames)} frames, its truth {len(truth.frames)}")
    return clip, truth


def measure(clip: AnnotatedClip, truth: Truth, seconds: float) -> dict[str, Any]:
    """Hold the labeled clip against the truth."""
    assert clip.cameras is not None
    assert clip.motion is not None
    still = clip.motion.scene_flow[~clip.motion.dynamic[:-1]]
    assert not still.any(), f"{clip.id}: scene flow of static pixels is not 0"
    flags = {"degenerate": clip.cameras.degenerate, "cpu_s_per_frame": seconds / len(clip.rgb)}
    found, things = clip.motion.instances, truth.instances if isinstance(truth, WithThings) else None
    named = {} if found is None or things is None else {"switches": switches(found, things)}
    return evaluate_clip(clip, truth) | moving_depth(clip, truth) | flags | named | dict(clip.scores)


def moving_depth(clip: AnnotatedClip, truth: Truth) -> dict[str, float]:
    """AbsRel of what moves, at the scale of the whole clip."""
    if truth.z is None or truth.dynamic is None:
        return {}
    known = clip.depth.valid & truth.valid
    ratio, moves = clip.depth.z[known] / truth.z[known], truth.dynamic[known]
    return {"moving_depth": float(np.abs(ratio[moves] / np.median(ratio) - 1).mean())} if moves.any() else {}


def switches(found: Int32[np.ndarray, "T H W"], true: Int32[np.ndarray, "T H W"]) -> int:
    """How often a true thing goes on under another number than it had when it was last found."""
    count, names = 0, {}
    for here, things in zip(found, true):
        for thing in np.unique(things[things > 0]):
            name = int(np.bincount(here[things == thing]).argmax())
            if name:
                count += names.get(thing, name) != name
                names[thing] = name
    return count


def line(name: str, numbers: dict[str, Any]) -> str:
    """One row of the table."""
    cells = [f"{form.format(numbers[key]) if key in numbers else '-':>9}" for key, form in COLUMNS.values()]
    return f"{name:20}" + "".join(cells) + f"  {numbers['degenerate'] or ''}"


if __name__ == "__main__":
    main()
