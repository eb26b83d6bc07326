"""What every stage of training declares: which networks it trains, and which inputs it reads.

The rest of the trainer goes by these declarations, and does not ask for a stage's type.
"""

from abc import abstractmethod
from typing import TYPE_CHECKING, ClassVar

from ...shared.config import Config
from ..loss import GEOMETRY, LATENT, MOTION, Term
from .model import ModelConfig

if TYPE_CHECKING:
    from .stages import Denoising

LABELS = LATENT | MOTION
"""The names of a clip's stored arrays that are encoded into latents, or serve as labels of the decoder."""


class StageOptions(Config):
    """The base class of training stages. It derives from a stage's losses which labels the data loader must read."""

    needs_prompts: ClassVar[bool] = False
    """Whether the stage runs the transformer, and so needs the embeddings of the captions."""
    reads_cached_latents: ClassVar[bool] = True
    """Whether cached VAE latents can stand in for a sample's videos."""
    own_losses: ClassVar[dict[str, tuple[str, ...]]] = {"diffusion_geometry": GEOMETRY}
    """The labels that each loss outside `terms` needs. A loss that is not listed needs none."""

    @property
    @abstractmethod
    def networks(self) -> frozenset[str]:
        """The networks that the stage trains wholly or in part: `dit`, `dpt`, `vae` or `renderer`."""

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

    def without_plugins(self) -> "StageOptions":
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


class DecoderOnly(StageOptions):
    """The base class of the stages that learn nothing from a video without labels."""

    @property
    def networks(self) -> frozenset[str]:
        return frozenset({"dpt"})

    def needs(self, model: ModelConfig) -> tuple[tuple[str, ...], ...]:
        return tuple(dict.fromkeys(self.labels_of(loss, model) for loss in self.terms))
