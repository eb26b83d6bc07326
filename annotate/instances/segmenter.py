"""Masks of the objects at points or in boxes, by Segment Anything 2.1."""

import functools
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

import numpy as np
from jaxtyping import Float32, UInt8

from ...shared.errors import InputError
from ..networks.batches import in_batches
from ..networks.cache import cached
from ..networks.sharing import shareable
from ..networks.weights import Network, get

if TYPE_CHECKING:  # torch loads with the first clip, not with the recipe
    import torch

    from ..networks.sam2 import Sam2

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
PROMPTS_AT_ONCE = 64
CACHED_FRAMES, CACHED_FRAMES_ON_CPU = 128, 32
"""The number of recent frames whose embeddings stay on the device, at up to 16 MiB each, or 3 on a CPU. A frame is asked about
several times, by two stages, and a shared network serves several clips in turn."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Masks:
    """SAM's answer: one mask for each box, or three for each point (a part, a larger part, the whole object)."""

    logits: Float32[np.ndarray, "N M h w"]
    """Mask logits at the network's own size; positive inside the mask."""
    quality: Float32[np.ndarray, "N M"]
    """The predicted IoU of each mask."""


Ask = Callable[[Float32[np.ndarray, "N C"]], Masks]
"""The masks of one frame for points (C = 2) or boxes (C = 4), given as shares of its width and height."""
Segment = Callable[[UInt8[np.ndarray, "H W 3"]], Ask]
"""Gives the `Ask` function of a frame. The frame is encoded once, at the first prompt."""


def weights_of(variant: Variant) -> Network:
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

    from ..networks.cpu import int8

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
    from ..networks.sam2 import Sam2

    return Sam2(variant, size_px)


class Segmenter:
    """`Segment` by a loaded network. `name` identifies its weights and size."""

    def __init__(self, name: str, net: "Sam2", device: str) -> None:
        import torch

        self._name = name
        self._net = net.to(device).eval()
        self._device = device
        self._embed_once = functools.lru_cache(CACHED_FRAMES_ON_CPU if device == "cpu" else CACHED_FRAMES)(self._embed)
        is_half = device != "cpu" and torch.cuda.is_bf16_supported(including_emulation=False)  # as its authors run it
        self._precision = functools.partial(torch.autocast, device, torch.bfloat16, enabled=is_half)

    def _embed(self, pixels: bytes, shape: tuple[int, ...]) -> "list[torch.Tensor]":
        import torch

        rgb = np.frombuffer(pixels, np.uint8).reshape(shape)
        image = torch.tensor(rgb, device=self._device).permute(2, 0, 1)[None].float() / 255
        if self._device != "cpu":
            return self._net.embed(image)
        levels = cached(self._name, [rgb], lambda: [level.numpy() for level in self._net.embed(image)])
        return [torch.from_numpy(level) for level in levels]

    def __call__(self, rgb: UInt8[np.ndarray, "H W 3"]) -> Ask:
        import torch

        # a CPU keeps all embeddings of the clip; on a GPU, those of all workers' clips would fill the memory
        embedded = functools.lru_cache(int(self._device == "cpu"))(lambda: self._embed_once(rgb.tobytes(), rgb.shape))

        def run(prompts: Float32[np.ndarray, "N C"]) -> list[np.ndarray]:
            try:
                with torch.inference_mode(), self._precision():
                    found = self._net(embedded(), torch.tensor(prompts, device=self._device))
            except torch.OutOfMemoryError:
                self._embed_once.cache_clear()
                raise
            return [one.float().cpu().numpy() for one in found]

        def predict(prompts: Float32[np.ndarray, "N C"]) -> list[np.ndarray]:
            found = in_batches(lambda some: run(prompts[some]), len(prompts), PROMPTS_AT_ONCE)
            return [np.concatenate(parts) for parts in zip(*found)] if len(found) > 1 else found[0]

        def ask(prompts: Float32[np.ndarray, "N C"]) -> Masks:
            logits, quality = cached(self._name, [rgb, prompts], lambda: predict(prompts))
            return Masks(logits=logits, quality=quality)

        return ask
