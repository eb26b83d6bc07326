"""The options of the stages that the paper does not have. Their losses are in `train.experiments`."""

from typing import ClassVar, Literal

from ..loss import Weight
from .losses import SelfSupervision
from .model import Share
from .stage_needs import LABELS, DecoderOnly, StageOptions


class Autoencoder(StageOptions):
    """Trains a small model's own VAE to reconstruct RGB videos and geometry videos, which show depth and optical
    flow."""

    kind: Literal["autoencoder"] = "autoencoder"
    geometry_share: Share = 0.35
    """The fraction of the samples in which the VAE reconstructs depth and optical flow. In the others, it
    reconstructs RGB frames."""

    reads_cached_latents: ClassVar[bool] = False

    @property
    def networks(self) -> frozenset[str]:
        return frozenset({"vae"})


class SelfSupervised(DecoderOnly):
    """The decoder learns from video alone: from optical flow and a motion mask, without other labels."""

    kind: Literal["self_supervised"] = "self_supervised"
    supervision: SelfSupervision = SelfSupervision()

    @property
    def decoder_input(self) -> tuple[str, ...]:
        return ("flow",)


class Rendering(StageOptions):
    """Trains the renderer, an optional network that turns generated latents into the final frames. The paper has no
    such stage."""

    kind: Literal["renderer"] = "renderer"
    track_weight: Weight = 0.04
    """The weight of the renderer's loss on point tracks, which is measured in pixels, relative to its loss on
    colors."""
    mask_weight: Weight = 2.0
    """The weight of the renderer's loss on the mask of moving objects, relative to its loss on colors."""
    latent_weight: Weight = 0.0
    """The weight of the mean squared error of the generated latents. With 0, the transformer is frozen in this stage;
    with a larger value, it is fine-tuned too."""

    needs_prompts: ClassVar[bool] = True
    reads_cached_latents: ClassVar[bool] = False
    own_losses: ClassVar[dict[str, tuple[str, ...]]] = {"depth": ("depth",), "mask": ("dynamic",)}

    @property
    def networks(self) -> frozenset[str]:
        return frozenset({"renderer", "dit"} if self.latent_weight > 0 else {"renderer"})

    @property
    def parts(self) -> frozenset[str]:
        return LABELS | {"key_flow", "motion.instances"}
