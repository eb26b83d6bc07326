"""The options of the paper's three stages of training. Their losses are in `train.stages`."""

from typing import Annotated, ClassVar, Literal

from pydantic import Field

from ..loss import Weight
from .experimental_stages import Autoencoder, Rendering, SelfSupervised
from .losses import Decoding, Regularizing
from .model import Share
from .stage_needs import DecoderOnly, StageOptions


class Denoising(StageOptions):
    """The base class of the stages that train the transformer with the diffusion loss."""

    caption_dropout: Share = 0.1
    """The fraction of samples that are trained without their caption."""
    image_dropout: Share = 0.05
    """The fraction of samples that are trained without their first frame."""
    least_time: Share = 0.0
    """The lowest diffusion timestep that is used for training, from 0 (no noise) to 1 (pure noise). Set it to 1 for a
    model that generates in a single step."""
    foreground: Weight = 0.0
    """The extra weight of moving objects in the diffusion loss of the geometry latent, where everything else has the
    weight 1. The paper uses 0."""

    needs_prompts: ClassVar[bool] = True

    @property
    def denoising(self) -> "Denoising":
        return self

    @property
    def parts_beside_latents(self) -> frozenset[str]:
        return super().parts_beside_latents | ({"motion.dynamic"} if self.foreground else frozenset())


class Generator(Denoising):
    """Trains the video transformer to denoise the RGB latent and the geometry latent (equation 1 of the paper)."""

    kind: Literal["generator"] = "generator"

    @property
    def networks(self) -> frozenset[str]:
        return frozenset({"dit"})


class Decoder(DecoderOnly):
    """Trains the decoder to predict depth, points, cameras, masks and scene flow from noise-free latents (equation 2
    of the paper)."""

    kind: Literal["decoder"] = "decoder"
    decoding: Decoding = Decoding()
    trains: Literal["all", "motion_branch", "motion_blend"] = "all"
    """Which part of the decoder is trained. `motion_branch` trains only its optional small network for motion, which
    is several times as fast as `all`. `motion_blend` trains only the layer that mixes that network's output with the
    main output."""

    @property
    def trains_branch_alone(self) -> bool:
        return self.trains != "all"


class Joint(Denoising):
    """Trains the transformer and the decoder end to end, with the diffusion loss, the decoder's losses and the
    regularizers (equation 4 of the paper)."""

    kind: Literal["joint"] = "joint"
    decoding: Decoding = Decoding()
    regularizing: Regularizing = Regularizing()
    dpt_weight: Weight = 0.1
    """The weight of the decoder's losses, relative to the diffusion loss (the paper's λ_dpt)."""
    reg_weight: Weight = 0.5
    """The weight of the regularizers, which keep depth and motion consistent, relative to the diffusion loss (the
    paper's λ_reg)."""
    weigh_by_signal: bool = True
    """Down-weight the decoder's losses and the regularizers at noisy timesteps, by multiplying them with alpha_bar.
    At high noise, the predicted latent is too blurred to have a meaningful geometry."""
    freeze_backbone: bool = False
    """Freeze the decoder except for its heads, as one arm of the paper's ablation does. Gradients still reach the
    transformer."""

    @property
    def networks(self) -> frozenset[str]:
        return frozenset({"dit", "dpt"})

    @property
    def supervises_decoder(self) -> bool:
        return self.dpt_weight > 0


Stage = Annotated[Autoencoder | Generator | Decoder | Joint | SelfSupervised | Rendering, Field(discriminator="kind")]
"""Any training stage; a recipe chooses one by its `kind`."""
