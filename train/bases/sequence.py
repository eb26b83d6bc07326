"""Implements sequence parallelism, for clips whose activations do not fit on one device.

It follows DeepSpeed-Ulysses (Jacobs et al. 2023, arXiv 2309.14509). Outside of attention, a rank holds some of the
tokens with all heads. For attention, an all-to-all exchange gives it all tokens with some of the heads. Text and video
tokens are divided separately, because blocks treat them differently. Each is padded to a multiple of the ranks, and the
padding is removed before attention.
"""

from typing import Any

import torch
import torch.distributed as dist
from diffusers.models.embeddings import apply_rotary_emb
from jaxtyping import Float
from torch import Tensor, nn
from torch.nn import functional as F

from ...shared.errors import InputError


def divide_tokens(transformer: nn.Module, group: Any, ranks: int) -> None:
    """Enables Ulysses sequence parallelism in place, so that each rank runs the blocks on its share of the tokens.

    The layers around the blocks see all tokens, and all ranks of the group must get the same samples. Raises InputError
    if the attention heads do not divide among the ranks.
    """
    heads = transformer.config.num_attention_heads  # pyright: ignore[reportAttributeAccessIssue]
    if heads % ranks:  # pyright: ignore[reportOperatorIssue]
        raise InputError(
            f"parallel.sequence_parallel={ranks}: the transformer's {heads} heads do not divide among so many ranks. "
            f"Choose a divisor of {heads}."
        )

    attention = _UlyssesAttention(group, ranks)
    transformer.set_attn_processor(attention)  # pyright: ignore[reportCallIssue]
    transformer.transformer_blocks[0].register_forward_pre_hook(attention.divide, with_kwargs=True)  # pyright: ignore[reportIndexIssue, reportAttributeAccessIssue]
    transformer.norm_final.register_forward_pre_hook(attention.gather)  # pyright: ignore[reportAttributeAccessIssue]


class _UlyssesAttention:
    """An attention processor for sequence parallelism, with the hooks that split the tokens and gather them again.

    All blocks share one instance, which remembers the numbers of tokens in the current forward pass.
    """

    def __init__(self, group: Any, ranks: int) -> None:
        self.group = group
        self.ranks = ranks
        self.num_text = self.num_video = 0

    def divide(self, _block: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
        """Keeps only this rank's share of the video and text tokens. It is a forward pre-hook of the first block."""
        names = ("hidden_states", "encoder_hidden_states")
        video, text = args[:2] if args else (kwargs[name] for name in names)
        self.num_video = video.shape[1]
        self.num_text = text.shape[1]

        rank = dist.get_rank(self.group)
        local_tokens = [_pad(tokens, self.ranks, 1).chunk(self.ranks, 1)[rank] for tokens in (video, text)]
        if args:
            return (*local_tokens, *args[2:]), kwargs
        return (), kwargs | dict(zip(names, local_tokens))

    def gather(self, _norm: nn.Module, inputs: tuple[Tensor, ...]) -> tuple[Tensor]:
        """Gathers the video tokens of all ranks. It is a forward pre-hook of the norm after the last block."""
        return (_AllGather.apply(inputs[0], self.group, self.ranks)[:, : self.num_video],)  # pyright: ignore[reportAttributeAccessIssue]

    def __call__(
        self,
        attn: Any,
        hidden_states: Float[Tensor, "B n D"],
        encoder_hidden_states: Float[Tensor, "B l D"],
        attention_mask: None = None,
        image_rotary_emb: Any = None,
    ) -> tuple[Float[Tensor, "B n D"], Float[Tensor, "B l D"]]:
        """Computes joint text-video attention over a sequence that is split across ranks.

        An all-to-all exchange gives each rank all tokens for some of the heads, and a second one reverses that. Returns
        this rank's video tokens and text tokens, like diffusers' own processor.
        """
        num_text = encoder_hidden_states.shape[1]
        tokens = torch.cat((encoder_hidden_states, hidden_states), dim=1)
        query, key, value = (
            project(tokens).unflatten(2, (attn.heads, -1)).transpose(1, 2)
            for project in (attn.to_q, attn.to_k, attn.to_v)
        )
        query = query if attn.norm_q is None else attn.norm_q(query)
        key = key if attn.norm_k is None else attn.norm_k(key)

        query, key, value = (self._shard_by_heads(part, num_text) for part in (query, key, value))
        if image_rotary_emb is not None:
            for part in (query, key):
                rotated: Any = apply_rotary_emb(part[:, :, self.num_text :], image_rotary_emb)
                part[:, :, self.num_text :] = rotated

        output = self._shard_by_tokens(F.scaled_dot_product_attention(query, key, value)).transpose(1, 2).flatten(2)
        output = attn.to_out[1](attn.to_out[0](output))
        return output[:, num_text:], output[:, :num_text]

    def _shard_by_heads(self, local_tokens: Float[Tensor, "B H s d"], num_text: int) -> Float[Tensor, "B h S d"]:
        """Reshards from a split by tokens to a split by heads. The result has the text tokens first, and no padding."""
        by_rank = local_tokens.unflatten(1, (self.ranks, -1)).movedim(1, 0)
        by_rank = _AllToAll.apply(by_rank, self.group).movedim(0, 2)  # pyright: ignore[reportAttributeAccessIssue]
        text = by_rank[..., :num_text, :].flatten(2, 3)
        video = by_rank[..., num_text:, :].flatten(2, 3)
        return torch.cat((text[:, :, : self.num_text], video[:, :, : self.num_video]), dim=2)

    def _shard_by_tokens(self, tokens: Float[Tensor, "B h S d"]) -> Float[Tensor, "B H s d"]:
        """Reshards from a split by heads back to a split by tokens, padded to a multiple of the ranks."""
        parts = tokens.split((self.num_text, self.num_video), dim=2)
        by_rank = torch.cat([_pad(part, self.ranks, axis=2).unflatten(2, (self.ranks, -1)) for part in parts], dim=3)
        return _AllToAll.apply(by_rank.movedim(2, 0), self.group).movedim(0, 1).flatten(1, 2)  # pyright: ignore[reportAttributeAccessIssue]


class _AllToAll(torch.autograd.Function):
    """A differentiable all-to-all exchange, which sends slice r of the first axis to rank r."""

    @staticmethod
    def forward(context: Any, parts: Tensor, group: Any) -> Tensor:
        context.group = group
        parts = parts.contiguous()
        received = torch.empty_like(parts)
        dist.all_to_all_single(received, parts, group=group)
        return received

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, None]:  # pyright: ignore[reportIncompatibleMethodOverride]
        return _AllToAll.forward(context, gradient, context.group), None


class _AllGather(torch.autograd.Function):
    """A differentiable all-gather of the ranks' tokens.

    Every rank computes the same loss from them, so the backward pass needs no exchange. It multiplies the local
    gradient by the number of ranks, over which the trainer later averages.
    """

    @staticmethod
    def forward(context: Any, local_tokens: Tensor, group: Any, ranks: int) -> Tensor:
        context.group = group
        context.ranks = ranks
        parts = [torch.empty_like(local_tokens, memory_format=torch.contiguous_format) for _ in range(ranks)]
        dist.all_gather(parts, local_tokens.contiguous(), group=group)
        return torch.cat(parts, dim=1)

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, None, None]:  # pyright: ignore[reportIncompatibleMethodOverride]
        local_gradient = gradient.chunk(context.ranks, dim=1)[dist.get_rank(context.group)]
        return local_gradient * context.ranks, None, None


def _pad(tokens: Tensor, ranks: int, axis: int) -> Tensor:
    """Appends zeros, so that the axis divides among the ranks."""
    num_missing = -tokens.shape[axis] % ranks
    return F.pad(tokens, [0, 0] * (tokens.ndim - 1 - axis) + [0, num_missing]) if num_missing else tokens
