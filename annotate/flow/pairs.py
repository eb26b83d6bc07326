"""Flow between any two frames of a clip, computed once: cameras, depth, motion and the flow slots ask for overlapping pairs."""

from collections.abc import Iterable
from itertools import groupby

import cv2
import numpy as np
import torch
from jaxtyping import Float, Float32, Int64, UInt8
from torch import Tensor

from annotate.annotator import FlowModel, PairFlow, Start
from annotate.flow import lucas_kanade
from shared.clip import KEY_STRIDE

MOST_BETWEEN = 16
"""Frames farther apart move slowly, or see nothing of each other: a search that starts from what lies between would miss that."""

LOOKED_FOR = 40
"""Places along the long side that are looked for in the last frame."""
MANY = 2000
"""Points: so many stand each for itself, as those of depth do; fewer for a camera, in which the noise of each averages out."""

LONGEST = 30_000
"""Row of places that OpenCV reads at once; it takes less than 32,767."""


def read(
    image: Float32[np.ndarray, "H W *C"], u: Float32[np.ndarray, "n m"], v: Float32[np.ndarray, "n m"]
) -> Float32[np.ndarray, "..."]:
    """Bilinear, at any number of places, which are counted from pixel centers; beyond the border its last pixel."""
    if u.shape[1] <= LONGEST:
        return cv2.remap(image, u, v, cv2.INTER_LINEAR, borderMode=cv2.BORDER_REPLICATE)
    starts = range(0, u.shape[1], LONGEST)
    return np.concatenate([read(image, u[:, s : s + LONGEST], v[:, s : s + LONGEST]) for s in starts], axis=1)


def length(vectors: Float[Tensor, "*any 2"]) -> Float[Tensor, "*any"]:
    """A norm over a dimension of two takes four times as long."""
    u, v = vectors.unbind(-1)
    return torch.addcmul(u * u, v, v).sqrt()


Pair = tuple[int, int]
"""Numbers of the first and the second frame."""

Reached = tuple[Float32[np.ndarray, "N 2"], Float32[np.ndarray, "N 2"]]
"""Where places are seen at the end of a way, and by how much the way back misses them."""


class PairFlows:
    """A `FlowModel` for one clip that remembers its answers, and gives them at a smaller working size too.

    A model that searches from a start, as DIS does, is asked for few pairs only: neighbors, neighboring key frames of the video
    encoder, and those that `compare` names. Flow between other frames is read step by step on the way between them. Where every
    hundredth of a pixel counts, a grid of places is then looked for in the last frame.
    """

    def __init__(self, rgb: UInt8[np.ndarray, "T H W 3"], flow: FlowModel, larger: "PairFlows | None" = None) -> None:
        """`larger`: the same clip at a larger size, whose own pairs need no second search here."""
        self.rgb, self.flow, self.source, self._larger = rgb, flow, flow.source, larger
        self.keyframes: list[int] = []
        """Of the cameras, once they are chosen."""
        self.keyframe_edges: Int64[np.ndarray, "E 2"] | None = None
        self._direct = {t: {t - 1, t + 1} for t in range(len(rgb))}
        """The frames that each is compared with directly."""
        self.compare((t, t + way) for t in range(0, len(rgb), KEY_STRIDE) for way in (-KEY_STRIDE, KEY_STRIDE))
        self._takes_start = getattr(flow, "takes_start", False)
        self._known: dict[Pair, Float32[np.ndarray, "H W 2"]] = {}
        self._uncertainty: dict[Pair, Float32[np.ndarray, "H W"]] = {}
        self._misses: dict[tuple[Pair, ...], Float32[np.ndarray, "h w 2"]] = {}
        self._gray: dict[int, UInt8[np.ndarray, "H W"]] = {}
        self._smaller: dict[tuple[int, int], PairFlows] = {}

    @classmethod
    def of(cls, rgb: UInt8[np.ndarray, "T H W 3"], flow: FlowModel) -> "PairFlows":
        """`flow` itself if it already remembers this clip."""
        return flow if isinstance(flow, PairFlows) and flow.rgb is rgb else cls(rgb, flow)

    def compare(self, pairs: Iterable[Pair]) -> None:
        """From now on these pairs have flow of their own, which is searched when it is first asked for."""
        for first, last in pairs:
            self._direct[first].add(last)

    @property
    def size(self) -> tuple[int, int]:
        """Height and width."""
        return self.rgb.shape[1], self.rgb.shape[2]

    def __call__(self, rgb: UInt8[np.ndarray, "T H W 3"], pairs: Int64[np.ndarray, "N 2"]) -> PairFlow:
        """Raises ValueError for frames of another clip."""
        if rgb is not self.rgb:
            raise ValueError("flow was asked for frames of another clip than the one it remembers")
        flow = self.get(pairs)
        known = [self._uncertainty.get((int(i), int(j))) for i, j in pairs]
        uncertainty = [u for u in known if u is not None]
        return PairFlow(flow=flow, uncertainty=np.stack(uncertainty) if len(uncertainty) == len(pairs) > 0 else None)

    def get(self, pairs: Int64[np.ndarray, "N 2"]) -> Float32[np.ndarray, "N H W 2"]:
        """Flow of each pair, in pixels of `rgb`; (i, i) is not a pair."""
        fields = self._fields([(int(i), int(j)) for i, j in pairs])
        return np.stack(fields) if fields else np.zeros((0, *self.size, 2), np.float32)

    def _fields(self, wanted: list[Pair]) -> list[Float32[np.ndarray, "H W 2"]]:
        missing = [pair for pair in dict.fromkeys(wanted) if pair not in self._known]
        if self._larger is not None:
            there = [(i, j) for i, j in missing if j in self._larger._direct[i]]
            self._known.update(zip(there, map(self._reduced, self._larger._fields(there))))
            missing = [pair for pair in missing if pair not in self._known]
        start: tuple[Start, ...] = (self._through_frames_between,) if self._takes_start else ()
        for some in self._in_turns(missing):
            made = self.flow(self.rgb, np.array(some, np.int64), *start)
            self._known.update(zip(some, made.flow))
            if made.uncertainty is not None:
                self._uncertainty.update(zip(some, made.uncertainty))
        return [self._known[pair] for pair in wanted]

    def _in_turns(self, missing: list[Pair]) -> list[list[Pair]]:
        """Near frames first, if the flow of far ones starts from theirs; else all at once."""
        if not self._takes_start:
            return [missing] if missing else []
        return [list(alike) for _, alike in groupby(sorted(missing, key=_gap), key=_gap)]

    def _reduced(self, flow: Float32[np.ndarray, "H2 W2 2"]) -> Float32[np.ndarray, "H W 2"]:
        height, width = self.size
        scale = np.array([width / flow.shape[1], height / flow.shape[0]], np.float32)
        return cv2.resize(flow, (width, height), interpolation=cv2.INTER_AREA) * scale

    def _through_frames_between(self, first: int, last: int) -> Float32[np.ndarray, "H W 2"] | None:
        """What the flows on the way add up to: small steps cannot jump from one brick to the next, as far flow does."""
        if not 2 <= abs(last - first) <= MOST_BETWEEN:
            return None
        v, u = np.mgrid[: self.size[0], : self.size[1]].astype(np.float32)
        total, *others = self._fields(self._steps_between(first, last))
        for step in others:
            total = total + read(step, u + total[..., 0], v + total[..., 1])
        return total

    def _way(self, first: int, last: int) -> list[Pair]:
        """The pairs whose flow is read, one after the other, for that from the first to the last."""
        if not self._takes_start or last in self._direct[first]:
            return [(first, last)]
        return self._steps_between(first, last)

    def _steps_between(self, first: int, last: int) -> list[Pair]:
        """The fewest direct pairs that lead from one frame to another, but not in one step."""
        sign = 1 if last > first else -1
        ways: dict[int, list[Pair]] = {first: []}
        for here in range(first, last, sign):
            on_the_way = range(here + sign, last + sign, sign)
            for there in sorted(self._direct[here].intersection(on_the_way)):
                shorter = there not in ways or len(ways[here]) + 1 < len(ways[there])
                if shorter and (here, there) != (first, last):
                    ways[there] = [*ways[here], (here, there)]
        return ways[last]

    def at_most(self, long_side: int) -> "PairFlows":
        """The same clip with its long side reduced to `long_side`; itself if it is no longer."""
        height, width = self.size
        if max(height, width) <= long_side:
            return self
        scale = long_side / max(height, width)
        small = (round(height * scale), round(width * scale))
        if small not in self._smaller:
            resized = [cv2.resize(frame, small[::-1], interpolation=cv2.INTER_AREA) for frame in self.rgb]
            self._smaller[small] = PairFlows(np.stack(resized), self.flow, larger=self)
        return self._smaller[small]

    def at_points(
        self, pairs: Int64[np.ndarray, "E 2"], points: Float[Tensor, "N 2"], *, exact: bool = False
    ) -> tuple[Float[Tensor, "E N 2"], Float[Tensor, "E N"], Float[Tensor, "E N"]]:
        """Flow at these (u, v), the confidence 0..1 it deserves, and the forward-backward error in pixels.

        Confidence is exp(-(e / (0.5 + 0.02 |F|))²), and 0 where the target lies within a pixel of the border. `exact`: corrected by
        what is found in the frames.
        """
        if not len(pairs):
            none = points.new_zeros(0, len(points))
            return none[..., None].expand(0, len(points), 2), none, none
        here = points.float().cpu().numpy()
        ways = [tuple(self._way(int(i), int(j))) for i, j in pairs]
        steps = [step for way in ways for step in way]
        self._fields([*steps, *((j, i) for i, j in steps)])  # all that are missing at once
        reached: dict[tuple[Pair, ...], Reached] = {(): (here, np.zeros_like(here))}
        found = zip(*(self._reached(way, reached) for way in ways))
        ends, missed = (torch.from_numpy(np.stack(of_all)).to(points) for of_all in found)
        if exact and self._takes_start:
            ends = ends + torch.from_numpy(np.stack([self._missed(way, here) for way in ways])).to(ends)
        flow, error = ends - points, length(missed)
        confidence = torch.exp(-((error / (0.5 + 0.02 * length(flow))) ** 2))
        height, width = self.size
        u, v = ends.unbind(-1)
        inside = (u > 1) & (u < width - 1) & (v > 1) & (v < height - 1)
        return flow, confidence * inside, error

    def _reached(self, way: tuple[Pair, ...], known: dict[tuple[Pair, ...], Reached]) -> Reached:
        """The end of a way, and by how much the steps back miss their starts. Ways that begin alike are gone together."""
        if way not in known:
            (uv, missed), (i, j) = self._reached(way[:-1], known), way[-1]
            end = self.followed(uv, [(i, j)])
            known[way] = end, missed + self.followed(end, [(j, i)]) - uv
        return known[way]

    def _missed(self, way: tuple[Pair, ...], here: Float32[np.ndarray, "N 2"]) -> Float32[np.ndarray, "N 2"]:
        """By how much a way leads past where these places are seen at its end."""
        many = len(here) > MANY
        if many and len(way) == 1:  # a search errs little in what places have in common
            return np.zeros_like(here)
        missed = self._looked_for(way)
        if many:
            missed = np.stack(
                [cv2.medianBlur(part, 5) for part in np.ascontiguousarray(np.moveaxis(missed, -1, 0))], -1
            )
        scale = np.array(missed.shape[1::-1], np.float32) / np.array(self.size[::-1], np.float32)
        return read(missed, *(here * scale - 0.5).T[:, None])[0]

    def _looked_for(self, way: tuple[Pair, ...]) -> Float32[np.ndarray, "h w 2"]:
        """The same of a grid of places, each as it is found."""
        if way not in self._misses:
            (first, _), (_, last) = way[0], way[-1]
            block = max(self.size) / LOOKED_FOR
            rows, columns = (round(side / block) for side in self.size)
            v, u = np.mgrid[:rows, :columns].astype(np.float32) + 0.5
            here = np.stack((u * self.size[1] / columns, v * self.size[0] / rows), -1).reshape(-1, 2)
            there = self.followed(here, list(way))
            frame = self._picture(first)
            other = lucas_kanade.equally_exposed(frame, self._picture(last), here, there)
            found = lucas_kanade.found_again(frame, other, here, there, abs(last - first))
            self._misses[way] = (found - there).reshape(rows, columns, 2)
        return self._misses[way]

    def _picture(self, t: int) -> UInt8[np.ndarray, "H W"]:
        if t not in self._gray:
            self._gray[t] = cv2.cvtColor(self.rgb[t], cv2.COLOR_RGB2GRAY)
        return self._gray[t]

    def followed(self, uv: Float32[np.ndarray, "N 2"], way: list[Pair]) -> Float32[np.ndarray, "N 2"]:
        """Where these places are at the end of a way."""
        for field in self._fields(way):
            uv = uv + read(field, *(uv - 0.5).T[:, None])[0]
        return uv


def _gap(pair: Pair) -> int:
    return abs(pair[1] - pair[0])
