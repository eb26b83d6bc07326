"""Proposes the clips that may be copies of a clip: a few for each, however many look alike.

If two clips overlap, the first or the last frame of one lies within the other. So a k-d tree holds only a few frames of
each clip, its probes, and all frames look for the nearest ones. There is one tree for each way to describe a frame, so
that clips which resemble a copy in one way cannot crowd it out.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol, runtime_checkable

import numpy as np
from jaxtyping import Float32, Int64

from ....shared.shards import motion_signature
from ....shared.shards.sketch import HEIGHT, WIDTH, Sketch
from .alignment import describe_changes
from .evidence import Evidence
from .views import UNEDITED, VIEWS, View, describe_images

Pairs = Int64[np.ndarray, "_ 2"]
Descriptors = Float32[np.ndarray, "_ _"]

NUM_LOOK_ALIKES = 8
"""The number of a clip's look-alikes that are examined at first, in each aspect."""
_SAME_IMAGE_DISTANCE = 0.05
_DISTANCE_NOISE = 0.01
_PROBES = 5
_MIN_CHANGE = 0.7
"""A frame whose change is described by a shorter vector shows little but noise."""


@runtime_checkable
class Sketched(Protocol):
    """Numbered clips with their sketches."""

    @property
    def fps(self) -> np.ndarray: ...

    @property
    def has_fixed_camera(self) -> np.ndarray: ...

    def sketch_of(self, clip: int) -> Sketch: ...


class Aspect(NamedTuple):
    """A way to describe frames, by which a clip finds its look-alikes."""

    describe: Callable[[Sketch, float, Sequence[View]], list[Descriptors]]
    """Takes a clip's sketch and frame rate, and predicts the descriptors of its copy in each view."""
    views: Sequence[View]
    max_distance: float
    """The largest distance between frames that may show the same moment. Unrelated ones are about 1.4 apart."""
    eps: float
    """How approximate the search may be. It must visit few leaves, so that its time hardly grows with the tree."""
    query_step: float = 0.0
    """A frame is searched for only if its descriptor has traveled this far since the last frame that was."""
    is_for_fixed_cameras: bool = False
    """Whether only their clips are described. Their takes may differ in a few pixels, and only near a border."""


def _describe_whole(sketch: Sketch, fps: float, views: Sequence[View]) -> list[Descriptors]:
    return [describe_images(sketch.thumbnails, (HEIGHT, WIDTH), (4, 5))]


def _describe_center(sketch: Sketch, fps: float, views: Sequence[View]) -> list[Descriptors]:
    return [view.describe(sketch.thumbnails) for view in views]


def _describe_motion(sketch: Sketch, fps: float, views: Sequence[View]) -> list[Descriptors]:
    if sketch.signature is None:
        return []
    edited = (motion_signature.edit(sketch.signature, view.scale, is_mirrored=view.is_mirrored) for view in views)
    changes = [describe_changes(signature, fps) for signature in edited]
    moves = np.linalg.norm(changes[0], axis=1) > _MIN_CHANGE
    return [of_view[moves] for of_view in changes] if moves.any() else []


WHOLE_IMAGE = Aspect(_describe_whole, [UNEDITED], max_distance=0.3, eps=5)
PLACE = Aspect(_describe_whole, [UNEDITED], max_distance=0.1, eps=3, is_for_fixed_cameras=True)
MOTION = Aspect(_describe_motion, [UNEDITED], max_distance=0.8, eps=10, is_for_fixed_cameras=True)
EDITED_IMAGE = Aspect(_describe_center, VIEWS, max_distance=0.3, eps=3, query_step=0.1)
EDITED_MOTION = MOTION._replace(views=[view for view in VIEWS if view.is_central])


class LookAlike(NamedTuple):
    """A clip that has a frame like one of the clip that was searched for."""

    clip: int
    view: View
    """The part of the searched clip that this one seems to show."""
    distance: float


class SketchIndex:
    """The probes of some clips in one aspect, among which other clips look for their copies."""

    def __init__(self, aspect: Aspect, clips: Int64[np.ndarray, " N"], stored: Sketched) -> None:
        from scipy.spatial import KDTree

        self._aspect = aspect
        self._stored = stored
        probes = {}
        for clip in clips.tolist():
            for frames in self._describe(clip, [UNEDITED]):
                probes[clip] = frames[np.arange(_PROBES) * (len(frames) - 1) // (_PROBES - 1)]
        self.clips = np.array(list(probes), np.int64)
        """The clips that have something to describe in this aspect."""
        self._tree = KDTree(np.concatenate(list(probes.values())), leafsize=32) if probes else None

    def find_look_alikes(self, clip: int, num_neighbors: int) -> list[LookAlike]:
        """Returns the clips that are among the nearest neighbors of a frame in any view, the most telling first."""
        aspect = self._aspect
        described = self._tree and self._describe(clip, aspect.views)
        if not self._tree or not described:
            return []
        queries = np.stack(described)
        if aspect.query_step:
            traveled = np.r_[0, np.linalg.norm(np.diff(queries[0], axis=0), axis=1).cumsum()]
            queries = queries[:, np.unique(traveled // aspect.query_step, return_index=True)[1]]

        found = self._tree.query(queries, num_neighbors + _PROBES, aspect.eps, distance_upper_bound=aspect.max_distance)
        distances, probes = map(np.asarray, found)
        is_hit = np.isfinite(distances)
        # A frame that many clips share says little, so a hit ranks by how much nearer it is than that frame's last one.
        last = distances[..., -1:].clip(max=aspect.max_distance)
        order = np.argsort(((distances + _DISTANCE_NOISE) / (last + _DISTANCE_NOISE))[is_hit], kind="stable")
        views, distances = np.nonzero(is_hit)[0][order].tolist(), distances[is_hit][order]
        clips = self.clips[probes[is_hit][order] // _PROBES]
        nearest = np.sort(np.unique(clips, return_index=True)[1]).tolist()
        return [LookAlike(int(clips[hit]), aspect.views[views[hit]], float(distances[hit])) for hit in nearest]

    def _describe(self, clip: int, views: Sequence[View]) -> list[Descriptors]:
        if self._aspect.is_for_fixed_cameras and not self._stored.has_fixed_camera[clip]:
            return []
        return self._aspect.describe(self._stored.sketch_of(clip), float(self._stored.fps[clip]), views)


def list_least_evidence(look_alikes: Sequence[LookAlike], num_nearest: int = 1) -> list[Evidence]:
    """Returns for each of a clip's look-alikes the evidence from which their frames are compared.

    A copy may share too little for the sketches to show it, so the nearest ones need no more than the same image. Only
    among many takes does a signature that speaks against them save that work.
    """
    of_nearest = Evidence.OTHER_EVENT if len(look_alikes) < NUM_LOOK_ALIKES else Evidence.NONE
    return [
        of_nearest if rank < num_nearest and look_alike.distance <= _SAME_IMAGE_DISTANCE else Evidence.LIKELY
        for rank, look_alike in enumerate(look_alikes)
    ]


def pair_with_group_leaders(group: np.ndarray, count: int) -> Pairs:
    """Pairs each clip with the first `count` clips of its group of look-alikes, to avoid comparing all pairs.

    `group` has each clip's group number. Each row of the result is (index of the later clip, index of the earlier one).
    """
    order = np.argsort(group, kind="stable")
    first = np.searchsorted(group[order], group[order])
    pairs = []
    for rank in range(count):
        later = np.flatnonzero(np.arange(len(order)) > first + rank)
        pairs.append(np.c_[order[later], order[first[later] + rank]])
    return np.concatenate(pairs)
