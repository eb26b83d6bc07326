"""Caches the flow between any two frames of a clip: cameras, depth, motion and the flow labels need overlapping pairs."""

from collections.abc import Iterable
from itertools import groupby

import cv2
import numpy as np
import torch
from jaxtyping import Float, Float32, Int64, Num, UInt8
from torch import Tensor

from ...shared.clip import KEY_STRIDE, Flow
from ..annotator import FlowModel, PairFlow, Start

MAX_CHAINED_GAP = 16
"""The largest gap in frames with a chained initial flow. Beyond it, chaining would hide that two frames do not overlap."""

MAX_REMAP_WIDTH = 30_000
"""The number of coordinates per row passed to `cv2.remap`, which needs fewer than 32,767."""


def read(
    image: Num[np.ndarray, "H W *C"],
    u: Float32[np.ndarray, "n m"],
    v: Float32[np.ndarray, "n m"],
    how: int = cv2.INTER_LINEAR,
) -> Num[np.ndarray, "..."]:
    """Samples an image at any number of coordinates (origin at the first pixel's center), replicating the border."""
    if u.shape[1] <= MAX_REMAP_WIDTH:
        return cv2.remap(image, u, v, how, borderMode=cv2.BORDER_REPLICATE)
    starts = range(0, u.shape[1], MAX_REMAP_WIDTH)
    return np.concatenate(
        [read(image, u[:, s : s + MAX_REMAP_WIDTH], v[:, s : s + MAX_REMAP_WIDTH], how) for s in starts], axis=1
    )


def reduced_field(field: Float32[np.ndarray, "H W 2"], size: tuple[int, int]) -> Float32[np.ndarray, "h w 2"]:
    """Returns one flow field on a smaller grid, in pixels of that grid."""
    if field.shape[:2] == size:
        return field
    is_slight = field.shape[1] < 2 * size[1]  # linear interpolation then leaves out no pixel, and is five times as fast
    small = cv2.resize(field, size[::-1], interpolation=cv2.INTER_LINEAR if is_slight else cv2.INTER_AREA)
    small[..., 0] *= size[1] / field.shape[1]  # broadcasting over a dimension of two takes ten times as long
    small[..., 1] *= size[0] / field.shape[0]
    return np.asarray(small, np.float32)


def length(vectors: Float[Tensor, "*any 2"]) -> Float[Tensor, "*any"]:
    """Returns the vectors' lengths. `norm` over a dimension of size two takes four times as long."""
    u, v = vectors.unbind(-1)
    return torch.addcmul(u * u, v, v).sqrt()


Pair = tuple[int, int]
"""The indices of the first and the second frame."""

ChainEnd = tuple[Float32[np.ndarray, "N 2"], Float32[np.ndarray, "N 2"]]
"""The pixel coordinates at the end of a chain of pairs, and the accumulated forward-backward error vectors."""


class PairFlows:
    """A caching `FlowModel` for one clip, which can also give flow at a smaller working size.

    A model that takes an initial flow, as DIS does, computes only a few pairs directly: adjacent frames, adjacent latent
    frames, and the pairs given to `compare`. Flow between other frames is chained from those.
    """

    def __init__(self, rgb: UInt8[np.ndarray, "T H W 3"], flow: FlowModel, larger: "PairFlows | None" = None) -> None:
        """`larger` is the same clip at a higher resolution; its direct pairs are downsampled instead of computed again."""
        self.rgb = rgb
        self.flow = flow
        self.source = flow.source
        self._larger = larger
        self.keyframes: list[int] = []
        self.keyframe_edges = np.zeros((0, 2), np.int64)
        """The pairs of keyframes that are compared, as indices into `keyframes`. `keyframes.with_keyframes` chooses both."""
        self._direct = {t: {t - 1, t + 1} for t in range(len(rgb))}
        """For each frame, the frames to which its flow is computed directly."""
        self.compare((t, t + step) for t in range(0, len(rgb), KEY_STRIDE) for step in (-KEY_STRIDE, KEY_STRIDE))
        self._takes_start = getattr(flow, "takes_start", False)
        self._known: dict[Pair, Float32[np.ndarray, "H W 2"]] = {}
        self._uncertainty: dict[Pair, Float32[np.ndarray, "H W"]] = {}
        self._smaller: dict[tuple[int, int], PairFlows] = {}

    @classmethod
    def of(cls, rgb: UInt8[np.ndarray, "T H W 3"], flow: FlowModel) -> "PairFlows":
        """Wraps `flow` in a cache for this clip, unless it already is one."""
        return flow if isinstance(flow, PairFlows) and flow.rgb is rgb else cls(rgb, flow)

    def remember(self, *labels: Flow | None) -> None:
        """Adds the flow of these labels to the cache."""
        for flow in filter(None, labels):
            pairs = [(t, t + flow.stride) for t in range(0, len(flow.forward) * flow.stride, flow.stride)]
            self._known.update([*zip(pairs, flow.forward), *zip(((j, i) for i, j in pairs), flow.backward)])
            self._uncertainty.update(zip(pairs, () if flow.uncertainty is None else flow.uncertainty))

    def compare(self, pairs: Iterable[Pair]) -> None:
        """Marks these pairs for direct flow, which is computed when it is first needed."""
        for first, last in pairs:
            self._direct[first].add(last)

    @property
    def size(self) -> tuple[int, int]:
        return self.rgb.shape[1], self.rgb.shape[2]

    def __call__(self, rgb: UInt8[np.ndarray, "T H W 3"], pairs: Int64[np.ndarray, "N 2"]) -> PairFlow:
        """The flow of these pairs, from the cache where possible. Raises ValueError for frames of another clip."""
        if rgb is not self.rgb:
            raise ValueError("flow was asked for frames of another clip than the one it has cached")
        flow = self.get(pairs)
        known = [self._uncertainty.get((int(i), int(j))) for i, j in pairs]
        uncertainty = [u for u in known if u is not None]
        return PairFlow(flow=flow, uncertainty=np.stack(uncertainty) if len(uncertainty) == len(pairs) > 0 else None)

    def get(self, pairs: Int64[np.ndarray, "N 2"]) -> Float32[np.ndarray, "N H W 2"]:
        """Flow of each pair, in pixels of `rgb`; (i, i) is not a pair."""
        wanted = [(int(i), int(j)) for i, j in pairs]
        if self._larger is None and not self._known and self._batches(wanted) == [wanted]:
            return self._compute(wanted)  # without a copy: a clip's flow labels are hundreds of megabytes
        fields = self._fields(wanted)
        return np.stack(fields) if fields else np.zeros((0, *self.size, 2), np.float32)

    def _fields(self, wanted: list[Pair]) -> list[Float32[np.ndarray, "H W 2"]]:
        missing = [pair for pair in dict.fromkeys(wanted) if pair not in self._known]
        if self._larger is not None:
            there = [(i, j) for i, j in missing if j in self._larger._direct[i]]
            self._known.update(zip(there, (reduced_field(one, self.size) for one in self._larger._fields(there))))
            missing = [pair for pair in missing if pair not in self._known]
        for some in self._batches(missing):
            self._compute(some)
        return [self._known[pair] for pair in wanted]

    def _compute(self, pairs: list[Pair]) -> Float32[np.ndarray, "N H W 2"]:
        start: tuple[Start, ...] = (self._initial_flow,) if self._takes_start else ()
        made = self.flow(self.rgb, np.array(pairs, np.int64), *start)
        self._known.update(zip(pairs, made.flow))
        if made.uncertainty is not None:
            self._uncertainty.update(zip(pairs, made.uncertainty))
        return made.flow

    def _batches(self, missing: list[Pair]) -> list[list[Pair]]:
        """Orders pairs by frame gap if the flow of far pairs is initialized from near ones; otherwise returns one batch."""
        if not self._takes_start:
            return [missing] if missing else []
        return [list(same_gap) for _, same_gap in groupby(sorted(missing, key=_gap), key=_gap)]

    def _initial_flow(self, first: int, last: int) -> Float32[np.ndarray, "H W 2"] | None:
        """Chains the flow of the frames between. Small steps cannot jump to the next tile of a repeated texture, as
        long-range flow can."""
        if not 2 <= abs(last - first) <= MAX_CHAINED_GAP:
            return None
        v, u = (axis.astype(np.float32) for axis in np.ogrid[: self.size[0], : self.size[1]])
        total, *others = self._fields(self._steps_between(first, last))
        for step in others:
            total = total + read(step, u + total[..., 0], v + total[..., 1])
        return total

    def _chain(self, first: int, last: int) -> list[Pair]:
        """Returns the pairs whose flows are chained to give the flow from `first` to `last`."""
        if not self._takes_start or last in self._direct[first]:
            return [(first, last)]
        return self._steps_between(first, last)

    def _steps_between(self, first: int, last: int) -> list[Pair]:
        """The fewest direct pairs that lead from one frame to another, but not in one step."""
        sign = 1 if last > first else -1
        chains: dict[int, list[Pair]] = {first: []}
        for here in range(first, last, sign):
            ahead = range(here + sign, last + sign, sign)
            for there in sorted(self._direct[here].intersection(ahead)):
                shorter = there not in chains or len(chains[here]) + 1 < len(chains[there])
                if shorter and (here, there) != (first, last):
                    chains[there] = [*chains[here], (here, there)]
        return chains[last]

    def at_most(self, long_side: int) -> "PairFlows":
        """The clip with a long side of at most `long_side`. Its `compare` does not affect this instance."""
        scale = min(1.0, long_side / max(self.size))
        small = (round(self.size[0] * scale), round(self.size[1] * scale))
        if small not in self._smaller:
            resized = (cv2.resize(frame, small[::-1], interpolation=cv2.INTER_AREA) for frame in self.rgb)
            self._smaller[small] = PairFlows(
                self.rgb if scale == 1 else np.stack(list(resized)), self.flow, larger=self
            )
        return self._smaller[small]

    def at_points(
        self, pairs: Int64[np.ndarray, "E 2"], points: Float[Tensor, "N 2"]
    ) -> tuple[Float[Tensor, "E N 2"], Float[Tensor, "E N"], Float[Tensor, "E N"]]:
        """Returns the flow at these (u, v), its confidence in 0..1, and the forward-backward error in pixels.

        Confidence is exp(-(e / (0.5 + 0.02 |F|))²), and 0 where the target lies within a pixel of the border.
        """
        if not len(pairs):
            none = points.new_zeros(0, len(points))
            return none[..., None].expand(0, len(points), 2), none, none
        here = points.float().cpu().numpy()
        chains = [tuple(self._chain(int(i), int(j))) for i, j in pairs]
        steps = [step for chain in chains for step in chain]
        self._fields([*steps, *((j, i) for i, j in steps)])  # computes all missing pairs at once
        reached: dict[tuple[Pair, ...], ChainEnd] = {(): (here, np.zeros_like(here))}
        found = zip(*(self._chain_end(chain, reached) for chain in chains))
        ends, missed = (torch.from_numpy(np.stack(of_all)).to(points) for of_all in found)
        flow = ends - points
        error = length(missed)
        confidence = torch.exp(-((error / (0.5 + 0.02 * length(flow))) ** 2))
        height, width = self.size
        u, v = ends.unbind(-1)
        inside = (u > 1) & (u < width - 1) & (v > 1) & (v < height - 1)
        return flow, confidence * inside, error

    def _chain_end(self, chain: tuple[Pair, ...], known: dict[tuple[Pair, ...], ChainEnd]) -> ChainEnd:
        """The end of a chain and its forward-backward error. Chains with a common prefix share the work through `known`."""
        if chain not in known:
            uv, missed = self._chain_end(chain[:-1], known)
            i, j = chain[-1]
            end = self._moved(uv, (i, j))
            known[chain] = end, missed + self._moved(end, (j, i)) - uv
        return known[chain]

    def _moved(self, uv: Float32[np.ndarray, "N 2"], pair: Pair) -> Float32[np.ndarray, "N 2"]:
        """Where these pixel coordinates of a pair's first frame are in its second."""
        return uv + read(self._fields([pair])[0], *(uv - 0.5).T[:, None])[0]


def _gap(pair: Pair) -> int:
    return abs(pair[1] - pair[0])
