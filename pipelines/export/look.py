"""`worldreel look`: one clip or shot as a web page that opens from disk, without a server or a network."""

import functools
import io
import logging
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np
import pyarrow.compute as pc
from jaxtyping import Float32, UInt8

from ...curate import choices
from ...curate.config import CurateRecipe
from ...curate.find import find_row
from ...curate.report import clip_page
from ...curate.report.panels import WeightedClip, hides_object_motion, weigh_depth
from ...curate.report.scene import build_scene
from ...shared import files, output, shards
from ...shared.clip import AnnotatedClip
from ...shared.dataset.folder import DatasetFolder, locate
from ...shared.errors import InputError
from ...shared.files import paths
from ...shared.output import kinds
from ...shared.process import messages, terminal
from ...shared.shards import undecided
from ...shared.shards.members import decode
from ...shared.shards.row_types import IndexRow
from ...shared.shards.selection import check_current, find_selected, in_shards, is_current, read_selection
from ..annotate import status
from ..annotate.summary import find_long_videos
from ..common.clip_filter import ClipFilter
from ..common.viewer import MAIN_PAGE, render_page, write_pages
from ..dataset.batch import find_waiting
from . import shots
from .formats import ply as ply_files
from .shots.grouping import group_video
from .shots.overview import make_overview

log = logging.getLogger(__name__)


MAX_POINTS = 400_000
"""A PLY export is subsampled to less than twice this many points, so that a laptop can rotate it smoothly."""
MAX_SHOTS = 24
"""The most shots of an edited video that one command shows."""
MAX_SHOT_FRAMES = 200
"""The page of a longer shot shows every n-th frame."""
_RECORDING = rb"(?s)RRF.*worldreel"
"""The beginning of a file of Rerun that names worldreel as its application."""


def look(
    dataset_folder: str,
    clip_id: str | None,
    to: str,
    *,
    shot: bool = False,
    beside: str | None = None,
    ply: str | None = None,
    rerun: str | None = None,
) -> paths.AnyPath:
    """Writes a web page that shows a labeled clip in 3-D, and returns the page's path.

    Args:
        dataset_folder: The dataset that has the clip.
        clip_id: The clip to show. See `find_clip` for the default.
        to: The folder that gets `index.html`.
        shot: Whether to show the clip's whole video, with consecutive clips joined.
        beside: Another dataset with the same clip, such as its ground truth, to show side by side.
        ply: A file to which the point cloud is also written.
        rerun: A file to which a recording for the Rerun viewer is also written.

    Raises:
        InputError: If a dataset lacks the clip, or if a file of the user's would be replaced.
    """
    output.check(to, kinds.PAGE, inputs=filter(None, (dataset_folder, beside)))
    for uri, beginning in ((ply, ply_files.BEGINNING), (rerun, _RECORDING)):
        if uri is not None:
            output.check_file(uri, beginning)

    row, stored_clip = find_clip(dataset_folder, clip_id or (_default_id_for_shot(dataset_folder) if shot else None))
    pieces = [shots.Shot.of_clip(row, lambda row, parts: stored_clip)]
    if shot:
        pieces = _join_video(dataset_folder, row, with_other_shots=beside is None) or pieces
    if clip_id is None:
        main_piece = max(pieces, key=lambda piece: piece.num_frames)
    else:
        main_piece = next(piece for piece in pieces if shots.has_clip(piece.rows, row["clip_id"]))
    if beside is not None:
        pieces = [main_piece]

    # Parts of the video with separate coordinate frames get separate pages, which link to each other.
    links = [
        _link_to(piece, MAIN_PAGE if piece is main_piece else f"piece-{number}.html")
        for number, piece in enumerate(pieces, 1)
    ]
    pages = {}
    for piece, link in zip(pieces, links):
        if piece is not main_piece:
            pages[link.file] = _render_shot_page(dataset_folder, piece, {"": _as_clip(dataset_folder, piece)}, links)

    shown = _as_clip(dataset_folder, main_piece)
    clip = shown.clip
    clips = {"": shown}
    if beside is not None:
        counterpart = find_shot(beside, main_piece.rows[0]["clip_id"], join=shot)
        title, other_title = Path(dataset_folder).name, Path(beside).name
        if title == other_title:
            other_title += " (--beside)"
        clips = {title: shown, other_title: _as_clip(beside, counterpart)}
    pages[MAIN_PAGE] = _render_shot_page(dataset_folder, main_piece, clips, links)
    page = write_pages(pages, to)

    if ply is not None:
        files.write_whole(ply, as_ply(clip))
    if rerun is not None:
        write_rerun(clip, rerun)

    frames = f"frames {main_piece.rows[0]['first_frame']} to {main_piece.rows[-1]['last_frame']}"
    messages.result_path(str(page), f"Wrote {page}, which shows {frames} of {row['source']} ({main_piece.name}).")
    if len(pieces) > 1:
        messages.note(f"The video is in {len(pieces)} pieces, each with its own world. The page links to all of them.")
    messages.next_step("open that file in a browser." + ("" if clip_id else " To see another clip, add its ID."))
    return page


def find_clip(dataset_folder: str, clip_id: str | None) -> tuple[IndexRow, AnnotatedClip]:
    """Reads a clip of a dataset by its ID, and returns its index row and the clip.

    The default is the kept clip with the fewest warnings or, if none is kept, the first allowed clip. While `annotate`
    is running, finished clips are found even if their shard is not complete yet.
    """
    try:
        row = find_row(dataset_folder, clip_id or _choose_default_clip(dataset_folder))
    except InputError:
        if (unpacked_clip := find_waiting(files.absolute(dataset_folder), clip_id)) is None:
            raise
        unpacked_id, members, row = shards.read_artifact(unpacked_clip)
        return row, decode(unpacked_id, members)

    if row["clip_id"] in DatasetFolder(locate(dataset_folder)).undecided_ids:
        raise InputError(f"{dataset_folder}: clip {row['clip_id']} is left out, because it was {undecided.REASON}")
    return row, shards.read_clip(shards.folder_of(dataset_folder), row)


def find_shot(dataset_folder: str, clip_id: str | None, *, join: bool) -> shots.Shot:
    """Reads a clip as a `Shot`. `join` adds the adjacent clips of its video that can be aligned with it in 3-D."""
    row, clip = find_clip(dataset_folder, clip_id)
    if join:
        for shot in _join_video(dataset_folder, row, with_other_shots=False):
            if shots.has_clip(shot.rows, clip.id):
                return shot
    return shots.Shot.of_clip(row, lambda row, parts: clip)


def _join_video(dataset_folder: str, row: IndexRow, *, with_other_shots: bool) -> list[shots.Shot]:
    """Stitches a clip and the adjacent clips of its video into continuous 3-D sequences (shots) for viewing.

    Where two clips cannot be aligned, it warns and begins a new shot. `with_other_shots` adds the video's other shots,
    up to `MAX_SHOTS`. Returns an empty list if the clip in `row` is not in a shard yet.
    """
    groups = group_video(dataset_folder, row)
    position = next((index for index, group in enumerate(groups) if shots.has_clip(group.rows, row["clip_id"])), None)
    if position is None:
        return []

    count = MAX_SHOTS if with_other_shots else 1
    first = position - position % count
    shown_groups = groups[first : first + count]
    if with_other_shots and len(groups) > count:
        messages.note(
            f"The video has {len(groups)} shots, of which numbers {first + 1} to {first + len(shown_groups)} are "
            "shown. To see others, give the ID of one of their clips."
        )

    read = functools.partial(shards.read_clip, shards.folder_of(dataset_folder))
    joined_shots = []
    with messages.ProgressBar() as bar:
        for num_done, group in enumerate(shown_groups):
            rows = group.rows
            if len(rows) > 1:
                bar.update(f"Joining {len(rows)} clips from frame {rows[0]['first_frame']} on", num_done, None)
            joined_shots += shots.join_clips(group.solved_rows, read, rows, group.breaks)

    for group in groups[first : first + count + 1]:  # the next group says why the last shown one ends
        for note in group.breaks.values():
            messages.note(terminal.plain(note))
    for shot in joined_shots:
        for warning in shot.warnings:
            log.warning(terminal.plain(warning))
        if shot.world.method_note:
            messages.note(f"{shot.name}: {shot.world.method_note}")
    return joined_shots


def _as_clip(dataset_folder: str, shot: shots.Shot) -> WeightedClip:
    """Reads a shot as one clip, with the weights that training would give it after the dataset's curation."""
    pixels = _read_recipe(dataset_folder).pixels
    is_curated = is_current(dataset_folder, warn=False)

    def weigh(clip: AnnotatedClip) -> np.ndarray:
        return weigh_depth(clip, find_selected(dataset_folder, clip.id) if is_curated else None, pixels)

    if len(shot.rows) > 1:
        weighted = make_overview(shot, MAX_SHOT_FRAMES, weigh)
    else:
        weighted = WeightedClip(clip := next(shot.clips()), weigh(clip))
    verdicts = (find_selected(dataset_folder, row["clip_id"]) for row in shot.rows)
    return weighted._replace(lacks_object_motion=is_curated and all(map(hides_object_motion, verdicts)))


def _read_recipe(dataset_folder: str) -> CurateRecipe:
    uri = files.join(dataset_folder, "selection.yaml")
    return choices.read_recipe(uri) if files.exists(uri) else CurateRecipe()


def _link_to(piece: shots.Shot, file: str) -> clip_page.PieceLink:
    return clip_page.PieceLink(piece.name, file, piece.rows[0]["first_frame"], piece.rows[-1]["last_frame"])


def _render_shot_page(
    dataset_folder: str, shot: shots.Shot, clips: Mapping[str, WeightedClip], links: Sequence[clip_page.PieceLink]
) -> str:
    """Renders the HTML page of a shot, which is one clip or several joined clips.

    `clips` holds the videos to show side by side, by title, beginning with the shot itself. `links` lead to the pages
    of the video's shots.
    """
    row = shot.rows[0]
    notes = [shot.break_note, *shot.warnings, shot.world.method_note]
    if len(shot.rows) > 1:  # scores and verdicts belong to single clips
        clip = next(iter(clips.values())).clip
        row = shards.index_row(clip, annotator_licences=row["annotator_licences"] or ())
        row["last_frame"] = shot.rows[-1]["last_frame"]
        num_shown = "all" if len(clip.rgb) == shot.num_frames else len(clip.rgb)
        notes.append(f"{len(shot.rows)} clips are joined, and {num_shown} of their {shot.num_frames} frames are shown")

    recipe = _read_recipe(dataset_folder)
    selection_row = find_selected(dataset_folder, row["clip_id"]) if is_current(dataset_folder, warn=True) else None
    return render_page(clips, row, selection_row, recipe, pieces=links, notes=list(filter(None, notes)))


def _default_id_for_shot(dataset_folder: str) -> str | None:
    """Returns the ID of a clip whose video has several clips, or None if the usual default clip should be shown."""
    long_videos = find_long_videos(dataset_folder)
    if not long_videos or find_row(dataset_folder, _choose_default_clip(dataset_folder))["source"] in long_videos:
        return None
    allowed = DatasetFolder(locate(dataset_folder)).read_allowed()
    return next((clip_id for clip_id in long_videos.values() if allowed.get(clip_id, True)), None)


def _choose_default_clip(dataset_folder: str) -> str:
    """Returns the ID of the kept clip with the fewest warnings or, if none is kept, of the first allowed clip."""
    if (selection := read_selection(dataset_folder, ["clip_id", "keep", "reasons", "shard"])) is not None:
        kept = selection.filter(selection["keep"])
        if is_current(dataset_folder, warn=False):
            kept = kept.filter(~in_shards(kept, check_current(dataset_folder)))
        if len(kept):
            warnings = pc.list_value_length(kept["reasons"])  # pyright: ignore[reportAttributeAccessIssue]
            return kept["clip_id"][int(np.argmin(warnings.to_numpy()))].as_py()

    not_dropped = ClipFilter.without_dropped(dataset_folder)
    if row := next(not_dropped.rows(dataset_folder, Counter()), None):
        return row["clip_id"]
    if not_dropped.withheld:
        raise InputError(
            f"{dataset_folder}: `curate` has dropped every clip. To get one anyway, name a clip by its ID."
        )
    raise InputError(
        f"{dataset_folder}: holds no annotated clip; `{status.command(dataset_folder)}` shows the progress of labeling"
    )


def sample_point_cloud(clip: AnnotatedClip) -> tuple[Float32[np.ndarray, "N 3"], UInt8[np.ndarray, "N 3"]]:
    """Subsamples the pixels of a clip to a point cloud of limited size, and returns its world positions and colors.

    Static pixels come from all frames, and moving pixels only from the first.
    """
    p_world = clip.pointmap()
    rgb = clip.rgb
    geometry = clip.depth if clip.points is None else clip.points
    assert geometry is not None  # else there is no pointmap

    is_shown = geometry.valid.copy()
    if clip.motion is not None:
        is_shown[1:] &= clip.motion.static()[1:]

    positions = p_world[is_shown]
    colors = rgb[is_shown]
    step = max(1, len(positions) // MAX_POINTS)
    return positions[::step], colors[::step]


def as_ply(clip: AnnotatedClip) -> bytes:
    file = io.BytesIO()
    ply_files.write(file, [sample_point_cloud(clip)])
    return file.getvalue()


def write_rerun(clip: AnnotatedClip, path: str) -> None:
    """Writes a clip's frames, cameras, depth, motion masks and 3-D scene to a recording for the Rerun viewer.

    Raises InputError if the package rerun-sdk is not installed.
    """
    try:
        import rerun as rr  # pyright: ignore[reportMissingImports]
    except ImportError:
        raise InputError("--rerun needs the package rerun-sdk: pip install rerun-sdk") from None

    recording = rr.RecordingStream("worldreel", recording_id=clip.id)
    recording.save(path)
    scene = build_scene(clip)
    _, height, width = clip.shape

    for t, image in enumerate(clip.rgb):
        recording.set_time("frame", sequence=t)
        if clip.cameras is not None:
            pose = clip.cameras.world_from_cam[t]
            fx, fy, cx, cy = clip.cameras.intrinsics[t]
            recording.log("world/camera", rr.Transform3D(translation=pose[:3, 3], mat3x3=pose[:3, :3]))
            pinhole = rr.Pinhole(focal_length=(fx, fy), principal_point=(cx, cy), width=width, height=height)
            recording.log("world/camera", pinhole)
        recording.log("world/camera/image", rr.Image(image).compress(jpeg_quality=90))
        if clip.depth is not None:
            recording.log("world/camera/depth", rr.DepthImage(clip.depth.z[t], meter=1.0))
        if clip.motion is not None:
            recording.log("world/camera/dynamic", rr.SegmentationImage(clip.motion.dynamic[t].astype("uint8")))

        if scene is None:
            continue
        for layer in scene.layers:
            if layer.name == "few_tracks":
                continue  # the layer "tracks" has them too
            if layer.name in ("camera", "sky") or (t and layer.ranges[t] == layer.ranges[t - 1]):
                continue  # rerun draws cameras itself, has no infinite distance, and keeps what did not change
            vertices = scene.layer_vertices(layer, t)
            p_world = scene.positions(vertices)
            colors = vertices["color"]
            if layer.mode == "lines":
                shape = rr.LineStrips3D(p_world.reshape(-1, 2, 3), colors=colors[::2])
            else:
                shape = rr.Points3D(p_world, colors=colors)
            recording.log(f"world/{layer.name}/{layer.instance}", shape)
    recording.flush()
