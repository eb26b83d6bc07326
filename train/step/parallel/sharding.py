"""Distributes weights and gradients over the ranks with FSDP2.

The modes differ in how many ranks share one replica of the model: all ranks (`fsdp`), those of a machine (`hybrid`),
or a single one (`ddp`). Weights are gathered only within a replica, and replicas exchange only gradients.
"""

import warnings
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import (
    CPUOffloadPolicy,
    FSDPModule,
    MixedPrecisionPolicy,
    OffloadPolicy,
    fully_shard,
    register_fsdp_forward_method,
)
from torch.distributed.tensor import DTensor, Partial

from ...config import Parallel
from .dtypes import FLOAT32_PARTS, dtype_of, float32_parts, reduces_in
from .world import World


def uses_fsdp(config: Parallel, world: World) -> bool:
    """Returns whether FSDP manages the trained networks, as shards or as replicas."""
    if world.size > 1 or config.mode in ("fsdp", "hybrid"):
        return True
    return config.mode == "auto" and world.device.type == "cuda"


def num_shards(config: Parallel, world: World) -> int:
    """Returns the number of ranks that share one replica of the model. Here, the mode `auto` counts as `fsdp`."""
    if config.mode == "hybrid":
        return world.ranks_per_machine or world.size
    return 1 if config.mode == "ddp" else world.size


def shard_network(module: nn.Module, config: Parallel, world: World) -> None:
    """Shards a network with FSDP2, so that each block gathers its weights in the compute dtype just before it runs.

    Each block is sharded before the next one moves to the device, to save memory.

    The root module is resharded after its forward pass like all others. By default it would stay gathered until a
    backward pass, which validation and previews do not have. `parameters()` would then give temporary copies to the
    next optimizer or checkpoint.
    """
    # The warning is about modifying outputs in place, which nothing here does.
    warnings.filterwarnings("ignore", message="FSDP2-wrapped module .* returned a view tensor")

    mesh = world.mesh(num_shards(config, world))
    dtype = dtype_of(module, config, world.device)
    policy = MixedPrecisionPolicy(
        param_dtype=dtype, reduce_dtype=reduces_in(config, world.size), cast_forward_inputs=False
    )
    offload = CPUOffloadPolicy(pin_memory=world.device.type == "cuda") if config.offload else OffloadPolicy()
    shard = partial(fully_shard, mesh=mesh, offload_policy=offload, reshard_after_forward=True)

    for part in float32_parts(module):
        broadcast_weights(part, world)
        shard(part)
    for block in [*blocks(module), module]:
        broadcast_weights(block, world)
        shard(block, mp_policy=policy)
    if _is_vae(module):
        _register_vae_methods(module)

    # FSDP2 takes the precision of gradients from the weights that are trainable at its first forward pass. If that came
    # while an earlier stage has the module frozen, as in a preview of a resumed run, its later backward passes would
    # fail.
    module.requires_grad_(True)
    _initialize_sharding(module)


def blocks(module: nn.Module) -> Iterator[nn.Module]:
    """Yields the blocks of a network, which are the modules with parameters in its outermost `ModuleList`s.

    `FLOAT32_PARTS` are skipped, because each is sharded as a whole. A network with `is_sharded_whole` has no blocks.
    """
    if getattr(module, "is_sharded_whole", False):
        return
    for name, child in module.named_children():
        if isinstance(child, nn.ModuleList):
            yield from (submodule for submodule in child if any(True for _ in submodule.parameters()))
        elif name not in FLOAT32_PARTS:
            yield from blocks(child)


def _initialize_sharding(module: Any) -> None:
    """Triggers FSDP2's lazy initialization, which would otherwise happen in the first forward pass.

    It tries a private method first, because the public way gathers all weights.
    """
    try:
        module._get_fsdp_state()._lazy_init()
    except AttributeError, TypeError:
        for submodule in module.modules():
            if isinstance(submodule, FSDPModule):
                submodule.unshard()
                submodule.reshard()


def _is_vae(network: nn.Module) -> bool:
    return hasattr(network, "encode")


def _register_vae_methods(vae: Any) -> None:
    """Registers a VAE's `encode` and `decode` as forward methods, so that FSDP2 gathers the weights for them.

    FSDP2 attaches its backward hooks to the tensors that a method returns. It finds none inside the posterior that
    `encode` returns, so a wrapper also returns the posterior's moments.
    """
    encode = vae.encode
    vae.encode_with_moments = lambda video: (output := encode(video), output.latent_dist.parameters)
    vae.encode = lambda video: vae.encode_with_moments(video)[0]
    for method in ("encode_with_moments", "decode"):
        register_fsdp_forward_method(vae, method)


def copy_unsharded(network: Any, device: torch.device) -> Any:
    """Returns a frozen, full copy of a sharded diffusers network, which a rank can run alone.

    All ranks must call it.
    """
    with torch.random.fork_rng(devices=[]):
        copy = type(network).from_config(network.config)
    copy.load_state_dict({name: gather_full_tensor(tensor) for name, tensor in network.state_dict().items()})
    return copy.to(device).requires_grad_(False).eval()


def reshard(modules: Iterable[nn.Module]) -> None:
    """Reshards networks after an exception, which can leave their weights gathered in the middle of a forward pass."""
    for module in modules:
        for submodule in module.modules():
            if isinstance(submodule, FSDPModule):
                submodule.reshard()
        if hasattr(module, "reset_iter_state"):  # older versions of torch lack it
            module.reset_iter_state()  # pyright: ignore[reportCallIssue]


def broadcast_weights(module: nn.Module, world: World) -> None:
    """Broadcasts a module's weights from rank 0, and moves them to each rank's device.

    The other ranks may have built the module on `meta`, and so need no weight file. Tensors that are already sharded
    are left alone.
    """
    owners_by_tensor: dict[Tensor, list[tuple[dict[str, Any], str]]] = {}  # a tied weight has several
    for submodule in module.modules():
        for tensors in (submodule._parameters, submodule._buffers):
            for name, tensor in tensors.items():
                if tensor is not None and not isinstance(tensor, DTensor):
                    owners_by_tensor.setdefault(tensor, []).append((tensors, name))

    dtypes = [[tensor.dtype for tensor in owners_by_tensor]]
    if world.size > 1:
        dist.broadcast_object_list(dtypes, group=world.group)

    for (tensor, owners), dtype in zip(owners_by_tensor.items(), dtypes[0], strict=True):
        old = tensor.detach()
        new = torch.empty_like(old, dtype=dtype, device=world.device) if old.is_meta else old.to(world.device)
        if world.size > 1:
            dist.broadcast(new, src=0)
        if old.is_meta:
            weight = nn.Parameter(new, tensor.requires_grad) if isinstance(tensor, nn.Parameter) else new
            for tensors, name in owners:
                tensors[name] = weight
        else:
            tensor.data = new


def set_gradient_sync(modules: Iterable[nn.Module], config: Parallel, *, last: bool) -> None:
    """Sets whether the next backward pass reduces gradients over the ranks.

    Replicas do so only in the `last` micro-batch of a step. Shards do it in each, because otherwise every device would
    hold the whole gradient in float32, even with `offload`.
    """
    for module in modules:
        if isinstance(module, FSDPModule):
            module.set_requires_gradient_sync(last or config.mode != "ddp")
            module.set_requires_all_reduce(last or not reduces_once(module, config))


def reduces_once(network: nn.Module, config: Parallel) -> bool:
    """Returns whether replicas exchange a network's gradients only once in a step, instead of in every micro-batch.

    Until then, hybrid FSDP2 sums each block's gradients in one flat buffer, so the same weights must have a gradient
    every time. That holds across micro-batches for the same reason as across ranks: a missing label gives its loss the
    weight 0, but never removes it. It does not hold for a VAE, whose decoder and encoder are reduced one after the
    other.
    """
    return config.mode == "ddp" or (config.mode == "hybrid" and not _is_vae(network))


@torch.no_grad()
def clip(parameters: Iterable[nn.Parameter], max_norm: float) -> Tensor:
    """Clips possibly sharded gradients to a global norm of `max_norm`, and returns the norm before clipping.

    Call it once a step, after gradient accumulation. It works on the local shards, because `clip_grad_norm_` takes
    seconds to stack hundreds of sharded norms.
    """
    parameters = list(parameters)
    gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
    if not gradients or not isinstance(first := gradients[0], DTensor):
        return nn.utils.clip_grad_norm_(parameters, max_norm)

    shards = [local(gradient) for gradient in gradients]
    summed = [Partial() if placement.is_shard() else placement for placement in first.placements]
    norm = DTensor.from_local(nn.utils.get_total_norm(shards) ** 2, first.device_mesh, summed).full_tensor().sqrt()

    factor = (max_norm / (norm + 1e-6)).clamp(max=1).to(shards[0].device)
    for shard in shards:
        shard.mul_(factor)
    return norm


def gather_full_tensor(tensor: Tensor) -> Tensor:
    """Gathers a sharded tensor from all ranks, and returns any other tensor unchanged. Every rank must call it."""
    return tensor.full_tensor() if isinstance(tensor, DTensor) else tensor


def local(tensor: Tensor) -> Tensor:
    """Returns this rank's shard of a sharded tensor, and any other tensor unchanged."""
    return tensor.to_local() if isinstance(tensor, DTensor) else tensor
