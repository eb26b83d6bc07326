"""MoGe-2 on a clip: metric depth of each frame on its own, with one focal length for the clip. It needs no parallax.

The scale of the frames agrees only as well as the network does; `annotate.depth.stage` makes one world of them.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal

import numpy as np
from jaxtyping import Bool, Float32, UInt8
from pydantic import Field

from annotate.annotator import Annotate, Annotator, FlowModel
from annotate.labels import Labels
from annotate.networks.cpu.idle_cores import map_frames
from annotate.networks.sharing import shareable
from annotate.networks.weights import Network, device_of, get
from shared.clip import AnnotatedClip, RawDepth
from shared.process.clock import in_network

if TYPE_CHECKING:
    from annotate.networks import moge, moge2

PUBLISHED = {
    "S": ("Ruicheng/moge-2-vits-normal", "26b477f41595707c5db6770294c0d1721e8ed4ed", 140_550_416),
    "B": ("Ruicheng/moge-2-vitb-normal", "ca5f0e07ff01d3e5a364c1d954ed12ee1814b368", 419_110_160),
    "L": ("Ruicheng/moge-2-vitl-normal", "cb0e8bbd6b1e243589717c78e750b1ba4c093acf", 1_323_815_904),
}
"""Hub id, revision and bytes of `model.pt`."""


class MoGe2(Annotator):
    """Metric depth from single frames (arXiv 2507.02546): S for a CPU, L for a GPU. Code and weights MIT."""

    licence: ClassVar[str] = "MIT"
    accept_licence: ClassVar[bool] = True
    provides: ClassVar = ("raw_depth",)
    uses: ClassVar = ("flow",)
    scores: ClassVar = ()
    version: ClassVar[int] = 2

    kind: Literal["moge2"] = "moge2"
    variant: Literal["S", "B", "L"] = "S"
    """Size of the network: small, base, large."""
    weights: str | None = None
    """A hub id or a file of your own; None: the published weights."""
    weights_licence: str = "unknown"
    """The licence of your own weights, by which `curate` decides."""
    num_tokens: Annotated[int, Field(ge=400, le=3600)] = 1200
    """Patches of 14 x 14 pixels that a frame is resized to: more is finer and slower. Trained for 1200 to 3600."""
    every: Annotated[int, Field(ge=1)] | None = None
    """The network sees every n-th frame, and flow carries depth to those between. None: all on a GPU, every sixteenth on a CPU."""
    frames_at_once: Annotated[int, Field(ge=1)] = 1
    """Frames in one call of the network: more use a large GPU better."""
    precision: Literal["float32", "bfloat16", "float16"] = "float32"
    """Precision of all but the last layers, which stay float32: a rounded log z turns surfaces into stairs."""

    def terms(self) -> str:
        return self.weights_licence if self.weights else self.licence

    def networks(self) -> tuple[Network, ...]:
        """The one file it needs."""
        source, revision, num_bytes = PUBLISHED[self.variant]
        return (
            Network(
                name=f"MoGe-2 {self.variant}",
                source=self.weights or source,
                file="model.pt",
                revision=None if self.weights else revision,
                num_bytes=num_bytes,
                licence=self.terms(),
                build=self._build,
            ),
        )

    def _build(self) -> "moge2.MoGe2":
        from annotate.networks import moge2

        return moge2.MoGe2(self.variant)

    @shareable
    def load(self) -> Annotate:
        """Raises InputError if the weights cannot be had or are not of this variant."""
        net = self._build().load_checkpoint(get(self.networks()[0]))
        if not self.gpus:
            net.tune_for_cpu(is_float32=self.precision == "float32")
        return Loaded(self, net)


class Loaded:
    """Fills depth."""

    def __init__(self, config: MoGe2, net: "moge2.MoGe2") -> None:
        import torch

        self._config, self._device = config, device_of(config.gpus)
        self._net: Any = net.to(self._device)
        if config.gpus:
            self._net.to(memory_format=torch.channels_last)

    def __call__(self, clip: AnnotatedClip, flow: FlowModel) -> Labels:
        """Frames without a valid pixel have no depth."""
        from annotate.depth.between import seen_frames
        from annotate.networks.moge import focal_px

        config, num_frames = self._config, len(clip.rgb)
        frames, size = seen_frames(clip, config.every, config.gpus), config.frames_at_once
        parts = [frames[start : start + size] for start in range(0, len(frames), size)]
        found = map_frames(lambda part: self._run(clip.rgb[part]), parts, on_cpu=self._device == "cpu")
        z, focal = _depth_with_one_focal([maps for part in found for maps in part])
        focal = focal_px(focal, *clip.shape[1:]) if focal else None
        source = f"moge2-{config.variant}"
        return Labels(
            raw_depth=RawDepth.of_frames(
                z, frames, num_frames, metric=True, marks_sky=True, source=source, focal_px=focal
            )
        )

    def _run(self, rgb: UInt8[np.ndarray, "B H W 3"]) -> "list[FrameMaps]":
        """The maps of these frames. If the device runs out of memory, half as many frames go at once: the numbers stay the same."""
        import torch

        try:
            return self._run_at_once(rgb)
        except torch.OutOfMemoryError:
            if len(rgb) == 1:
                raise
        torch.cuda.empty_cache()  # outside the handler, whose traceback holds the tensors that did not fit
        half = len(rgb) // 2
        return self._run(rgb[:half]) + self._run(rgb[half:])

    @in_network()
    def _run_at_once(self, rgb: UInt8[np.ndarray, "B H W 3"]) -> "list[FrameMaps]":
        import torch

        from annotate.networks import moge, moge2

        image = torch.tensor(rgb, device=self._device).permute(0, 3, 1, 2).float() / 255
        dtype = getattr(torch, self._config.precision)
        with torch.inference_mode(), torch.autocast(self._device, dtype=dtype, enabled=dtype != torch.float32):
            points, _, mask, scale = self._net(image, self._config.num_tokens, normals=False)
        points, valid, scale = points.float().cpu(), (mask > moge2.VALID).cpu(), scale.float().cpu()
        return [
            FrameMaps(
                samples=moge.samples(points[k : k + 1], valid[k : k + 1]),
                z=points[k, ..., 2].clone().numpy(),  # a view would keep all three coordinates in memory
                valid=valid[k].numpy(),
                scale=float(scale[k]),
            )
            for k in range(len(rgb))
        ]


@dataclass(frozen=True, kw_only=True, eq=False)
class FrameMaps:
    """What is kept of a frame until the clip's focal length is known: z has yet to be shifted, then scaled."""

    samples: "moge.Samples"
    z: Float32[np.ndarray, "H W"]
    valid: Bool[np.ndarray, "H W"]
    scale: float
    """Meters a unit."""


def _depth_with_one_focal(frames: list[FrameMaps]) -> tuple[Float32[np.ndarray, "K H W"], float | None]:
    """z in meters, 0 where not valid, and the focal length: the median of those that fit each frame on its own."""
    from annotate.networks.moge import solve_samples

    focals = np.array([float(solve_samples(frame.samples)[0]) for frame in frames])
    z = np.zeros((len(frames), *frames[0].z.shape), np.float32)
    if not (focals > 0).any():
        return z, None
    focal = float(np.median(focals[focals > 0]))
    for k in np.flatnonzero(np.isfinite(focals)):
        frame, (_, shift) = frames[k], solve_samples(frames[k].samples, focal)
        z[k] = np.where(frame.valid, (frame.z + float(shift)) * frame.scale, 0).clip(min=0)
    return z, focal
