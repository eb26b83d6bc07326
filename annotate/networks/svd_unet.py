"""Stable Video Diffusion's UNet with one CLIP embedding per frame, as in GeometryCrafter (arXiv 2504.01016)."""

from typing import Any

from diffusers.models.transformers.transformer_temporal import TransformerSpatioTemporalModel
from diffusers.models.unets.unet_spatio_temporal_condition import UNetSpatioTemporalConditionModel
from jaxtyping import Float
from torch import Tensor, nn

from ...shared.errors import InputError
from .loading import Weights, load_strictly, read_state_dict


class SVDUNet(UNetSpatioTemporalConditionModel):
    """Stable Video Diffusion's UNet as GeometryCrafter uses it, with one CLIP embedding per frame.

    It has 8 input channels in the deterministic variant, and 12 in the diffusion variant. The height and width of the
    latents must be multiples of 8.
    """

    def __init__(
        self,
        in_channels: int,
        *,
        widths: tuple[int, ...] = (320, 640, 1280, 1280),
        heads: tuple[int, ...] = (5, 10, 20, 20),
        layers: int = 2,
        image_width: int = 1024,
        time_id_width: int = 256,
    ) -> None:
        super().__init__(
            in_channels=in_channels,
            block_out_channels=widths,
            num_attention_heads=heads,
            layers_per_block=layers,
            cross_attention_dim=image_width,
            addition_time_embed_dim=time_id_width,
            projection_class_embeddings_input_dim=3 * time_id_width,
        )
        for module in self.modules():
            if isinstance(module, TransformerSpatioTemporalModel):
                module.register_forward_pre_hook(self._pass_all_embeddings, with_kwargs=True)
        self.enable_forward_chunking()  # frame by frame: the feed-forward layers have the largest activations
        self.eval()

    def load_checkpoint(self, weights: Weights) -> "SVDUNet":
        """Loads the official UNet weights. Raises InputError if their keys or their input channels do not match."""
        state, name = read_state_dict(weights)
        input_weight = state.get("conv_in.weight")
        if input_weight is not None and input_weight.shape[1] != self.conv_in.in_channels:
            raise InputError(
                f"{name}: holds a UNet of {input_weight.shape[1]} input channels, expected {self.conv_in.in_channels}. "
                "The weights must match depth.variant: `determ` has 8 channels, and `diff` has 12."
            )
        return load_strictly(self, state, name)

    def forward(
        self,
        sample: Float[Tensor, "B T C h w"],
        timestep: float | Float[Tensor, "*#B"],
        images: Float[Tensor, "B T E"],
        time_ids: Float[Tensor, "B 3"],
    ) -> Float[Tensor, "B T 4 h w"]:
        """Runs the UNet on video latents, with each frame conditioned on its own CLIP embedding in `images`.

        `time_ids` holds Stable Video Diffusion's frame rate, motion bucket and noise augmentation.
        """
        self._images = images.flatten(0, 1)[:, None]
        return super().forward(sample, timestep, images[:, :1], time_ids, return_dict=False)[0]

    def _pass_all_embeddings(self, _: nn.Module, args: Any, options: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
        """Gives each frame its own CLIP embedding, as a forward pre-hook. diffusers would repeat the first one."""
        return args, options | {"encoder_hidden_states": self._images}
