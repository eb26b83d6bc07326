"""Solves consecutive clips together, and reads them in their common world. The shards do not change."""

import functools
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

import numpy as np
from jaxtyping import Float64

from ....annotate.ingest.sampling import measure_unevenness
from ....annotate.joining import result
from ....annotate.joining.result import Piece, Placement
from ....shared.clip import AnnotatedClip, Flow, focal_sigma
from ....shared.label_files.stated_origins import StatedOrigins, join_solver_flags
from ....shared.origin import Origin
from ....shared.process import heartbeat, torch_modes
from ....shared.scale import ScaleSource, least_reliable, source_of_row
from ....shared.shards import codecs
from ....shared.shards.kept import kept_exclusions, longest_kept_range
from ....shared.shards.row_types import IndexRow
from . import object_depth, seam_depth
from .instances import ShotInstances, link_instances
from .lens import Undistortion
from .placing import cut_placement, place_clip, place_frames
from .seam_motion import SeamMotion, measure_seam

VERSION = (result.VERSION, 4)
"""A part of the fingerprint of exported shots. Raise the second number if the same solution gives other labels."""
_MAX_CACHED_SEAMS = 16
"""Exports read a shot several times, but the corrections of a long shot's seams would fill the memory."""

Read = Callable[[IndexRow, Collection[str] | None], AnnotatedClip]
"""Reads these members of the clip of an index row, or all for None. It applies the row's exclusions."""


@dataclass(frozen=True, kw_only=True, eq=False)
class World:
    """Consecutive clips of a video that were aligned in one coordinate frame, with the first camera as its origin.

    It includes the clips that took part in the alignment but are filtered out of the export.
    """

    rows: Sequence[IndexRow]
    piece: Piece
    read: Read
    _seam_corrections: dict[int, seam_depth.SeamCorrection] = field(default_factory=dict, init=False, repr=False)

    @property
    def name(self) -> str:
        return _name_clips(self.rows)

    @property
    def unit_rows(self) -> Sequence[IndexRow]:
        """The clips whose mean unit is that of the world."""
        if not self.piece.placements:
            return self.rows
        return [row for row, placement in zip(self.rows, self.piece.placements) if not placement.has_borrowed_scale]

    @property
    def method_note(self) -> str:
        """Tells the user why the clips' own camera paths were only chained, and not solved jointly; otherwise empty."""
        if self.piece.method != "chain":
            return ""
        return f"the clips keep their own cameras, and are only chained, because {self.piece.method_reason}"

    @functools.cached_property
    def undistortion(self) -> Undistortion | None:
        """Returns the resampler that removes the shot's estimated lens distortion, or None if it has none."""
        if not self.piece.k1:
            return None
        size = (self.rows[0]["height"], self.rows[0]["width"])
        return Undistortion(self.piece.placements[0].intrinsics[0], self.piece.k1, size)

    @functools.cached_property
    def instances(self) -> ShotInstances:
        motions = (self.read(row, ("motion.instances",)).motion for row in self.rows)
        return link_instances(motions, self.flow_after)

    def flow_after(self, index: int) -> Flow:
        """Returns the optical flow between the last frame of clip `index` and the first frame of the next clip."""
        heartbeat.report_progress()
        flows = codecs.decode_flow(self.piece.seam_flows[index])
        return Flow(forward=flows[:1], backward=flows[1:], source="seam")

    def blend_placement(self, index: int) -> Placement:
        """Returns the cameras and the depth scale factors that align clip `index` with the neighboring clips.

        The factors are blended so that depth does not jump at the clip's boundaries. Depth that must keep its shape,
        such as measured or imported depth, is only rescaled.
        """
        placement = self.piece.placements[index]

        # If the solve has only scaled the depth, as it does with measured or imported labels, its shape must stay.
        if all(other.depth_factors[0].size == 1 for other in self.piece.placements):
            return placement

        at_start = self._correction_after(index - 1) if index > 0 else None
        at_end = self._correction_after(index) if index + 1 < len(self.rows) else None
        clip = self.read(self.rows[index], seam_depth.BLENDING_PARTS)
        placement = object_depth.steady_placement(placement, clip, self._object_offsets[index])
        return seam_depth.blend_placement(placement, clip, at_start, at_end)

    @functools.cached_property
    def _object_offsets(self) -> Sequence[object_depth.Offsets]:
        """For each clip, the changes of distance with which its moving objects meet those of the neighboring clips."""
        clips = (self.read(row, seam_depth.MEASURING_PARTS) for row in self.rows)
        jumps = object_depth.measure_jumps(clips, self.piece.placements, self.flow_after, self.undistortion)
        return object_depth.solve_offsets(list(jumps), len(self.rows))

    def _correction_after(self, index: int) -> seam_depth.SeamCorrection:
        """Measures and caches the correction that removes the jump in depth between clip `index` and the next."""
        cache = self._seam_corrections
        if index not in cache:
            if len(cache) == _MAX_CACHED_SEAMS:
                cache.popitem()  # keeps the first seams, with which the next pass begins
            earlier_end = self._read_placed_frames(index, slice(-1, None))
            later_start = self._read_placed_frames(index + 1, slice(2))
            cache[index] = seam_depth.measure_correction(earlier_end, later_start, self.flow_after(index))
        return cache[index]

    def _read_placed_frames(self, index: int, frames: slice) -> AnnotatedClip:
        clip = self.read(self.rows[index], seam_depth.MEASURING_PARTS)
        placement = object_depth.steady_placement(self.piece.placements[index], clip, self._object_offsets[index])
        return place_frames(clip, placement, self.undistortion, frames)


@dataclass(frozen=True, kw_only=True, eq=False)
class Shot:
    """Consecutive clips of a video, read as one continuous sequence in a common world coordinate frame.

    If clips in the middle are filtered out, each remaining stretch is a shot of its own, in the same coordinate frame.

    Where two clips meet, a moving object gets a new ID if it is not visible there. It is moved nearer or farther to
    make its path continuous, so it may no longer touch the ground. If its path still jumps, its scene flow is not valid
    there, and its tracks end.
    """

    world: World
    rows: Sequence[IndexRow]
    """The index rows of the clips. The first and the last clip may be cut to their kept frames."""
    first_index: int = 0
    """The position of the first clip among the world's clips."""
    split_reasons: Sequence[str] = ()
    """Messages that say why the shot could not be aligned with the one before it."""
    break_note: str = ""
    """Says what lies between this shot and the one before it in the video, such as a cut or a skipped clip."""

    @classmethod
    def of_clip(cls, row: IndexRow, read: Read) -> "Shot":
        """Wraps a single clip as a shot, without changing its labels."""
        return cls(world=World(rows=[row], piece=Piece(clips=range(1)), read=read), rows=[row])

    @property
    def name(self) -> str:
        return _name_clips(self.rows)

    @property
    def warnings(self) -> list[str]:
        """Messages that say why the shot was split off, and where its camera path cannot be trusted."""
        return [*self.split_reasons, *self.world.piece.warnings]

    @property
    def num_frames(self) -> int:
        return sum(row["num_frames"] for row in self.rows)

    @functools.cached_property
    def seconds(self) -> Float64[np.ndarray, " T"]:
        """The time of each frame since the first. A clip that stores no timestamps is evenly spaced."""
        steps = []
        last_time = None
        last_step = 0.0
        for row in self.rows:
            clip = self.world.read(row, ())
            times = clip.source_map.seconds if clip.source_map else None
            steps.append(times[0] - last_time if times and last_time is not None else last_step)
            steps.extend(np.diff(times) if times else [1 / clip.fps] * (len(clip.frames) - 1))
            last_time = times[-1] if times else None
            last_step = 1 / clip.fps
        return np.cumsum(steps)

    @property
    def is_evenly_timed(self) -> bool:
        return not measure_unevenness(self.seconds)

    @property
    def fps(self) -> float:
        """The mean frame rate. It is the first clip's rate if the two agree within 1 %."""
        clip_fps = self.world.read(self.rows[0], ()).fps
        num_steps = self.num_frames - 1
        duration = float(self.seconds[-1])
        return clip_fps if abs(duration * clip_fps - num_steps) <= 0.01 * num_steps else round(num_steps / duration, 3)

    @property
    def metric(self) -> bool:
        return all(row["metric"] for row in self.world.unit_rows)

    @functools.cached_property
    def scale_source(self) -> ScaleSource:
        """Where the scale comes from. It is a mean over the world's clips, so the least reliable clip decides."""
        return least_reliable(map(source_of_row, self.world.unit_rows))

    @functools.cached_property
    def origins(self) -> StatedOrigins:
        """What an import may assume about the cameras and the depth. The least reliable clip decides."""
        cameras = [clip.cameras for clip in self.clips(("cameras",), undistort=False) if clip.cameras is not None]
        # Most clips have estimated cameras and guessed meters, and their depth need not be read.
        may_be_measured = self.scale_source == "measured" or any(one.origin is not Origin.ESTIMATED for one in cameras)
        has_measured_depth = may_be_measured and all(map(self._has_measured_depth, self.rows))
        if not cameras:
            return StatedOrigins(has_measured_depth=has_measured_depth)

        weakest = max(cameras, key=lambda label: (focal_sigma(label), label.focal_source != "given"))
        # A clip that was cut to frames with usable cameras has left its break behind.
        doubted = (row for row in self.rows if not longest_kept_range(row) or "cameras" in kept_exclusions(row).labels)
        return StatedOrigins(
            focal_source=weakest.focal_source,
            focal_rel_ci=weakest.focal_rel_ci,
            has_measured_depth=has_measured_depth,
            degenerate=join_solver_flags(row["degenerate"] for row in doubted),
        )

    def _has_measured_depth(self, row: IndexRow) -> bool:
        """Returns whether a clip's depth is ground truth, or was imported as a measurement and not corrected."""
        depth = self.world.read(row, ("depth",)).depth
        if depth is None or depth.origin is Origin.ESTIMATED:
            return False
        return depth.origin is Origin.MEASURED or (self.scale_source == "measured" and not depth.from_network)

    def clips(self, parts: Collection[str] | None = None, *, undistort: bool = True) -> Iterator[AnnotatedClip]:
        """Yields the shot's clips one at a time, in a common coordinate frame and with consistent instance IDs.

        `parts` names the labels to read, by default all. Without `undistort`, frames and labels keep the radial
        distortion `world.piece.k1`.
        """
        undistortion = self.world.undistortion if undistort else None
        for index, row in enumerate(self.rows, self.first_index):
            heartbeat.report_progress()
            clip = self._read_placed(index, row, parts) if self.world.piece.placements else self.world.read(row, parts)
            yield undistortion.apply(clip) if undistortion else clip

    def measure_seam(self, earlier: AnnotatedClip, later: AnnotatedClip) -> SeamMotion:
        """Computes the optical flow and scene flow from one clip's last frame to the next clip's first frame.

        Both clips must come from `clips`, undistorted and with at least the labels in `seam_motion.PARTS`.
        """
        index = [row["clip_id"] for row in self.world.rows].index(earlier.id)
        flow = self.world.flow_after(index)
        if self.world.undistortion:
            flow = self.world.undistortion.resample_flow(flow)
        return measure_seam(earlier, later, flow)

    def _read_placed(self, index: int, row: IndexRow, parts: Collection[str] | None) -> AnnotatedClip:
        """Reads one clip of a longer sequence, and converts its labels to the sequence's world frame and object IDs."""
        world = self.world

        # Correcting scene flow needs depth and cameras, even if the caller does not ask for them.
        labels = {part.partition(".")[0] for part in parts or ()}
        extra_labels = {"depth", "cameras"} - labels if "motion" in labels else set()
        clip = world.read(row, parts and (*parts, *extra_labels))

        placement = world.piece.placements[index] if clip.depth is None else world.blend_placement(index)
        if kept_range := longest_kept_range(row):
            placement = cut_placement(placement, slice(kept_range.first, kept_range.last + 1))
        clip = place_clip(clip, placement, world.undistortion, metric=self.metric)
        clip = clip.with_(**dict.fromkeys(extra_labels))

        if clip.cameras is not None and world.piece.focal_source:
            clip = clip.with_(cameras=replace(clip.cameras, focal_source=world.piece.focal_source, focal_rel_ci=None))
        if clip.motion is not None and clip.motion.instances is not None:
            clip = clip.with_(motion=world.instances.renumber(clip.motion, index))
        return clip.with_scale_source(self.scale_source)


def join_clips(
    rows: Sequence[IndexRow],
    read: Read,
    chosen_rows: Sequence[IndexRow] | None = None,
    breaks: Mapping[str, str] | None = None,
) -> Iterator[Shot]:
    """Aligns consecutive clips of a video in one coordinate frame, and yields them as continuous sequences (shots).

    A new shot begins wherever two clips cannot be aligned, or frames are left out.

    Args:
        rows: The metadata of all clips to align.
        read: Loads a clip, given its row.
        chosen_rows: The clips and frames to yield, if not all. They do not affect the alignment.
        breaks: The `break_note` of the shot that begins with a clip, by the clip's ID.
    """
    chosen_by_id = {row["clip_id"]: row for row in chosen_rows or rows}
    split_reasons = []
    for piece in _solve_pieces(rows, read):
        world = World(rows=[rows[index] for index in piece.clips], piece=piece, read=read)
        if piece.split_reason:
            split_reasons.append(piece.split_reason)

        for indices in _find_unbroken_runs(world.rows, chosen_by_id):
            shot_rows = [chosen_by_id[world.rows[index]["clip_id"]] for index in indices]
            note = (breaks or {}).get(shot_rows[0]["clip_id"], "")
            yield Shot(
                world=world, rows=shot_rows, first_index=indices[0], split_reasons=split_reasons, break_note=note
            )
            split_reasons = []


def _solve_pieces(rows: Sequence[IndexRow], read: Read) -> Iterator[Piece]:
    """Aligns consecutive clips. A single clip needs no alignment, and so does not wait for the solver to load torch."""
    if len(rows) == 1:
        yield Piece(clips=range(1))
        return

    from ....annotate.joining import solve

    pieces = solve.solve_shot(len(rows), lambda index, parts: read(rows[index], parts))
    while True:
        with torch_modes.default_modes():  # not while the caller of `read_shots` has the piece
            piece = next(pieces, None)
        if piece is None:
            return
        yield piece


def _find_unbroken_runs(rows: Sequence[IndexRow], chosen_by_id: dict[str, IndexRow]) -> list[list[int]]:
    """Splits the chosen clips into gapless runs, and returns each run as a list of indices into `rows`.

    A gap is a clip that was not chosen, or frames that were trimmed from the start or the end of a chosen clip.
    """
    runs: list[list[int]] = []
    previous_has_last_frame = False
    for index, row in enumerate(rows):
        chosen = chosen_by_id.get(row["clip_id"])
        if chosen is None:
            previous_has_last_frame = False
            continue
        if not previous_has_last_frame or chosen["first_frame"] != row["first_frame"]:
            runs.append([])
        runs[-1].append(index)
        previous_has_last_frame = chosen["last_frame"] == row["last_frame"]
    return runs


def _name_clips(rows: Sequence[IndexRow]) -> str:
    """Returns the ID of the first clip, followed by the number of clips if there are several."""
    first_id = rows[0]["clip_id"]
    return first_id if len(rows) == 1 else f"{first_id}-{len(rows)}"
