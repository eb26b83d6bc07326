"""`worldreel look`: one clip or shot as a web page that opens from disk, without a server or a network."""

import functools
import io
import logging
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow.compute as pc
from jaxtyping import Float32, UInt8

from ...curate.config import CurateRecipe
from ...curate.find import find_row
from ...curate.report import clip_page
from ...curate.report.scene import build_scene
from ...shared import files, output, scale, shards
from ...shared.clip import AnnotatedClip
from ...shared.config import digest, load, read_yaml
from ...shared.errors import InputError
from ...shared.files import paths
from ...shared.output import kinds
from ...shared.process import messages, terminal
from ...shared.shards.members import decode
from ...shared.shards.selection import check_current, find_selected, in_shards, is_current, read_selection
from ..annotate import status
from ..curate.kept import ALL_CLIPS
from ..engine.batch import find_waiting
from . import shots, upgrade
from .formats import ply as ply_files

log = logging.getLogger(__name__)


MAX_POINTS = 400_000
"""The most points that the viewer of a laptop rotates smoothly."""
MAX_SHOT_FRAMES = 200
"""The page of a longer shot shows every n-th frame."""
_PAGE = "index.html"
_RECORDING = rb"(?s)RRF.*worldreel"
"""The beginning of a file of Rerun that names worldreel as its application."""


def look(
    out: str,
    clip_id: str | None,
    to: str,
    *,
    shot: bool = False,
    beside: str | None = None,
    ply: str | None = None,
    rerun: str | None = None,
) -> paths.AnyPath:
    """Write a clip of the dataset folder, or with `shot` its whole shot, as `to`/index.html, and return the path of the page.

    `beside` is another dataset folder that has the same clip, such as its ground truth. `ply` and `rerun` are files for
    other viewers. Raises InputError if either does not have the clip, or if a file of the user's would be replaced.
    """
    output.check(to, kinds.PAGE, inputs=filter(None, (out, beside)))
    for uri, beginning in ((ply, ply_files.BEGINNING), (rerun, _RECORDING)):
        if uri is not None:
            output.check_file(uri, beginning)
    if shot:
        whole = find_shot(out, clip_id, join=True)
        row = whole.rows[0]
        clip = _as_clip(whole)
    else:
        row, clip = find_clip(out, clip_id)
    clips = {"": clip}
    if beside is not None:
        clips = {Path(out).name: clip, Path(beside).name: _as_clip(find_shot(beside, row["clip_id"], join=shot))}
    if clip.id != row["clip_id"]:  # scores and verdicts belong to single clips
        row = shards.index_row(clip, annotator_licences=row["annotator_licences"] or ())
    recipe = CurateRecipe()
    saved = files.join(out, "selection.yaml")
    if files.exists(saved):
        recipe = load(CurateRecipe, read_yaml(saved))
    page = _write(clips, to, row, find_selected(out, row["clip_id"]) if is_current(out, warn=True) else None, recipe)
    if ply is not None:
        files.write_whole(ply, as_ply(clip))
    if rerun is not None:
        write_rerun(clip, rerun)
    messages.result(str(page))
    if geometry := clip.depth or clip.cameras:
        messages.note(f"Lengths are in {scale.describe_unit(geometry.scale_source)}.")
    messages.next_step("open that file in a browser.")
    return page


def show(clip: AnnotatedClip, to: str, *, truth: AnnotatedClip | None = None) -> paths.AnyPath:
    """Write the same page for a clip in memory, such as a generated one, optionally with its ground truth beside it."""
    clips = {"": clip} if truth is None else {"generated": clip, "ground truth": truth}
    return _write(clips, to, shards.index_row(clip), None, CurateRecipe())


def check_page(to: str) -> None:
    """Raises InputError if `show` would refuse this folder, so that a command can ask before its work."""
    output.check(to, kinds.PAGE)
    if files.exists(files.join(to, _PAGE)):
        with output.write(to, kinds.PAGE) as target:
            upgrade.adopt_page(target, _PAGE)
            target.check_names([_PAGE])


def find_clip(out: str, clip_id: str | None) -> tuple[dict[str, Any], AnnotatedClip]:
    """The index row and the clip with this ID. The default is the kept clip with the fewest warnings, or before `curate` the first.

    While `annotate` works, finished clips are found even if their shard is not complete yet.
    """
    try:
        row = find_row(out, clip_id or _default_id(out))
    except InputError:
        if (waiting := find_waiting(files.absolute(out), clip_id)) is None:
            raise
        found_id, members, row = shards.read_artifact(waiting)
        return row, decode(found_id, members)
    return row, shards.read_clip(shards.folder_of(out), row)


def find_shot(out: str, clip_id: str | None, *, join: bool) -> shots.Shot:
    """The clip of `find_clip`, alone or joined with the consecutive clips of its shot. Refused joins are printed."""
    row, clip = find_clip(out, clip_id)
    found = shots.Shot(rows=[row], read=lambda row, parts: clip)
    if not join:
        return found
    rows = (other for other in ALL_CLIPS.rows(out, Counter()) if other["source"] == row["source"])
    for group in filter(lambda group: shots.has_clip(group, clip.id), shots.consecutive(rows)):
        for shot in shots.join_clips(group, functools.partial(shards.read_clip, shards.folder_of(out))):
            if shot.refusal:
                log.warning(terminal.plain(shot.refusal))
            found = shot if shots.has_clip(shot.rows, clip.id) else found
    return found


def _as_clip(shot: shots.Shot) -> AnnotatedClip:
    return shots.overview(shot, MAX_SHOT_FRAMES) if shot.joins else next(shot.clips())


def _default_id(out: str) -> str:
    """The ID of the kept clip with the fewest warnings; if none is kept, that of the first annotated one."""
    if (selection := read_selection(out, ["clip_id", "keep", "reasons", "shard"])) is not None:
        kept = selection.filter(selection["keep"])
        if is_current(out, warn=False):
            kept = kept.filter(~in_shards(kept, check_current(out)))
        if len(kept):
            warnings = pc.list_value_length(kept["reasons"])  # pyright: ignore[reportAttributeAccessIssue]
            return kept["clip_id"][int(np.argmin(warnings.to_numpy()))].as_py()
    for table in shards.iter_index(out, ["clip_id", "status"]):
        if len(annotated := table.filter(pc.equal(table["status"], "annotated"))):  # pyright: ignore[reportAttributeAccessIssue]
            return annotated["clip_id"][0].as_py()
    raise InputError(f"{out}: holds no annotated clip; `{status.command(out)}` shows the progress of labeling")


def points(clip: AnnotatedClip) -> tuple[Float32[np.ndarray, "N 3"], UInt8[np.ndarray, "N 3"]]:
    """Position in the world and color of about `MAX_POINTS` pixels: static ones of all frames, dynamic ones of frame 0 only."""
    p_world = clip.pointmap()
    rgb = clip.rgb
    geometry = clip.depth if clip.points is None else clip.points
    assert geometry is not None  # else there is no pointmap
    shown = geometry.valid.copy()
    if clip.motion is not None:
        shown[1:] &= clip.motion.static()[1:]
    p = p_world[shown]
    color = rgb[shown]
    step = max(1, len(p) // MAX_POINTS)
    return p[::step], color[::step]


def as_ply(clip: AnnotatedClip) -> bytes:
    file = io.BytesIO()
    ply_files.write(file, [points(clip)])
    return file.getvalue()


def write_rerun(clip: AnnotatedClip, path: str) -> None:
    """Write the labels, and the points and lines of the clip's page, on one time line for the viewer rerun.

    Raises InputError if the package rerun-sdk is not installed.
    """
    try:
        import rerun as rr  # pyright: ignore[reportMissingImports]
    except ImportError:
        raise InputError("--rerun needs the package rerun-sdk: pip install 'worldreel[rerun]'") from None
    file = rr.RecordingStream("worldreel", recording_id=clip.id)
    file.save(path)
    scene = build_scene(clip)
    _, height, width = clip.shape
    for t, image in enumerate(clip.rgb):
        file.set_time("frame", sequence=t)
        if clip.cameras is not None:
            pose = clip.cameras.world_from_cam[t]
            fx, fy, cx, cy = clip.cameras.intrinsics[t]
            file.log("world/camera", rr.Transform3D(translation=pose[:3, 3], mat3x3=pose[:3, :3]))
            pinhole = rr.Pinhole(focal_length=(fx, fy), principal_point=(cx, cy), width=width, height=height)
            file.log("world/camera", pinhole)
        file.log("world/camera/image", rr.Image(image).compress(jpeg_quality=90))
        if clip.depth is not None:
            file.log("world/camera/depth", rr.DepthImage(clip.depth.z[t], meter=1.0))
        if clip.motion is not None:
            file.log("world/camera/dynamic", rr.SegmentationImage(clip.motion.dynamic[t].astype("uint8")))
        if scene is None:
            continue
        for layer in scene.layers:
            if layer.name in ("camera", "sky") or (t and layer.ranges[t] == layer.ranges[t - 1]):
                continue  # rerun draws cameras itself, has no infinite distance, and keeps what did not change
            vertices = scene.layer_vertices(layer, t)
            p_world = scene.positions(vertices)
            colors = vertices["color"]
            if layer.mode == "lines":
                shape = rr.LineStrips3D(p_world.reshape(-1, 2, 3), colors=colors[::2])
            else:
                shape = rr.Points3D(p_world, colors=colors)
            file.log(f"world/{layer.name}/{layer.instance}", shape)
    file.flush()


def _write(
    clips: Mapping[str, AnnotatedClip],
    to: str,
    row: Mapping[str, Any],
    selected: Mapping[str, Any] | None,
    recipe: CurateRecipe,
) -> paths.AnyPath:
    scripts = [f"<script>{clip_page.labels(clip)}</script>" for clip in clips.values()]
    first = next(iter(clips.values()))
    geometry = first.depth or first.cameras
    page = clip_page.page(row, selected, recipe, scripts, list(clips), scale_source=geometry and geometry.scale_source)
    with output.write(to, kinds.PAGE) as target:
        upgrade.adopt_page(target, _PAGE)
        target.put(_PAGE, digest(page), {_PAGE: page.encode()})
    return paths.of(to) / _PAGE
