"""The clips of a run that are published, exported or read from Python: all annotated ones, or those that `curate` kept."""

from collections import Counter
from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import pyarrow as pa

from curate.config import Licences
from curate.corpus.sorted_rows import hash_texts
from curate.verdicts import licences
from shared import shards
from shared.clip import KEY_STRIDE, AnnotatedClip
from shared.shards.selection import Frames, iter_selection, longest_run, no_selection, read_selection

Row = dict[str, Any]


@dataclass(frozen=True, kw_only=True)
class ClipFilter:
    """The options `--kept` and `--commercial`."""

    kept: bool = False
    """Only clips that `curate` kept."""
    commercial: bool = False
    """Only clips whose pixels and annotators are known to allow commercial use."""
    stretches: bool = False
    """With `kept`, also the longest run of kept frames of other clips. Their rows must be read by `read_kept`."""

    def rows(self, out: str, left_out: Counter[str]) -> Iterator[Row]:
        """The index rows of the clips that pass; see `clips_of`. Raises InputError if `kept` is set and nothing was curated."""
        kept = _kept_hashes(out) if self.kept else None
        if kept is None or not self.stretches or not (runs := _kept_runs(out)):
            return clips_of(out, kept, left_out, commercial=self.commercial)
        kept = np.union1d(kept, hash_texts(pa.chunked_array([list(runs)], pa.string())))
        rows, folder = clips_of(out, kept, left_out, commercial=self.commercial), shards.folder_of(out)
        return (_row_of_run(folder, row, runs[row["clip_id"]]) if row["clip_id"] in runs else row for row in rows)


ALL_CLIPS = ClipFilter()


def _kept_hashes(out: str) -> np.ndarray:
    """The sorted hashes of the IDs of kept clips. Raises InputError if the run was not curated."""
    selection = read_selection(out, ["clip_id", "keep"])
    if selection is None:
        raise no_selection(out)
    return np.sort(hash_texts(selection.filter(selection["keep"])["clip_id"]))


def _kept_runs(out: str) -> dict[str, Frames]:
    """The longest run of kept frames of each clip that is not kept as a whole."""
    rows = (row for batch in iter_selection(out, ["clip_id", "keep", "kept_frames"]) for row in batch)
    return {
        row["clip_id"]: longest_run(row["kept_frames"]) for row in rows if not row["keep"] and row.get("kept_frames")
    }


def _row_of_run(folder: str, row: Row, run: Frames) -> Row:
    """The index row that some frames of a clip would have. Its `work_key` differs, because they are other labels."""
    numbers = shards.read_clip(folder, row, ()).frames
    return row | {
        "keep": False,
        "kept_frames": [run._asdict()],
        "first_frame": int(numbers[run.first]),
        "last_frame": int(numbers[run.last]),
        "num_frames": run.length,
        "work_key": f"{row['work_key']}:{run.first}-{run.last}",
    }


def read_kept(root: str, row: Row, parts: Collection[str] | None = None) -> AnnotatedClip:
    """Reads the clip of a row; of one that is not kept as a whole, its longest run of kept frames."""
    if row.get("keep", True) or not row.get("kept_frames"):
        return shards.read_clip(root, row, parts)
    has_motion = parts is None or any(part.startswith("motion") for part in parts)
    clip = shards.read_clip(root, row, parts if parts is None or not has_motion else {*parts, "cameras"})
    return _start_at_origin(_cut(clip, longest_run(row["kept_frames"])))


def _cut(clip: AnnotatedClip, run: Frames) -> AnnotatedClip:
    """Some frames of a clip, from a latent frame on."""
    frames, steps = slice(run.first, run.last + 1), slice(run.first, run.last)
    key_steps = slice(run.first // KEY_STRIDE, run.last // KEY_STRIDE)

    def take(label: Any, which: slice, *names: str) -> Any:
        arrays = {name: getattr(label, name, None) for name in names}
        return label and replace(label, **{name: one[which] for name, one in arrays.items() if one is not None})

    motion = take(clip.motion, frames, "dynamic", "sky", "instances")
    motion = take(motion, steps, "scene_flow", "scene_flow_valid")
    return clip.with_(
        rgb=clip.rgb[frames],
        frames=clip.frames[frames],
        overlay=None if clip.overlay is None else clip.overlay[frames],
        depth=take(clip.depth, frames, "z", "valid", "confidence"),
        points=take(clip.points, frames, "p_cam", "valid"),
        cameras=take(clip.cameras, frames, "world_from_cam", "intrinsics"),
        flow=take(clip.flow, steps, "forward", "backward", "uncertainty"),
        key_flow=take(clip.key_flow, key_steps, "forward", "backward", "uncertainty"),
        motion=take(motion, key_steps, "key_scene_flow", "key_scene_flow_valid"),
        tracks=take(clip.tracks, frames, "p_world", "visible", "valid"),
    )


def _start_at_origin(clip: AnnotatedClip) -> AnnotatedClip:
    """Makes the first camera the world frame, as it is in every stored clip."""
    if (cameras := clip.cameras) is None:
        return clip
    first_from_world = np.linalg.inv(cameras.world_from_cam[0])
    first_from_world[3] = (0, 0, 0, 1)
    rotation, translation = first_from_world[:3, :3].T.astype(np.float32), first_from_world[:3, 3].astype(np.float32)
    if (motion := clip.motion) is not None:
        key_scene_flow = None if motion.key_scene_flow is None else motion.key_scene_flow @ rotation
        motion = replace(motion, scene_flow=motion.scene_flow @ rotation, key_scene_flow=key_scene_flow)
    if (tracks := clip.tracks) is not None:
        tracks = replace(tracks, p_world=(tracks.p_world @ rotation + translation) * tracks.valid[..., None])
    cameras = replace(cameras, world_from_cam=first_from_world @ cameras.world_from_cam)
    return clip.with_(cameras=cameras, motion=motion, tracks=tracks)


def clips_of(out: str, kept: np.ndarray | None, left_out: Counter[str], *, commercial: bool) -> Iterator[Row]:
    """The index rows of the chosen clips, each clip once. The reasons why others are left out are counted in `left_out`."""
    rule = Licences(commercial_ok=commercial)
    seen: set[int] = set()
    for table in shards.iter_index(out):
        hashes = hash_texts(table["clip_id"])
        is_kept = (
            np.ones(len(table), bool)
            if kept is None
            else kept.searchsorted(hashes, "right") > kept.searchsorted(hashes)
        )
        for row, key, keep in zip(table.to_pylist(), hashes.tolist(), is_kept):
            if row["status"] != "annotated" or key in seen:
                continue
            seen.add(key)
            if not keep:
                left_out["not kept by `worldreel curate`"] += 1
            elif why := licences.refusal(rule, row["licence"], row["annotator_licences"] or ()):
                left_out[why] += 1
            else:
                yield row


def why_none(left_out: Counter[str]) -> str:
    """The most frequent reasons, for a message that says that no clip is left."""
    return "; ".join(f"{count} {reason}" for reason, count in left_out.most_common(3)) or "it has none"
