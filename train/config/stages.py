"""The stages of training, and the arms of the ablation that are made of them."""

from typing import Annotated, ClassVar, Literal

from pydantic import Field

from ...shared.config import Config
from ..loss import GEOMETRY, LATENT, MOTION, Term, Weight
from .losses import Decoding, Regularizing, SelfSupervision
from .model import ModelConfig, Share

LABELS = LATENT | MOTION
"""The parts of a clip that are encoded into latents or serve as labels of the decoder."""


class _Stage(Config):
    own_losses: ClassVar[dict[str, tuple[str, ...]]] = {"diffusion_geometry": GEOMETRY}
    """The labels that the stage's losses need, apart from its `terms`. Every sample has the losses that are not named."""

    @property
    def terms(self) -> dict[str, Term]:
        """The losses on the decoder's output that are switched on, by name."""
        groups = (group for _, group in self if isinstance(group, Config))
        return {name: term for group in groups for name, term in group if isinstance(term, Term)}

    def labels_of(self, loss: str, model: ModelConfig) -> tuple[str, ...]:
        """The labels without which a sample does not have this loss. A decoder also needs those of the latent that it reads."""
        if loss not in self.terms:
            return self.own_losses.get(loss, ())
        read = self.decoder_input if model.decoder_config.reads == "geometry" else ()
        return tuple(sorted({*self.terms[loss].labels, *read}))

    @property
    def decoder_input(self) -> tuple[str, ...]:
        """The labels that a geometry latent must hold for the decoder to learn from it."""
        return GEOMETRY

    def needs(self, model: ModelConfig) -> tuple[tuple[str, ...], ...]:
        """The sets of labels with which a window teaches the stage something, the best first; see `shared.shards.kept.Needs`."""
        return GEOMETRY, ()

    @property
    def parts_beside_latents(self) -> frozenset[str]:
        """Parts of a clip that are read even if its latents are cached: what the losses of the decoder name."""
        return frozenset[str]().union(*(term.needed_parts() for term in self.terms.values()))

    @property
    def parts(self) -> frozenset[str]:
        """Parts of a clip that the stage reads."""
        return LATENT | self.parts_beside_latents


class Autoencoder(_Stage):
    """Stage 0. The video VAE of a model of rooms learns to reconstruct RGB videos and geometry videos."""

    kind: Literal["autoencoder"] = "autoencoder"
    geometry_share: Share = 0.35
    """The fraction of samples that train the VAE on their geometry video. The others train it on their RGB frames."""


class _Denoising(_Stage):
    """The base class of the stages that train the transformer."""

    caption_dropout: Share = 0.1
    """The fraction of samples that are trained without their caption."""
    image_dropout: Share = 0.05
    """The fraction of samples that are trained without their first frame."""
    least_time: Share = 0.0
    """The lowest diffusion timestep that is trained, as a fraction of all. With 1, only pure noise is trained, for a model that
    samples in one step."""
    foreground: Weight = 0.0
    """The extra weight of the geometry latent's cells that show a dynamic object; all others have the weight 1. The paper has
    none."""

    @property
    def parts_beside_latents(self) -> frozenset[str]:
        return super().parts_beside_latents | ({"motion.dynamic"} if self.foreground else frozenset())


class Generator(_Denoising):
    """Stage 1a. The transformer learns to denoise both latents: L_diff (equation 1)."""

    kind: Literal["generator"] = "generator"


class _DecoderOnly(_Stage):
    """The base class of the stages that learn nothing from a video without labels."""

    def needs(self, model: ModelConfig) -> tuple[tuple[str, ...], ...]:
        return tuple(dict.fromkeys(self.labels_of(loss, model) for loss in self.terms))


class Decoder(_DecoderOnly):
    """Stage 1b. The decoder learns geometry and motion from clean latents: L_dpt (equation 2)."""

    kind: Literal["decoder"] = "decoder"
    decoding: Decoding = Decoding()
    trains: Literal["all", "motion_branch", "motion_blend"] = "all"
    """The part of the decoder that learns. `motion_branch` learns alone, without running the DPT, and so several times as fast.
    `motion_blend` learns how to mix the two."""


class Joint(_Denoising):
    """Stage 2. Transformer and decoder are trained end to end: L = L_diff + 0.1 L_dpt + 0.5 L_reg (equation 4)."""

    kind: Literal["joint"] = "joint"
    decoding: Decoding = Decoding()
    regularizing: Regularizing = Regularizing()
    dpt_weight: Weight = 0.1
    """The weight of the decoder's losses."""
    reg_weight: Weight = 0.5
    """The weight of the regularizers."""
    weigh_by_signal: bool = True
    """Multiply the decoder's losses and the regularizers by alpha_bar. At high noise the predicted latent is a blurred mean, and
    its geometry is meaningless."""
    freeze_backbone: bool = False
    """Freeze the decoder except for its heads, as one arm of the paper's ablation does. Gradients still reach the transformer."""


class SelfSupervised(_DecoderOnly):
    """The decoder learns from video alone: from optical flow and a motion mask, without other labels."""

    kind: Literal["self_supervised"] = "self_supervised"
    supervision: SelfSupervision = SelfSupervision()

    @property
    def decoder_input(self) -> tuple[str, ...]:
        return ("flow",)


class Rendering(_Stage):
    """An optional last stage. The renderer learns from generated latents, and so learns how far they can be trusted."""

    kind: Literal["renderer"] = "renderer"
    track_weight: Weight = 0.04
    """The weight of the error of point tracks, in pixels, relative to the color error."""
    mask_weight: Weight = 2.0
    """The weight of the error of the dynamic mask."""
    latent_weight: Weight = 0.0
    """The weight of the mean squared error of the latents. Above 0, the transformer is fine-tuned as well."""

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
