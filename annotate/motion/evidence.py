"""How likely each node of a clip moves: what the network says of its frame, and of the same point in the frames beside."""

from collections.abc import Callable

import numpy as np
import torch
from jaxtyping import Float32, UInt8

from annotate.depth import between
from annotate.flow.pairs import read
from annotate.motion.cues import Cues
from annotate.networks.movers import Movers
from shared.clip import Cameras, Flow

NODES = 120 * 160
"""Of a frame, at most: things are then about as large as those that the network learned from."""
SURE = 6.0
"""Log odds: the most that one frame may say."""
MEMORY = 0.6
"""What a frame counts in the next one, where flow can be believed."""

Odds = Float32[np.ndarray, "T h w"]
"""Logarithm of the odds that a node moves."""
Weigh = Callable[[UInt8[np.ndarray, "T H W 3"], Cameras, Flow], Odds]
"""On the grid of the flow."""


def grid(height: int, width: int) -> tuple[int, int]:
    """Rows and columns of nodes for pictures of this size."""
    scale = min(1.0, (NODES / (height * width)) ** 0.5)
    return round(scale * height), round(scale * width)


def load(device: str) -> Weigh:
    """With the weights that ship."""
    net = Movers().load_checkpoint().to(device)

    @torch.inference_mode()
    def weigh(rgb: UInt8[np.ndarray, "T H W 3"], cameras: Cameras, flow: Flow) -> Odds:
        cues = Cues(rgb, cameras, flow)
        odds = torch.cat([net(torch.from_numpy(cues.of(t))[None].to(device)) for t in range(len(rgb))])
        return steadied(odds.clamp(-SURE, SURE).cpu().numpy(), flow)

    return weigh


def steadied(odds: Odds, flow: Flow) -> Odds:
    """The mean along the flow, in which frames count the less the farther they are."""
    v, u = np.mgrid[: odds.shape[1], : odds.shape[2]].astype(np.float32)
    own = np.stack((odds, np.ones_like(odds)), -1)
    total = own.copy()
    for step, ways in ((1, (flow.backward, flow.forward)), (-1, (flow.forward, flow.backward))):
        brought = np.zeros_like(own[0])
        for t in range(len(odds))[::step][1:]:
            places, trust = between.followed((u, v), *(way[min(t, t - step)] for way in ways))
            brought = MEMORY * trust[..., None] * read(brought + own[t - step], *places)
            total[t] += brought
    return total[..., 0] / total[..., 1]
