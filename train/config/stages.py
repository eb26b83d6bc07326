"""The options of each stage of training, and what it needs. `train.stages` has the losses.

A stage declares which networks it trains and which inputs it reads, so that other code need not ask for its type.
"""

from typing import Annotated, ClassVar, Literal, Self

from pydantic import Field

from ...shared.config import Config
from ..loss import GEOMETRY, LATENT, MOTION, Term, Weight
from .losses import Decoding, Regularizing, SelfSupervision
from .model import ModelConfig, Share

LABELS = LATENT | MOTION
"""The names of a clip's stored arrays that are encoded into latents, or serve as labels of the decoder."""


class _Stage(Config):
    """The base class of training stages. It derives from a stage's losses which labels the data loader must read."""

    needs_prompts: ClassVar[bool] = False
    """Whether the stage runs the transformer, and so needs the embeddings of the captions."""
    reads_cached_latents: ClassVar[bool] = True
    """Whether cached VAE latents can stand in for a sample's videos."""
    own_losses: ClassVar[dict[str, tuple[str, ...]]] = {"diffusion_geometry": GEOMETRY}
    """The labels that each loss outside `terms` needs. A loss that is not listed needs none."""

    @property
    def networks(self) -> frozenset[str]:
        """The networks that the stage trains wholly or in part: `dit`, `dpt`, `vae` or `renderer`."""
        raise NotImplementedError

    @property
    def trains_transformer(self) -> bool:
        return "dit" in self.networks

    @property
    def trains_vae(self) -> bool:
        return "vae" in self.networks

    @property
    def trains_branch_alone(self) -> bool:
        """Whether the stage trains only the decoder's motion branch, or the layer that blends it in."""
        return False

    @property
    def supervises_decoder(self) -> bool:
        """Whether the DPT itself learns to predict geometry in this stage."""
        return "dpt" in self.networks and not self.trains_branch_alone

    @property
    def denoising(self) -> "Denoising | None":
        """The options of the diffusion loss, or None if the stage does not have that loss."""
        return None

    @property
    def terms(self) -> dict[str, Term]:
        """The losses on the decoder's output that are switched on, by name."""
        groups = (group for _, group in self if isinstance(group, Config))
        return {name: term for group in groups for name, term in group if isinstance(term, Term)}

    def labels_of(self, loss: str, model: ModelConfig) -> tuple[str, ...]:
        """Returns the labels that a sample needs for a loss, including those that the decoder's input encodes."""
        if loss not in self.terms:
            return self.own_losses.get(loss, ())
        input_labels = self.decoder_input if model.decoder_config.reads == "geometry" else ()
        return tuple(sorted({*self.terms[loss].labels, *input_labels}))

    def without_plugins(self) -> Self:
        """Returns the stage with the losses of plug-ins switched off."""
        groups = {
            name: group.model_copy(update={loss: None for loss, term in group if callable(term)})
            for name, group in self
            if isinstance(group, Config)
        }
        return self.model_copy(update=groups)

    @property
    def decoder_input(self) -> tuple[str, ...]:
        """The labels that a geometry latent must hold for the decoder to learn from it."""
        return GEOMETRY

    def needs(self, model: ModelConfig) -> tuple[tuple[str, ...], ...]:
        """Returns the alternative sets of labels with which a sample is useful for this stage, the best first."""
        return GEOMETRY, ()

    @property
    def parts_beside_latents(self) -> frozenset[str]:
        """The names of a clip's stored arrays that the stage's losses need even if the VAE latents are cached."""
        return frozenset[str]().union(*(term.needed_parts() for term in self.terms.values()))

    @property
    def parts(self) -> frozenset[str]:
        """The names of the tar members that the stage reads from a clip whose latents are not cached."""
        return LATENT | self.parts_beside_latents


class Denoising(_Stage):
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


class _DecoderOnly(_Stage):
    """The base class of the stages that learn nothing from a video without labels."""

    @property
    def networks(self) -> frozenset[str]:
        return frozenset({"dpt"})

    def needs(self, model: ModelConfig) -> tuple[tuple[str, ...], ...]:
        return tuple(dict.fromkeys(self.labels_of(loss, model) for loss in self.terms))


class Decoder(_DecoderOnly):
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
    """The weight of the decoder's losses, relative to the diffusion loss."""
    reg_weight: Weight = 0.5
    """The weight of the regularizers, which keep depth and motion consistent, relative to the diffusion loss."""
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


# The paper does not have the following stages. Their losses are in `train.experiments`.


class Autoencoder(_Stage):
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


class SelfSupervised(_DecoderOnly):
    """The decoder learns from video alone: from optical flow and a motion mask, without other labels."""

    kind: Literal["self_supervised"] = "self_supervised"
    supervision: SelfSupervision = SelfSupervision()

    @property
    def decoder_input(self) -> tuple[str, ...]:
        return ("flow",)


class Rendering(_Stage):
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


Stage = Annotated[Autoencoder | Generator | Decoder | Joint | SelfSupervised | Rendering, Field(discriminator="kind")]
"""Any training stage; a recipe chooses one by its `kind`."""
