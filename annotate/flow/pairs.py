"""Caches the flow between any two frames of a clip: cameras, depth, motion and the flow labels need overlapping pairs."""

from collections.abc import Iterable
from functools import cached_property
from typing import NamedTuple

import cv2
import numpy as np
import torch
from jaxtyping import Float, Float32, Int64, UInt8
from torch import Tensor

from ...shared.clip import KEY_STRIDE, Flow
from ..annotator import FlowModel, PairFlow
from . import photometric
from .dis import Dis, DisFlow
from .fields import Field, length, read, read_along, resized_field
from .photometric import Map
from .refine import refine_adjacent, refine_chained
from .retrying import RetryingFlow

Pair = tuple[int, int]
"""The indices of the first and the second frame."""
MAX_UNCERTAINTY = 4.0
"""From this uncertainty on, a vector is no measurement. Datasets mark their missing flow so."""


class _ChainEnd(NamedTuple):
    """Some points after a chain of pairs."""

    uv: Float32[np.ndarray, "N 2"]
    cycle: Float32[np.ndarray, "N 2"]
    """The sum of the forward-backward error vectors."""
    trust: Float32[np.ndarray, " N"]
    """The trust in the worst step."""


class PairFlows:
    """A caching `FlowModel` for one clip, which can also give flow at a smaller working size.

    The model is asked only for adjacent frames. Flow between other frames is chained and then refined, because small steps
    cannot jump to the next tile of a repeated texture. Only the direct pairs get a whole field unasked: adjacent frames,
    adjacent latent frames, and the pairs given to `compare`.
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
        model = flow.model if isinstance(flow, RetryingFlow) else flow
        self._search = model if isinstance(model, DisFlow) else DisFlow(Dis())
        self._known: dict[Pair, Field] = {}
        self._uncertainty: dict[Pair, Map] = {}
        self._agreement: dict[Pair, Map] = {}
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
        if wanted and self._larger is None and not self._known and all(map(_is_adjacent, wanted)):
            return self._ask_model(wanted)  # without a copy: a clip's flow labels are hundreds of megabytes
        return np.stack([self._field(pair) for pair in wanted]) if wanted else np.zeros((0, *self.size, 2), np.float32)

    def with_stride(self, stride: int) -> Flow:
        """The forward and backward flow between every `stride`-th frame and the next such frame."""
        starts = np.arange(0, max(len(self.rgb) - stride, 0), stride, dtype=np.int64)
        ahead = np.stack((starts, starts + stride), axis=1)
        both = self(self.rgb, np.concatenate((ahead, ahead[:, ::-1])))
        return Flow(
            forward=both.flow[: len(ahead)],
            backward=both.flow[len(ahead) :],
            stride=stride,
            uncertainty=None if both.uncertainty is None else both.uncertainty[: len(ahead)],
            source=self.source,
        )

    @cached_property
    def adjacent(self) -> Flow:
        """The flow between adjacent frames. All stages get the same object, so `warping.reduced` reduces it only once."""
        flow = self.with_stride(1)
        self.remember(flow)  # the cache then holds views of it instead of a second copy
        return flow

    def _field(self, pair: Pair) -> Field:
        if pair not in self._known:
            self._compute(min(pair), max(pair))
        return self._known[pair]

    def _compute(self, first: int, last: int) -> None:
        """Adds the flow between two frames to the cache, in both directions."""
        both = (first, last), (last, first)
        if self._larger is not None and last in self._larger._direct[first]:
            self._known.update((pair, self._reduce(self._larger, pair)) for pair in both)
            # The same search would find nothing new in its own flow, nor in chained flow, which is refined already.
            if last - first == 1 and self.source != DisFlow.source:
                self._refine(first, last)
        elif last - first > 1:
            self._known.update({pair: self._chain_fields(pair) for pair in both})
            self._refine(first, last)
        else:
            adjacent = (pair for t in range(len(self.rgb) - 1) for pair in ((t, t + 1), (t + 1, t)))
            self._ask_model([pair for pair in adjacent if pair not in self._known])

    def _reduce(self, larger: "PairFlows", pair: Pair) -> Field:
        """The flow of `larger` at this size. A forward pair gets its uncertainty too."""
        field = resized_field(larger._field(pair), self.size)
        if pair[0] < pair[1] and pair in larger._uncertainty:
            self._uncertainty[pair] = np.asarray(cv2.resize(larger._uncertainty[pair], self.size[::-1]), np.float32)
        return field

    def _refine(self, first: int, last: int) -> None:
        refine = refine_adjacent if last - first == 1 else refine_chained
        refined = refine(self.rgb[[first, last]], [self._known[first, last], self._known[last, first]], self._search)
        self._known[first, last], self._known[last, first] = refined

    def _ask_model(self, pairs: list[Pair]) -> Float32[np.ndarray, "N H W 2"]:
        made = self.flow(self.rgb, np.array(pairs, np.int64))
        self._known.update(zip(pairs, made.flow))
        if made.uncertainty is not None:
            self._uncertainty.update(zip(pairs, made.uncertainty))
        return made.flow

    def _chain_fields(self, pair: Pair) -> Field:
        """Sums the flow along the frames between. The pair gets the uncertainty of its most uncertain step."""
        first_step, *steps = self._steps_between(*pair)
        total = self._field(first_step)
        uncertainty = self._uncertainty.get(first_step)
        for step in steps:
            field = self._field(step)
            if uncertainty is not None and step in self._uncertainty:
                uncertainty = np.maximum(uncertainty, read_along(self._uncertainty[step], total))
                self._uncertainty[pair] = uncertainty
            total = total + read_along(field, total)
        return total

    def _chain(self, first: int, last: int) -> list[Pair]:
        """Returns the pairs whose flows are chained to give the flow from `first` to `last`."""
        return [(first, last)] if last in self._direct[first] else self._steps_between(first, last)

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
        """The flow that geometry reads, with a long side of at most `long_side`. Its `compare` does not affect this instance.

        It is refined between adjacent frames too, whereas the stored flow of those stays the model's own.
        """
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

        Confidence is exp(-(e / (0.5 + 0.02 |F|))²) times the trust that the frames have in the flow. It is 0 where the
        target lies within a pixel of the border. The model's uncertainty is no part of it, because its scale is the model's own.
        """
        if not len(pairs):
            none = points.new_zeros(0, len(points))
            return none[..., None].expand(0, len(points), 2), none, none
        here = points.float().cpu().numpy()
        chains = [tuple(self._chain(int(i), int(j))) for i, j in pairs]
        reached: dict[tuple[Pair, ...], _ChainEnd] = {
            (): _ChainEnd(here, np.zeros_like(here), np.ones_like(here[:, 0]))
        }
        found = zip(*(self._chain_end(chain, reached) for chain in chains))
        ends, cycle, trust = (torch.from_numpy(np.stack(of_all)).to(points) for of_all in found)
        flow = ends - points
        error = length(cycle)
        confidence = trust * torch.exp(-((error / (0.5 + 0.02 * length(flow))) ** 2))
        height, width = self.size
        u, v = ends.unbind(-1)
        inside = (u > 1) & (u < width - 1) & (v > 1) & (v < height - 1)
        return flow, confidence * inside, error

    def uncertainty_at(self, pairs: Int64[np.ndarray, "E 2"], points: Float[Tensor, "N 2"]) -> Float[Tensor, "E N"]:
        """The model's uncertainty of what `at_points` has returned: that of the worst step, or 0 if the model gives none."""
        worst = np.zeros((len(pairs), len(points)), np.float32)
        if not self._uncertainty:
            return torch.from_numpy(worst).to(points)
        for of_pair, (first, last) in zip(worst, pairs.tolist()):
            uv = points.float().cpu().numpy()
            for i, j in self._chain(first, last):
                end = uv + _sample(self._field((i, j)), uv)
                if (uncertainty := self._uncertainty.get((min(i, j), max(i, j)))) is not None:
                    np.maximum(of_pair, _sample(uncertainty, uv if i < j else end), out=of_pair)
                uv = end
        return torch.from_numpy(worst).to(points)

    def _chain_end(self, chain: tuple[Pair, ...], known: dict[tuple[Pair, ...], _ChainEnd]) -> _ChainEnd:
        """Follows points along a chain. Chains with a common prefix share the work through `known`."""
        if chain not in known:
            uv, cycle, trust = self._chain_end(chain[:-1], known)
            i, j = chain[-1]
            end = uv + _sample(self._field((i, j)), uv)
            back = end + _sample(self._field((j, i)), end)
            # Clips store only the forward uncertainty, so a backward step is judged from its end.
            of_step = _sample(self._trust(i, j), uv) if i < j else _sample(self._trust(j, i), end)
            known[chain] = _ChainEnd(end, cycle + back - uv, np.minimum(trust, of_step))
        return known[chain]

    def _trust(self, first: int, last: int) -> Map:
        """How far the frames confirm each vector of a forward pair; from 0 to 1."""
        pair = first, last
        if pair not in self._agreement:
            agreement = photometric.agreement(self._gray[first], self._gray[last], self._field(pair))
            self._agreement[pair] = agreement * (self._uncertainty.get(pair, np.float32(0)) < MAX_UNCERTAINTY)
        return self._agreement[pair]

    @cached_property
    def _gray(self) -> list[np.ndarray]:
        return [cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY) for frame in self.rgb]


def certainty(uncertainty: Float[Tensor, "E N"]) -> Float[Tensor, "E N"] | None:
    """The factor of each vector's weight in a solver: 1 up to the median uncertainty, and less above it. None if all are 1."""
    measured = uncertainty[uncertainty < MAX_UNCERTAINTY]
    if not measured.any():
        return None
    return torch.exp(measured.median() - uncertainty).clamp(max=1)


def _sample(image: np.ndarray, uv: Float32[np.ndarray, "N 2"]) -> np.ndarray:
    return read(image, *(uv - 0.5).T[:, None])[0]


def _is_adjacent(pair: Pair) -> bool:
    return abs(pair[1] - pair[0]) == 1
