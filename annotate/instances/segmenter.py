"""Segments the objects at point or box prompts with Segment Anything 2.1."""

import functools
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

import numpy as np
from jaxtyping import Float32, UInt8

from ...shared.errors import InputError
from ..networks.batches import in_batches
from ..networks.cache import cached
from ..networks.cpu.idle_cores import map_frames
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
"""Frames are resized to a square of this side.

The smaller one takes an eighth of the time and gives masks as good: the network's windows fill it exactly, while those
of 512 px need padding.
"""
PROMPTS_AT_ONCE = 64
PROMPTS_PER_CALL = 128
"""The most prompts that several frames share one call for. On a GPU, the masks of as many points take 100 MB."""
FRAMES_AT_ONCE = 4
"""The batch size of SAM's encoder and of the detector on a GPU. A CPU takes one frame, which fits its cache."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Masks:
    """SAM's output: one mask for each box prompt, or three for each point (a part, a larger part, the whole object)."""

    logits: Float32[np.ndarray, "N M h w"]
    """Mask logits at the network's own size; positive inside the mask."""
    quality: Float32[np.ndarray, "N M"]
    """The predicted IoU of each mask."""


Frames = UInt8[np.ndarray, "K H W 3"]
Prompts = Float32[np.ndarray, "N C"]
"""Points (C = 2) or boxes (C = 4), as shares of a frame's width and height."""
PredictMasks = Callable[[Mapping[int, Prompts]], dict[int, Masks]]
"""Gives the masks for the prompts in some frames. The keys are the indices of those frames."""
Segment = Callable[[Frames], PredictMasks]
"""Gives the `PredictMasks` function of some frames of one clip.

That function holds their embeddings, and encodes no frame twice.
"""


def published_weights(variant: Variant) -> Network:
    """Describes the published SAM 2.1 checkpoint of one model size, so that it can be downloaded and loaded."""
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
    """Loads SAM 2.1 on a device, with a smaller input on a CPU. Raises InputError if its weights are unavailable."""
    from ..networks.cpu import int8
    from ..networks.loading import load_tuned

    try:
        path = get(published_weights(variant))
    except InputError as error:
        raise InputError(f"{error}. To run without SAM, set motion.objects=none.") from None

    net = load_tuned(lambda: _build(variant, SIZE_ON_CPU_PX if device == "cpu" else SIZE_PX), path, device)
    return Segmenter(f"SAM 2.1 {variant} {net.size_px} {int8.precision_on(device)}", net, device)


def _build(variant: Variant, size_px: int) -> "Sam2":
    from ..networks.sam2 import Sam2

    return Sam2(variant, size_px)


def predict_in_few_calls(predict_masks: PredictMasks, prompts: Mapping[int, Prompts]) -> Iterator[Masks | None]:
    """Yields the masks of each frame in turn, or None for a frame without prompts.

    Consecutive frames share a call, because each call to the network process may wait behind those of other clips.
    """
    calls: list[dict[int, Prompts]] = [{}]
    for k, frame_prompts in prompts.items():
        if sum(map(len, calls[-1].values())) + len(frame_prompts) > PROMPTS_PER_CALL:
            calls.append({})
        calls[-1][k] = frame_prompts

    for call in calls:
        asked = {k: frame_prompts for k, frame_prompts in call.items() if len(frame_prompts)}
        masks = predict_masks(asked) if asked else {}
        yield from (masks.pop(k, None) for k in call)


class CachingSegmenter:
    """Caches SAM's image embeddings of the latest frames, because two labeling stages prompt the same frames."""

    def __init__(self, segment: Segment) -> None:
        self._segment = segment
        self._last: tuple[Frames, PredictMasks] | None = None

    def __call__(self, rgb: Frames) -> PredictMasks:
        if self._last is None or not np.array_equal(self._last[0], rgb):
            self._last = rgb, self._segment(rgb)
        return self._last[1]


class Segmenter:
    """Runs SAM 2.1. Called with frames, it returns a function that segments prompts in any of them.

    `name` identifies the weights and the input size. Embeddings take up to 16 MiB a frame. They are kept in CPU
    memory, so that the clips of workers that share the network do not fill the GPU.
    """

    def __init__(self, name: str, net: "Sam2", device: str) -> None:
        """Moves SAM to its device, and chooses the batch size and the precision: bfloat16 if the GPU supports it."""
        import torch

        self._name = name
        self._net = net.to(device).eval()
        self._device = device
        self._frames_at_once = 1 if device == "cpu" else FRAMES_AT_ONCE
        is_half = device != "cpu" and torch.cuda.is_bf16_supported(including_emulation=False)  # as its authors run it
        self._precision = functools.partial(torch.autocast, device, torch.bfloat16, enabled=is_half)

    def __call__(self, rgb: Frames) -> PredictMasks:
        """Returns a function that predicts SAM's masks for point or box prompts in some frames of `rgb`.

        Frames are encoded in batches when they are first needed, and their embeddings are reused. Each frame's prompts
        are decoded on their own, so its masks do not depend on the other frames of a call.
        """
        import torch

        batch_size = self._frames_at_once

        @functools.cache
        def embed_batch(number: int) -> "list[list[torch.Tensor]]":
            frames = rgb[number * batch_size : (number + 1) * batch_size]
            parts = in_batches(lambda batch: self._embed(frames[batch]), len(frames), batch_size)
            return [list(levels) for part in parts for levels in zip(*part)]

        def predict(k: int, prompts: Prompts) -> list[np.ndarray]:
            with torch.inference_mode(), self._precision():
                levels = [level[None].to(self._device) for level in embed_batch(k // batch_size)[k % batch_size]]
                outputs = in_batches(lambda batch: self._decode(levels, prompts[batch]), len(prompts), PROMPTS_AT_ONCE)
            return [np.concatenate(parts) for parts in zip(*outputs)]

        def predict_cached(k: int, prompts: Prompts) -> Masks:
            logits, quality = cached(self._name, [rgb[k], prompts], lambda: predict(k, prompts))
            return Masks(logits=logits, quality=quality)

        def predict_masks(prompts: Mapping[int, Prompts]) -> dict[int, Masks]:
            masks = map_frames(lambda k: predict_cached(k, prompts[k]), list(prompts), on_cpu=self._device == "cpu")
            return dict(zip(prompts, masks))

        return predict_masks

    def _embed(self, rgb: Frames) -> "list[torch.Tensor]":
        """Runs SAM's image encoder on frames, and returns the levels of the feature pyramid in CPU memory."""
        import torch

        images = torch.tensor(rgb, device=self._device).permute(0, 3, 1, 2).float() / 255
        if self._device != "cpu":
            return [level.cpu() for level in self._net.embed(images)]
        levels = cached(self._name, list(rgb), lambda: [level.numpy() for level in self._net.embed(images)])
        return [torch.from_numpy(level) for level in levels]

    def _decode(self, levels: "list[torch.Tensor]", prompts: Prompts) -> list[np.ndarray]:
        import torch

        outputs = self._net(levels, torch.tensor(prompts, device=self._device))
        return [output.float().cpu().numpy() for output in outputs]
