"""Caches the optical flow between any two frames of a clip, because several stages need the same pairs."""

import copy
import math
from collections.abc import Callable, Iterable
from functools import cached_property, partial
from typing import NamedTuple

import cv2
import numpy as np
import torch
from jaxtyping import Float, Float32, Int64
from torch import Tensor

from ...shared import camera
from ...shared.clip import KEY_STRIDE, Flow
from ...shared.geometry import filters
from ...shared.geometry.flow import Field, read
from ...shared.geometry.round_trip import RoundTrip
from ..annotator import FlowModel, PairFlow
from . import photometric
from .dis import Dis, DisFlow
from .frames import ClipFrames
from .photometric import Map
from .refine import refine_adjacent, refine_chained
from .retrying import RetryingFlow

Pair = tuple[int, int]
"""The indices of the first and the second frame."""
MAX_UNCERTAINTY = 4.0
"""The uncertainty from which a flow vector counts as missing. Datasets mark their missing flow in this way."""


class _TrackedPoints(NamedTuple):
    """The positions of points after following the optical flow through several frames, with their reliability."""

    uv: Float32[np.ndarray, "N 2"]
    back: Float32[np.ndarray, "N 2"]
    """The sum of the backward flow at the end of each step."""
    trust: Float32[np.ndarray, " N"]
    """The photometric confidence of the worst step, from 0 to 1."""
    uncertainty: Float32[np.ndarray, " N"]


class Matches(NamedTuple):
    """The flow F of N points, from the first to the second frame of each of E pairs."""

    flow: Float[Tensor, "E N 2"]
    confidence: Float[Tensor, "E N"]
    """The photometric agreement times exp(-(e / (0.5 + 0.02 |F|))²), and 0 within a pixel of the border.

    The model's uncertainty only rules out missing flow, because its scale differs between models.
    """
    cycle_px: Float[Tensor, "E N"]
    """The forward-backward error e."""
    uncertainty: Float[Tensor, "E N"]
    """The model's uncertainty in the worst step, or 0 if it gives none."""


class PairFlows:
    """Computes and caches the optical flow between any two frames of one clip, at one size.

    The wrapped model runs only on adjacent frames. Flow between distant frames is composed of shorter steps and then
    refined, because a long step could match the wrong tile of a repeated texture.
    """

    def __init__(
        self, frames: ClipFrames, size: tuple[int, int], model: FlowModel, larger: "PairFlows | None" = None
    ) -> None:
        """`larger` is the cache of the same clip at full resolution, whose flow is downsampled where possible."""
        self._frames = frames
        self.size = size
        self.rgb = rgb = frames.at(size)
        self.model = model
        self.source = model.source
        self._larger = larger
        self.keyframes: list[int] = []
        self.keyframe_edges = np.zeros((0, 2), np.int64)
        """The pairs of keyframes that are compared, as indices into `keyframes`.

        `keyframes.with_keyframes` chooses both.
        """
        self._direct = {t: {t - 1, t + 1} for t in range(len(rgb))}
        """For each frame, the frames that a chain of flow fields may reach from it in one step."""
        self.add_direct_pairs(
            (t, t + step) for t in range(0, len(rgb), KEY_STRIDE) for step in (-KEY_STRIDE, KEY_STRIDE)
        )

        loaded = model.model if isinstance(model, RetryingFlow) else model
        self._search = loaded if isinstance(loaded, DisFlow) else DisFlow(Dis())
        self._fields: dict[Pair, Field] = {}
        self._uncertainty: dict[Pair, Map] = {}
        self._agreement: dict[Pair, Map] = {}

    def remember(self, *labels: Flow | None) -> None:
        """Adds the flow of these labels to the cache."""
        for flow in filter(None, labels):
            pairs = [(t, t + flow.stride) for t in range(0, len(flow.forward) * flow.stride, flow.stride)]
            self._fields.update([*zip(pairs, flow.forward), *zip(((j, i) for i, j in pairs), flow.backward)])
            self._uncertainty.update(zip(pairs, () if flow.uncertainty is None else flow.uncertainty))

    def add_direct_pairs(self, pairs: Iterable[Pair]) -> None:
        """Lets points be tracked between these frames in one step, by refined flow that is computed on demand."""
        for first, last in pairs:
            self._direct[first].add(last)

    def with_direct_match(self, first: int, last: int) -> "PairFlows":
        """Returns a copy of the cache in which two distant frames are matched without the frames between them."""
        both_ways = (first, last), (last, first)
        matched = copy.copy(self)
        matched._direct = copy.deepcopy(self._direct)
        matched.add_direct_pairs(both_ways)
        matched._fields = self._fields | dict(zip(both_ways, self._search(self.rgb, np.array(both_ways)).flow))
        matched._uncertainty = {pair: value for pair, value in self._uncertainty.items() if pair not in both_ways}
        matched._agreement = {pair: value for pair, value in self._agreement.items() if pair not in both_ways}
        return matched

    def with_uncertainty(self, pairs: Int64[np.ndarray, "N 2"]) -> PairFlow:
        """Returns the flow of these pairs as a flow model does."""
        requested_pairs = [(int(i), int(j)) for i, j in pairs]
        if self._is_for_model_alone(requested_pairs):
            return self._ask_model(requested_pairs)
        flow = self.get(pairs)
        if not self._has_uncertainty(requested_pairs):
            return PairFlow(flow=flow)
        return PairFlow(flow=flow, uncertainty=np.stack([self._uncertainty[pair] for pair in requested_pairs]))

    def get(self, pairs: Int64[np.ndarray, "N 2"]) -> Float32[np.ndarray, "N H W 2"]:
        """Returns the flow field of each pair of two different frames, in pixels of `rgb`."""
        if not len(pairs):
            return np.zeros((0, *self.size, 2), np.float32)
        requested_pairs = [(int(i), int(j)) for i, j in pairs]
        self._compute(requested_pairs)
        return np.stack([self._fields[pair] for pair in requested_pairs])

    def with_stride(self, stride: int) -> Flow:
        """Returns the forward and backward optical flow between the frames 0, `stride`, 2 * `stride`, and so on."""
        pairs = [(t, t + stride) for t in range(0, len(self.rgb) - stride, stride)]
        both_ways = _both_ways(pairs)
        if self._is_for_model_alone(both_ways):
            prediction = self._ask_model(both_ways)
            forward, backward = np.split(prediction.flow, 2)
            uncertainty = None if prediction.uncertainty is None else prediction.uncertainty[: len(pairs)]
        else:
            forward, backward = self._compute_into_stacks(pairs)
            has_uncertainty = self._has_uncertainty(both_ways)
            uncertainty = np.stack([self._uncertainty[pair] for pair in pairs]) if has_uncertainty else None
        return Flow(forward=forward, backward=backward, stride=stride, uncertainty=uncertainty, source=self.source)

    @cached_property
    def adjacent(self) -> Flow:
        """The forward and backward optical flow between all adjacent frames of the clip.

        All callers get the same object, so that they also share its cached downsampled versions.
        """
        return self.with_stride(1)

    def _is_for_model_alone(self, pairs: list[Pair]) -> bool:
        """Returns whether the model's answer can be passed on as it is. A copy would take hundreds of megabytes."""
        return self._larger is None and not self._fields and {abs(j - i) for i, j in pairs} == {1}

    def _has_uncertainty(self, pairs: list[Pair]) -> bool:
        return bool(pairs) and all(pair in self._uncertainty for pair in pairs)

    def _compute_into_stacks(self, pairs: list[Pair]) -> Float32[np.ndarray, "2 N H W 2"]:
        """Returns the pairs' forward and backward flow. The cache keeps views of it, so no field is held twice."""
        stacks = np.empty((2, len(pairs), *self.size, 2), np.float32)
        self._compute(_both_ways(pairs))
        for k, (first, last) in enumerate(pairs):
            for pair, field in zip(((first, last), (last, first)), stacks[:, k]):
                field[...] = self._fields[pair]
                self._fields[pair] = field
        return stacks

    def _compute(self, pairs: Iterable[Pair]) -> None:
        """Computes and caches the forward and backward flow of those pairs that are missing.

        Flow is downsampled from the full-resolution clip where possible. Otherwise, adjacent frames get it from the
        flow model, and distant frames by composing the flow of the frames in between.
        """
        missing = sorted({(min(pair), max(pair)) for pair in pairs if pair not in self._fields})
        if not missing:
            return

        if (larger := self._larger) is not None:
            direct = [(first, last) for first, last in missing if last in larger._direct[first]]
            larger._compute(_both_ways(direct))
            # The same search would find nothing new in its own flow, nor in chained flow, which is refined already.
            adjacent = [(first, last) for first, last in direct if last - first == 1 and self.source != DisFlow.source]
            self._fill(adjacent, partial(self._downsample, larger), refine_adjacent)
            self._fill(direct, partial(self._downsample, larger))
        elif any(last - first == 1 for first, last in missing):
            adjacent = (pair for t in range(len(self.rgb) - 1) for pair in ((t, t + 1), (t + 1, t)))
            self._ask_model([pair for pair in adjacent if pair not in self._fields])

        distant = [pair for pair in missing if pair not in self._fields]
        self._compute(step for pair in _both_ways(distant) for step in self._steps_between(*pair))
        self._fill(distant, self._chain_fields, refine_chained)

    def _fill(
        self,
        pairs: list[Pair],
        make: Callable[[Pair], tuple[Tensor, Tensor | None]],
        refine: Callable[[ClipFrames, np.ndarray, Tensor, DisFlow], Tensor] | None = None,
    ) -> None:
        """Caches the flow and the uncertainty that `make` gives for both directions of the pairs that are missing."""
        pairs = [pair for pair in pairs if pair not in self._fields]
        for batch in filters.batches(len(pairs), 2 * math.prod(self.size), self._frames.device):
            made = {pair: make(pair) for pair in _both_ways(pairs[batch])}
            fields = torch.cat([field for field, _ in made.values()])
            if refine is not None:
                fields = refine(self._frames, np.array(list(made)), fields, self._search)
            self._fields.update(zip(made, filters.download(fields)))

            if uncertainties := {pair: values for pair, (_, values) in made.items() if values is not None}:
                self._uncertainty.update(zip(uncertainties, filters.download(torch.cat([*uncertainties.values()]))))

    def _upload(self, image: np.ndarray) -> Tensor:
        return filters.as_batch(image, self._frames.device)

    def _downsample(self, larger: "PairFlows", pair: Pair) -> tuple[Tensor, Tensor | None]:
        """Returns a pair's flow from `larger` at this size, with the uncertainty of a forward pair."""
        field = filters.resize_flow(self._upload(larger._fields[pair]), self.size)
        if pair[0] > pair[1] or pair not in larger._uncertainty:
            return field, None
        return field, filters.resize(self._upload(larger._uncertainty[pair]), self.size, cv2.INTER_LINEAR)

    def _ask_model(self, pairs: list[Pair]) -> PairFlow:
        prediction = self.model(self.rgb, np.array(pairs, np.int64))
        self._fields.update(zip(pairs, prediction.flow))
        if prediction.uncertainty is not None:
            self._uncertainty.update(zip(pairs, prediction.uncertainty))
        return prediction

    def _chain_fields(self, pair: Pair) -> tuple[Tensor, Tensor | None]:
        """Composes the cached flow fields of the steps between two distant frames.

        Also returns the uncertainty, which for each pixel is that of the most uncertain step.
        """
        first_step, *steps = self._steps_between(*pair)
        has_uncertainty = first_step in self._uncertainty and any(step in self._uncertainty for step in steps)
        uncertainty = self._upload(self._uncertainty[first_step]) if has_uncertainty else None
        total = self._upload(self._fields[first_step])
        for step in steps:
            field = self._upload(self._fields[step])
            if uncertainty is not None and step in self._uncertainty:
                of_step = self._upload(self._uncertainty[step][..., None])
                field, of_step = filters.sample_along(total, [0], field, of_step)
                uncertainty = uncertainty.maximum(of_step[..., 0])
            else:
                (field,) = filters.sample_along(total, [0], field)
            total = field.add_(total)
        return total, uncertainty

    def _chain(self, first: int, last: int) -> list[Pair]:
        """Returns the pairs whose flows are chained to give the flow from `first` to `last`."""
        return [(first, last)] if last in self._direct[first] else self._steps_between(first, last)

    def _steps_between(self, first: int, last: int) -> list[Pair]:
        """Splits the span between two distant frames into the fewest shorter steps whose optical flow can be composed.

        For example, 0 to 9 becomes [(0, 4), (4, 8), (8, 9)]. A step connects adjacent frames, consecutive multiples of
        four, or a pair that was registered with `add_direct_pairs`.
        """
        sign = 1 if last > first else -1
        chains: dict[int, list[Pair]] = {first: []}
        for source in range(first, last, sign):
            ahead = range(source + sign, last + sign, sign)
            for target in sorted(self._direct[source].intersection(ahead)):
                is_shorter = target not in chains or len(chains[source]) + 1 < len(chains[target])
                if is_shorter and (source, target) != (first, last):
                    chains[target] = [*chains[source], (source, target)]
        return chains[last]

    def at_points(self, pairs: Int64[np.ndarray, "E 2"], points: Float[Tensor, "N 2"]) -> Matches:
        """Tracks the pixel coordinates `points` from the first to the second frame of each pair."""
        if not len(pairs):
            empty = points.new_zeros(0, len(points))
            return Matches(empty[..., None].expand(0, len(points), 2), empty, empty, empty)

        start_uv = points.float().cpu().numpy()
        chains = [tuple(self._chain(int(i), int(j))) for i, j in pairs]
        self._compute(_both_ways([step for steps in chains for step in steps]))
        zeros = np.zeros_like(start_uv)
        cache: dict[tuple[Pair, ...], _TrackedPoints] = {
            (): _TrackedPoints(start_uv, zeros, zeros[:, 0] + 1, zeros[:, 0])
        }
        tracked = zip(*(self._track_points(steps, cache) for steps in chains))
        ends, back, trust, uncertainty = (torch.from_numpy(np.stack(values)).to(points) for values in tracked)

        flow = ends - points
        error = RoundTrip(flow, back).error_px
        confidence = trust * torch.exp(-((error / (0.5 + 0.02 * camera.length(flow))) ** 2))
        inside = camera.margin(ends[..., 0], ends[..., 1], self.size) > 1
        return Matches(flow, confidence * inside, error, uncertainty)

    def _track_points(self, steps: tuple[Pair, ...], cache: dict[tuple[Pair, ...], _TrackedPoints]) -> _TrackedPoints:
        """Tracks points by optical flow through `steps`, a chain of frame pairs, such as ((0, 4), (4, 5)).

        The caller puts the start points in `cache[()]`. Intermediate results are cached there too, so that chains which
        begin alike share work.
        """
        if steps not in cache:
            uv, back, trust, uncertainty = self._track_points(steps[:-1], cache)
            i, j = steps[-1]
            end = uv + _sample(self._fields[i, j], uv)
            back = back + _sample(self._fields[j, i], end)
            # Clips store only the forward uncertainty, so a backward step is judged from its end.
            forward_pair, start = ((i, j), uv) if i < j else ((j, i), end)
            trust = np.minimum(trust, _sample(self._trust(*forward_pair), start))
            if forward_pair in self._uncertainty:
                uncertainty = np.maximum(uncertainty, _sample(self._uncertainty[forward_pair], start))
            cache[steps] = _TrackedPoints(end, back, trust, uncertainty)
        return cache[steps]

    def _trust(self, first: int, last: int) -> Map:
        """Returns the photometric confidence of each flow vector of a forward pair, from 0 to 1."""
        pair = first, last
        if pair not in self._agreement:
            errors = photometric.error(self._gray[first], self._gray[last], self._fields[pair])
            agreement = photometric.agreement(errors, photometric.contrast_of(self._gray[first]))
            self._agreement[pair] = agreement * (self._uncertainty.get(pair, np.float32(0)) < MAX_UNCERTAINTY)
        return self._agreement[pair]

    @cached_property
    def _gray(self) -> list[np.ndarray]:
        return [cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY) for frame in self.rgb]


def _both_ways(pairs: list[Pair]) -> list[Pair]:
    return [*pairs, *((last, first) for first, last in pairs)]


def certainty(uncertainty: Float[Tensor, "E N"]) -> Float[Tensor, "E N"] | None:
    """Converts flow uncertainty to solver weights: 1 up to the median uncertainty, and less above it.

    Returns None if the model gave no uncertainty.
    """
    measured = uncertainty[uncertainty < MAX_UNCERTAINTY]
    if not measured.any():
        return None
    return torch.exp(measured.median() - uncertainty).clamp(max=1)


def _sample(image: np.ndarray, uv: Float32[np.ndarray, "N 2"]) -> np.ndarray:
    return read(image, *uv.T[:, None])[0]
