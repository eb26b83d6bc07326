"""Masks of the objects at points or in boxes, by Segment Anything 2.1."""

import functools
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

import numpy as np
from jaxtyping import Float32, UInt8

from annotate.networks.cache import Arrays, cached
from annotate.networks.sharing import shareable
from annotate.networks.weights import Network, get
from shared.errors import InputError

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
"""Frames are resized to a square of this side. The smaller one takes an eighth of the time and gives masks as good: the network's
windows fill it exactly, while those of 512 px need padding."""
AT_ONCE = 64
"""Prompts in one call of the network."""
REMEMBERED_ON_CPU = 32
"""The number of recent frames whose embeddings are kept, at 3 MB each: two stages ask about the same frames of a clip."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Masks:
    """One for each box. Three for each point: a part, a larger part, the whole object."""

    logits: Float32[np.ndarray, "N M h w"]
    """Above 0 inside, at the network's own size."""
    quality: Float32[np.ndarray, "N M"]
    """The IoU that the network expects."""


Ask = Callable[[Float32[np.ndarray, "N C"]], Masks]
"""The masks of one frame for points (C = 2) or boxes (C = 4), given as shares of its width and height."""
Segment = Callable[[UInt8[np.ndarray, "H W 3"]], Ask]
"""Encodes a frame once, when it is first asked about."""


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


@shareable
def load(variant: Variant, device: str) -> Segment:
    """SAM 2.1. Raises InputError if its weights cannot be had."""
    import torch

    from annotate.networks.cpu import int8

    try:
        path = get(weights_of(variant))
    except InputError as error:
        raise InputError(f"{error}; motion.objects=none does without it") from None
    with torch.device("meta"):  # random weights would take longer than the real ones
        net = _build(variant, SIZE_ON_CPU_PX if device == "cpu" else SIZE_PX)
    net.load_checkpoint(path)
    if device == "cpu":
        net.tune_for_cpu()
    return Segmenter(f"SAM 2.1 {variant} {net.size_px} {int8.precision_on(device)}", net, device)


def _build(variant: Variant, size_px: int) -> "Sam2":
    from annotate.networks.sam2 import Sam2

    return Sam2(variant, size_px)


class Segmenter:
    """`Segment` by a loaded network. `name` identifies its weights and size."""

    def __init__(self, name: str, net: "Sam2", device: str) -> None:
        self._name, self._net, self._device = name, net.to(device).eval(), device
        self._embed_once = functools.lru_cache(REMEMBERED_ON_CPU if device == "cpu" else 0)(self._embed)

    def _embed(self, pixels: bytes, shape: tuple[int, ...]) -> Arrays:
        import torch

        rgb = np.frombuffer(pixels, np.uint8).reshape(shape)
        image = torch.tensor(rgb, device=self._device).permute(2, 0, 1)[None].float() / 255
        return cached(self._name, [rgb], lambda: [level.cpu().numpy() for level in self._net.embed(image)])

    def __call__(self, rgb: UInt8[np.ndarray, "H W 3"]) -> Ask:
        import torch

        @functools.cache
        def embedded() -> list[torch.Tensor]:
            return [torch.from_numpy(level) for level in self._embed_once(rgb.tobytes(), rgb.shape)]

        @torch.inference_mode()
        def predict(prompts: Float32[np.ndarray, "N C"]) -> list[np.ndarray]:
            levels = [level.to(self._device) for level in embedded()]
            found = [self._net(levels, part) for part in torch.tensor(prompts, device=self._device).split(AT_ONCE)]
            return [torch.cat(parts).float().cpu().numpy() for parts in zip(*found)]

        def ask(prompts: Float32[np.ndarray, "N C"]) -> Masks:
            logits, quality = cached(self._name, [rgb, prompts], lambda: predict(prompts))
            return Masks(logits=logits, quality=quality)

        return ask
