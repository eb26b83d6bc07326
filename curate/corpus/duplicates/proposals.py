"""Proposes the pairs of clips whose frames are worth comparing: a few for each clip, however many look alike.

If two clips overlap, the first or the last frame of one lies within the other. So a k-d tree holds only a few frames of
each clip, its probes, and all frames look for the nearest ones.
"""

from collections.abc import Callable

import numpy as np
from jaxtyping import Float32, Int64

from ....shared.process import limits
from ....shared.shards.sketch import HEIGHT, WIDTH, Sketch
from .alignment import align_motion

Pairs = Int64[np.ndarray, "_ 2"]

PROBES = 5
_NEIGHBORS = PROBES + 7
"""The number of probes that a frame finds, among which are those of its own clip."""
_CLIPS_PER_PROBE = 3
_PAIRS_PER_CLIP = 4
_MAX_DISTANCE = 0.3
"""The largest distance between the descriptors of frames that may show the same moment. Unrelated frames are about
1.4 apart."""
_STILL_DISTANCE = 0.05
"""Within this distance, a clip is compared with its nearest neighbor even if they show no common motion."""
_MAX_MISMATCH = 0.4
_CHUNK = 256
_HIT = np.dtype([("probe", np.int64), ("clip", np.int32), ("distance", np.float32)])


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


def propose_by_sketches(sketch_of: Callable[[int], Sketch], fps: np.ndarray, source: np.ndarray) -> Pairs:
    """Proposes pairs of clips that may be duplicates, judging by tiny thumbnails (sketches).

    A pair needs a nearly identical frame, or similar frames and the same motion. `sketch_of` returns the thumbnails of
    the clip with an index. Clips with the same value in `source`, which usually identifies the video, are not paired.
    """
    hits = _find_similar_frames(sketch_of, source)
    pairs = np.c_[hits["probe"] // PROBES, hits["clip"]]
    nearest = find_lowest_per_key(pairs[:, 0], hits["distance"], 1)
    nearly_identical = pairs[nearest[hits["distance"][nearest] <= _STILL_DISTANCE]]

    def mismatch(pair: list[int]) -> float:
        slow, fast = sorted(pair, key=lambda clip: fps[clip])
        step = float(fps[fast] / fps[slow])
        alignment = align_motion(sketch_of(slow).astype(float), sketch_of(fast).astype(float), step, _MAX_MISMATCH)
        return np.inf if alignment is None else alignment.mismatch

    pairs = np.unique(np.sort(pairs), axis=0)
    mismatches = np.array([mismatch(pair.tolist()) for pair in pairs])
    best = find_lowest_per_key(pairs.ravel(), mismatches.repeat(2), _PAIRS_PER_CLIP) // 2
    return np.concatenate([nearly_identical, pairs[best[np.isfinite(mismatches[best])]]])


def _find_similar_frames(sketch_of: Callable[[int], Sketch], source: np.ndarray) -> np.ndarray:
    """Finds candidates for duplicate clips, by a nearest-neighbor search over thumbnails of their frames.

    A few query frames of each clip are compared with the frames of other videos. Returns a structured array of the best
    matches: the query frame's index (`probe`), the matching `clip` and their `distance`.
    """
    from scipy.spatial import KDTree

    chunks = np.array_split(np.arange(len(source)), len(source) // _CHUNK + 1)
    probes = (np.concatenate([choose_probes(sketch_of(clip)) for clip in clips.tolist()]) for clips in chunks)
    tree = KDTree(np.concatenate([_compute_descriptors(frames) for frames in probes]), leafsize=32)

    chunk_hits = []
    for clips in chunks:
        sketches = [sketch_of(clip) for clip in clips.tolist()]
        frames = _compute_descriptors(np.concatenate(sketches))
        # An approximate search (`eps`) visits few leaves, so its time hardly grows with the tree.
        near = tree.query(frames, _NEIGHBORS, eps=5, distance_upper_bound=_MAX_DISTANCE, workers=limits.num_cores())
        hits = np.zeros((len(frames), _NEIGHBORS), _HIT)
        hits["distance"], hits["probe"] = near
        hits["clip"] = clips.repeat([len(sketch) for sketch in sketches])[:, None]

        # Keep only the nearest frame for each probe and clip of another video.
        hits = hits[np.isfinite(hits["distance"])]
        hits = hits[source[hits["probe"] // PROBES] != source[hits["clip"]]]
        chunk_hits.append(hits[find_lowest_per_key(hits["probe"] * len(source) + hits["clip"], hits["distance"], 1)])

    hits = np.concatenate(chunk_hits)
    return hits[find_lowest_per_key(hits["probe"], hits["distance"], _CLIPS_PER_PROBE)]


def choose_probes(sketch: Sketch) -> Sketch:
    return sketch[np.arange(PROBES) * (len(sketch) - 1) // (PROBES - 1)]


def _compute_descriptors(frames: Sketch) -> Float32[np.ndarray, "N D"]:
    """Describes each frame by its lowest DCT frequencies, normalized to ignore brightness and contrast."""
    from scipy.fft import dctn

    spectrum = np.asarray(dctn(frames.reshape(-1, HEIGHT, WIDTH).astype(np.float32), axes=(1, 2), norm="ortho"))
    low = spectrum[:, :4, :5].reshape(len(frames), -1)[:, 1:]
    return low / np.maximum(np.linalg.norm(low, axis=1, keepdims=True), 1)


def find_lowest_per_key(key: np.ndarray, value: np.ndarray, count: int) -> Int64[np.ndarray, " M"]:
    """Groups the values by key, and returns the indices of the `count` lowest in each group."""
    order = np.lexsort((value, key))
    return order[np.arange(len(order)) - np.searchsorted(key[order], key[order]) < count]
