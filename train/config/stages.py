"""The stages of training, and the arms of the ablation that are made of them."""

from typing import Annotated, ClassVar, Literal

from pydantic import Field

from ...shared.config import Config
from ..loss import GEOMETRY, LATENT, MOTION, Term, Weight
from .losses import Decoding, Regularizing, SelfSupervision
from .model import ModelConfig, Share

LABELS = LATENT | MOTION
"""The names of a clip's stored arrays that are encoded into latents, or serve as labels of the decoder."""


class _Stage(Config):
    """The base class of training stages. It derives from a stage's losses which labels the data loader must read."""

    own_losses: ClassVar[dict[str, tuple[str, ...]]] = {"diffusion_geometry": GEOMETRY}
    """The labels that each loss outside `terms` needs. A loss that is not listed needs none."""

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

    @property
    def trains_transformer(self) -> bool:
        return isinstance(self, _Denoising) or (isinstance(self, Rendering) and self.latent_weight > 0)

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


class Autoencoder(_Stage):
    """Trains a small model's own VAE to reconstruct RGB videos and geometry videos, which show depth and optical
    flow."""

    kind: Literal["autoencoder"] = "autoencoder"
    geometry_share: Share = 0.35
    """The fraction of the samples in which the VAE reconstructs depth and optical flow. In the others, it
    reconstructs RGB frames."""


class _Denoising(_Stage):
    """The base class of the stages that train the transformer."""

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

    @property
    def parts_beside_latents(self) -> frozenset[str]:
        return super().parts_beside_latents | ({"motion.dynamic"} if self.foreground else frozenset())


class Generator(_Denoising):
    """Trains the video transformer to denoise the RGB latent and the geometry latent (equation 1 of the paper)."""

    kind: Literal["generator"] = "generator"


class _DecoderOnly(_Stage):
    """The base class of the stages that learn nothing from a video without labels."""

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


class Joint(_Denoising):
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

    own_losses: ClassVar[dict[str, tuple[str, ...]]] = {"depth": ("depth",), "mask": ("dynamic",)}

    @property
    def parts(self) -> frozenset[str]:
        return LABELS | {"key_flow", "motion.instances"}


Stage = Annotated[Autoencoder | Generator | Decoder | Joint | SelfSupervised | Rendering, Field(discriminator="kind")]
"""Any training stage; a recipe chooses one by its `kind`."""


class Arm(Config):
    """One row of the ablation: a model and its stages. Options that a stage does not set are those of the recipe."""

    geometry_latent: bool = True
    stages: tuple[Stage, ...] = (Generator(), Decoder(), Joint())
    split_joint: bool = False
    """Train the transformer and the decoder apart, each for the steps of the joint stage."""


ARMS = {
    "full": Arm(),
    "base_finetuned": Arm(geometry_latent=False, stages=(Generator(),)),
    "without_geometry_latent": Arm(geometry_latent=False),
    "without_joint": Arm(stages=(Generator(), Decoder())),
    "without_joint_equal_steps": Arm(split_joint=True),
    "frozen_backbone": Arm(stages=(Generator(), Decoder(), Joint(freeze_backbone=True))),
    "self_supervised": Arm(stages=(Generator(), SelfSupervised())),
    **{
        f"reg_weight_{weight:g}": Arm(stages=(Generator(), Decoder(), Joint(reg_weight=weight)))
        for weight in (0.0, 0.05, 0.5, 5.0)
    },
}
"""The paper's arms, a control, a sweep of the weight of its regularizers, and training without labels."""
