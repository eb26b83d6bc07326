"""Outlines of whatever lies under a point, as Segment Anything draws them."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

import numpy as np
from jaxtyping import Float32, UInt8

from annotate.weights import Network, get

if TYPE_CHECKING:  # torch loads with the first clip, not with the recipe
    from annotate.networks.sam2 import Sam2

Variant = Literal["tiny", "small", "base-plus", "large"]
PUBLISHED = {
    "tiny": ("de431c4043854a71d8101e17995dfe596bf101a5", 155_908_064),
    "small": ("ee5bba1d82bb8749febdf90f45e84b687142ba03", 184_305_280),
    "base-plus": ("b7320756a13354e7530a63935656d35b2f91a290", 323_476_296),
    "large": ("665f8e2ad61cf5f53d65644ff27c8ee525124610", 897_897_416),
}
"""Revision and bytes of `facebook/sam2.1-hiera-VARIANT`."""
SIZE_PX, SIZE_ON_CPU_PX = 1024, 448
"""Pictures are resized to a square of this side. The smaller one takes an eighth of the time, and finds outlines as well: the
network's windows fill it, while those of 512 px reach far beyond its rim."""
AT_ONCE = 64
"""Points in one call of the network."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Outlines:
    """Three for each point: a part, a larger part, the whole thing."""

    logits: Float32[np.ndarray, "N 3 h w"]
    """Above 0 inside, at the network's own size."""
    quality: Float32[np.ndarray, "N 3"]
    """The IoU that the network expects."""


Ask = Callable[[Float32[np.ndarray, "N 2"]], Outlines]
"""Of one picture, for points given as shares of its width and height."""
Draw = Callable[[UInt8[np.ndarray, "H W 3"]], Ask]
"""Looks at a picture once; then it can be asked again and again."""


def weights_of(variant: Variant) -> Network:
    """The published weights of SAM 2.1."""
    revision, num_bytes = PUBLISHED[variant]
    return Network(
        name=f"SAM 2.1 {variant}",
        source=f"facebook/sam2.1-hiera-{variant}",
        revision=revision,
        num_bytes=num_bytes,
        licence="Apache-2.0",
        build=lambda: _build(variant, SIZE_PX),
    )


def load(variant: Variant, device: str) -> Draw:
    """SAM 2.1. Raises ValueError if its weights cannot be had."""
    import torch

    try:
        path = get(weights_of(variant))
    except ValueError as error:
        raise ValueError(f"{error}; motion.objects=none does without it") from None
    with torch.device("meta"):  # random weights would take longer than the real ones
        net = _build(variant, SIZE_ON_CPU_PX if device == "cpu" else SIZE_PX)
    return Drawer(net.load_checkpoint(path), device)


def _build(variant: Variant, size_px: int) -> "Sam2":
    from annotate.networks.sam2 import Sam2

    return Sam2(variant, size_px)


class Drawer:
    """`Draw` by a loaded network."""

    def __init__(self, net: "Sam2", device: str) -> None:
        self._net, self._device = net.to(device).eval(), device

    def __call__(self, rgb: UInt8[np.ndarray, "H W 3"]) -> Ask:
        import torch

        with torch.inference_mode():
            image = torch.tensor(rgb, device=self._device).permute(2, 0, 1)[None].float() / 255
            embedded = self._net.embed(image)

        def ask(points: Float32[np.ndarray, "N 2"]) -> Outlines:
            places = torch.tensor(points, device=self._device)[:, None]
            with torch.inference_mode():
                found = [self._net(embedded, part) for part in places.split(AT_ONCE)]
            return Outlines(
                logits=torch.cat([part.logits for part in found]).float().cpu().numpy(),
                quality=torch.cat([part.iou for part in found]).float().cpu().numpy(),
            )

        return ask
