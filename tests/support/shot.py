"""A rendered shot with exact labels, stored as small clips that each have their own world frame and scale."""

from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

import cv2
import numpy as np

from tests.support import scene
from worldreel.curate import measure
from worldreel.shared import shards, video
from worldreel.shared.clip import AnnotatedClip, Flow, Motion
from worldreel.shared.shards import codecs
from worldreel.shared.source_map import SourceMap

FRAMES = 15
CLIP_FRAMES = 5
SIZE = (144, 192)
STORED = (96, 128)
UNITS = (2.0, 0.25, 2.0)
"""Each clip's length units per meter. Their geometric mean is 1, so the joined shot is in meters."""


def ground_truth() -> AnnotatedClip:
    """Renders the whole shot at the size of its video."""
    return _render(SIZE)


def clips(path: Path, *, is_small: bool = False) -> list[AnnotatedClip]:
    """Writes the video, and returns its clips. Small ones have 40 % of the pixels, for tests of records."""
    size, stored = ((90, 120), (60, 80)) if is_small else (SIZE, STORED)
    full = _render(size)
    path.write_bytes(codecs.encode_rgb(full.rgb, 8.0))
    rgb = np.stack([cv2.resize(frame, stored[::-1], interpolation=cv2.INTER_AREA) for frame in full.rgb])
    whole = replace(_render(stored), rgb=rgb, source=str(path), source_map=SourceMap.centered(size, stored))
    return [_part(whole, number, unit) for number, unit in enumerate(UNITS)]


def _render(size: tuple[int, int]) -> AnnotatedClip:
    return scene.clip("orbit", frames=FRAMES, height=size[0], width=size[1], focal=1.25 * size[0])


def _part(whole: AnnotatedClip, number: int, unit: float) -> AnnotatedClip:
    """Cuts clip `number` out of a long clip, with labels relative to its first camera and lengths scaled by `unit`."""
    first = number * CLIP_FRAMES
    frames = slice(first, first + CLIP_FRAMES)
    steps = slice(first, first + CLIP_FRAMES - 1)

    clip_from_world = np.linalg.inv(whole.cameras.world_from_cam[first])
    poses = clip_from_world @ whole.cameras.world_from_cam[frames]
    poses[:, :3, 3] *= unit
    poses[:, 3] = 0, 0, 0, 1

    return AnnotatedClip(
        id=f"clip{number}",
        rgb=whole.rgb[frames],
        fps=8.0,
        source=whole.source,
        frames=np.arange(FRAMES)[frames],
        caption=f"a room, part {number}",
        source_map=replace(whole.source_map, first_pts=int(video.probe(whole.source).pts[first])),
        cameras=replace(whole.cameras, world_from_cam=poses, intrinsics=whole.cameras.intrinsics[frames], metric=False),
        depth=replace(whole.depth, z=whole.depth.z[frames] * unit, valid=whole.depth.valid[frames], metric=False),
        flow=Flow(forward=whole.flow.forward[steps], backward=whole.flow.backward[steps], source="exact"),
        motion=Motion(
            dynamic=whole.motion.dynamic[frames],
            scene_flow=(unit * whole.motion.scene_flow[steps] @ clip_from_world[:3, :3].T).astype(np.float32),
            scene_flow_valid=whole.motion.scene_flow_valid[steps],
            instances=whole.motion.instances[frames],
            classes=("box",),
            source="exact",
        ),
    )


def store(clips: Iterable[AnnotatedClip], out: Path) -> Path:
    """Scores the clips, writes them as a dataset with one shard, and returns its folder `out`."""
    scored = [clip.with_(scores=measure.scores(clip)) for clip in clips]
    items = [(clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip)) for clip in scored]
    shards.write_shard(out / "shards", "a-00", items)
    return out


def store_with_blind_copy(clip: AnnotatedClip, out: Path) -> str:
    """Writes a dataset with a clip and its copy `blind`, which has no depth or motion, and a script as its caption."""
    blind = replace(clip, id="blind", caption="<script>document.title = 'gotcha'</script>", depth=None, motion=None)
    items = [(one.id, shards.encode(one, shards.Store()), shards.index_row(one)) for one in (clip, blind)]
    shards.write_shard(out / "shards", "a-000000", items)
    return str(out)
