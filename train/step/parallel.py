"""Runs a model on one or many ranks: process groups, sharding, precision, compilation and activation checkpointing.

There is always a process group, even for a single rank, so that training, saving and tests take the same path. Sharding
is FSDP2; replicas are its hybrid form with shards of one rank. Weights, gradients and their reduction are float32. On
GPUs the arithmetic is bfloat16 by default.
"""

import math
import os
import warnings
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import partial
from typing import Any, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import (
    CPUOffloadPolicy,
    FSDPModule,
    MixedPrecisionPolicy,
    OffloadPolicy,
    fully_shard,
    register_fsdp_forward_method,
)
from torch.distributed.tensor import DTensor, Partial
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils import checkpoint as recomputation

from ...shared.errors import InputError, StorageError
from ...shared.process.device import default as default_device
from .. import bases
from ..config import Parallel, ScheduledPhase

T = TypeVar("T")

ATTENTION = "scaled_dot_product"
"""Part of the name of every attention operator, whatever the backend."""
MATRIX_PRODUCTS = (torch.ops.aten.mm.default, torch.ops.aten.addmm.default)
"""The matrix multiplication operators. Their last two arguments are the factors."""
MAX_GRAPHS = 64
"""The limit of compiled graphs for one kind of block, which needs one for each size, with and without gradients."""
FLOAT32_PARTS = (
    *("heads", "motion_branch", "motion_blend"),
    *("dense_out", "inpaint_out", "intrinsics_out", "pose_out", "motion_out"),
)
"""Submodules that always compute in float32: parts of the decoder, and the last layers of the geometry head."""
STEP_TIMEOUT = timedelta(minutes=30)
"""How long a rank waits for the others during training steps, before it concludes that one of them hangs."""
TRANSFER_TIMEOUT = timedelta(hours=24)
"""How long a rank waits at other times, when another rank may be downloading, copying or uploading a large model."""
RESCUE_TIMEOUT = timedelta(seconds=30)
"""How long a rank that has failed waits for the others to fail too."""


@dataclass(frozen=True, kw_only=True)
class World:
    """The rank and device of this process in distributed training, with collectives for small Python values.

    Outside training steps, these collectives have a long timeout, so that one rank can do slow work such as an upload.
    FSDP's collectives time out sooner, so call the barrier `wait` after such work, before using a sharded network.
    """

    rank: int
    size: int
    device: torch.device
    group: Any
    """Process group on CPUs: ranks exchange a few numbers there without stopping a GPU."""
    step_group: Any = None
    """The process group that replaces `group` inside `stepping`. It has a shorter timeout."""
    rescue_group: Any = None
    """Another process group on CPUs, for ranks that have failed: the others may be waiting in `group`."""
    sequence: int = 1
    """Number of neighboring ranks that divide the tokens of each sample."""
    sequence_group: Any = None
    """The process group of the ranks that divide the tokens of one sample."""
    _entered_groups: list[Any] = field(default_factory=list, compare=False)
    """The process groups of the open `stepping` and `transferring` contexts, with the innermost last."""

    @property
    def is_first(self) -> bool:
        return self.rank == 0

    @property
    def data_rank(self) -> int:
        """Index of this rank's share of the batch."""
        return self.rank // self.sequence

    @property
    def data_size(self) -> int:
        """Number of shares of the batch."""
        return self.size // self.sequence

    def sum(self, values: list[float]) -> list[float]:
        summed = torch.tensor(values, dtype=torch.float64)
        dist.all_reduce(summed, group=self._current_group)
        return summed.tolist()

    def gather(self, value: Any) -> list[Any]:
        """Gathers one value from every rank, in rank order. It pickles them, so it is slower than `sum`."""
        values: list[Any] = [None] * self.size
        dist.all_gather_object(values, value, group=self._current_group)
        return values

    def gather_samples(self, items: list[T]) -> list[T]:
        """Concatenates the ranks' per-sample lists, counting each sequence-parallel group once."""
        return [item for rank_items in self.gather(items)[:: self.sequence] for item in rank_items]

    def wait(self) -> None:
        dist.barrier(group=self._current_group)

    def stepping(self) -> AbstractContextManager[None]:
        """Returns the context for training steps, in which a rank that hangs ends the job after `STEP_TIMEOUT`."""
        return self._using_group(self.step_group)

    def transferring(self) -> AbstractContextManager[None]:
        """Returns a context that allows `TRANSFER_TIMEOUT` for slow work between two steps, such as an upload."""
        return self._using_group(self.group)

    @contextmanager
    def _using_group(self, group: Any) -> Iterator[None]:
        """Runs this object's collectives on another process group within a `with` block, to change their timeout.

        All ranks synchronize on entry and on exit, so that the timeout applies only to the work inside the block.
        """
        self.wait()
        self._entered_groups.append(group)
        try:
            yield
            self.wait()
        finally:
            self._entered_groups.pop()

    @property
    def _current_group(self) -> Any:
        return self._entered_groups[-1] if self._entered_groups else self.group

    @contextmanager
    def together(self) -> Iterator[None]:
        """Propagates an InputError or StorageError that any rank raises in this block to all ranks.

        The block must not contain a collective operation.
        """
        error = None
        try:
            yield
        except (InputError, StorageError) as raised:
            error = raised

        (num_failed,) = self.sum([float(error is not None)])
        if num_failed:
            errors = self.gather(error)
            raise error or next(filter(None, errors))

    def on_first(self, work: Callable[[], T]) -> T | None:
        """Calls `work` on the first rank, while the others wait and get None. Errors are shared as in `together`."""
        with self.together():
            return work() if self.is_first else None

    def all_failed_at(self, step: int) -> bool:
        """Returns whether all ranks failed at the same training step. A rank calls it after its own error.

        The result is False if another rank does not call it within `RESCUE_TIMEOUT`.
        """
        extremes = torch.tensor([step, -step])
        try:
            dist.all_reduce(extremes, dist.ReduceOp.MAX, group=self.rescue_group)
        except RuntimeError:
            return False
        return extremes.tolist() == [step, -step]


@contextmanager
def join() -> Iterator[World]:
    """Initializes torch.distributed, and yields this process's rank, device and process groups.

    It joins the ranks that torchrun or Ray Train started, or else creates a group of one. On exit, it destroys the
    default process group only if it created it.
    """
    device = default_device()
    is_cuda = device.type == "cuda"
    if is_cuda:
        torch.cuda.set_device(device)

    creates_group = not dist.is_initialized()
    if creates_group:
        backend = "cpu:gloo,cuda:nccl" if is_cuda else "gloo"
        options = {} if "WORLD_SIZE" in os.environ else {"store": dist.HashStore(), "rank": 0, "world_size": 1}
        dist.init_process_group(backend, timeout=STEP_TIMEOUT, **options)

    try:
        yield World(
            rank=dist.get_rank(),
            size=dist.get_world_size(),
            device=device,
            group=dist.new_group(backend="gloo", timeout=TRANSFER_TIMEOUT),
            step_group=dist.new_group(backend="gloo", timeout=STEP_TIMEOUT),
            rescue_group=dist.new_group(backend="gloo", timeout=RESCUE_TIMEOUT),
        )
    finally:
        if creates_group:
            dist.destroy_process_group()


def with_sequence_parallel(world: World, config: Parallel) -> World:
    """Groups the ranks so that `sequence_parallel` neighbors share each sample. Every rank must call it."""
    count = config.sequence_parallel
    if count == 1:
        return world
    groups = [dist.new_group(range(first, first + count)) for first in range(0, world.size, count)]
    return replace(world, sequence=count, sequence_group=groups[world.rank // count])


def check(schedule: Iterable[ScheduledPhase], config: Parallel, world_size: int) -> None:
    """Raises InputError unless each training phase's batch divides evenly among the ranks and into micro-batches.

    Unequal work would hang the collective operations.
    """
    sequence = config.sequence_parallel
    if world_size % sequence:
        raise InputError(
            f"parallel.sequence_parallel is {sequence}, which does not divide {world_size} ranks. "
            "Set it to a divisor of the number of GPUs."
        )

    shares = world_size // sequence
    for phase in schedule:
        share, remainder = divmod(phase.batch, shares)
        if remainder:
            raise InputError(
                f"batch is {phase.batch}, which does not divide among {shares} ranks. "
                f"Every GPU needs equally many samples, so set batch={(share + 1) * shares}."
            )
        if share % phase.micro_batch:
            raise InputError(
                f"Each GPU's share of the batch is {share}, "
                f"not a multiple of parallel.micro_batch={phase.micro_batch}: "
                f"set parallel.micro_batch={math.gcd(share, phase.micro_batch)}"
            )


def computes_in(config: Parallel, device: torch.device) -> torch.dtype:
    """Returns the dtype of the arithmetic. Trained weights, gradients and their reduction are always float32."""
    if config.precision == "float32" or (config.precision == "auto" and device.type != "cuda"):
        return torch.float32
    return torch.bfloat16


def precision(config: Parallel, device: torch.device) -> torch.autocast:
    """Returns the autocast context for the configured precision. With float32, autocast is off."""
    dtype = computes_in(config, device)
    return torch.autocast(device.type, dtype=dtype, enabled=dtype != torch.float32)


@contextmanager
def attention(config: Parallel, device: torch.device) -> Iterator[None]:
    """Selects the math backend of attention for bfloat16 on a CPU, where the fused kernel takes four times as long.

    The context must enclose the backward pass too, in which checkpointed blocks are recomputed.
    """
    if device.type != "cpu" or computes_in(config, device) == torch.float32:
        yield
        return

    was_allowed = torch.backends.cuda.fp16_bf16_reduction_math_sdp_allowed()  # despite its name, for all devices
    torch.backends.cuda.allow_fp16_bf16_reduction_math_sdp(True)
    try:
        with sdpa_kernel(SDPBackend.MATH):
            yield
    finally:
        torch.backends.cuda.allow_fp16_bf16_reduction_math_sdp(was_allowed)


def prepare_for_training(module: nn.Module, config: Parallel, world: World) -> None:
    """Prepares a network for training, in place, and moves it to its device.

    It applies sequence parallelism, activation checkpointing, float8, compilation and FSDP as configured. Parameter
    names stay the same, so checkpoints fit any number of ranks. Only the first rank needs to have the weights.

    Raises InputError for weights that are not float32, because small updates would be rounded away.
    """
    for name, parameter in module.named_parameters():
        if parameter.dtype != torch.float32:
            raise InputError(
                f"{name} is {parameter.dtype}, but trained weights must be float32: set model.dtype=float32"
            )
    if world.size > 1:
        world.wait()  # the first rank may still be downloading the weights

    if world.sequence > 1 and bases.is_transformer(module):
        bases.of(module).divide_tokens(module, world.sequence_group, world.sequence)
    checkpoint_activations(module, config.activation_checkpointing)
    if config.precision == "float8" and bases.is_transformer(module):
        _convert_to_float8(module, world.device)
    if config.compile and bases.is_transformer(module):
        _compile_blocks(module)

    if uses_fsdp(config, world):
        _shard(module, config, world)
    else:
        module.to(world.device)


def uses_fsdp(config: Parallel, world: World) -> bool:
    """Returns whether FSDP manages the trained networks, as shards or as replicas."""
    return world.size > 1 or config.mode == "fsdp" or (config.mode == "auto" and world.device.type == "cuda")


def _convert_to_float8(transformer: nn.Module, device: torch.device) -> None:
    """Converts the linear layers of the transformer's blocks to float8 training, keeping their weights and names.

    Raises InputError if the GPU does not support float8, or if torchao is not installed.
    """
    if device.type != "cuda" or torch.cuda.get_device_capability(device) < (8, 9):
        raise InputError(
            f"parallel.precision=float8 needs an H100 or newer GPU, but the device is {device}. "
            "Set parallel.precision=bfloat16."
        )
    try:
        from torchao import float8  # pyright: ignore[reportMissingImports]
    except ImportError:
        raise InputError("parallel.precision=float8 needs the package torchao: pip install torchao") from None

    # the weight gradient is a product over the tokens, whose number must be a multiple of 16 like the widths
    config = float8.Float8LinearConfig(pad_inner_dim=True)
    for block in blocks(transformer):
        float8.convert_to_float8_training(
            block,
            config=config,
            module_filter_fn=lambda layer, _: layer.in_features % 16 == layer.out_features % 16 == 0,
        )


def _compile_blocks(transformer: nn.Module) -> None:
    """Applies `torch.compile` to each transformer block, leaving FSDP's hooks outside. All blocks share one graph.

    Activation checkpointing lies inside the compiled part, because from outside it could not select single operators.
    The decoder is not compiled: its many small parts would take minutes, for a twentieth of the work.
    """
    torch.compiler.config.recompile_limit = max(torch.compiler.config.recompile_limit, MAX_GRAPHS)
    for block in blocks(transformer):
        block.forward = torch.compile(block.forward, dynamic=False)


def _shard(module: nn.Module, config: Parallel, world: World) -> None:
    """Shards a network with FSDP2, so that each block gathers its weights in the compute dtype just before it runs.

    In the mode `ddp`, the weights are replicated instead. Each block is sharded before the next one moves to the
    device, to save memory.

    The root module is resharded after its forward pass like all others. By default it would stay gathered until a
    backward pass, which validation and previews do not have. `parameters()` would then give temporary copies to the
    next optimizer or checkpoint.
    """
    # The warning is about modifying outputs in place, which nothing here does.
    warnings.filterwarnings("ignore", message="FSDP2-wrapped module .* returned a view tensor")

    if config.mode == "ddp":
        mesh = init_device_mesh(world.device.type, (world.size, 1), mesh_dim_names=("replica", "shard"))
    else:
        mesh = init_device_mesh(world.device.type, (world.size,), mesh_dim_names=("shard",))
    dtype = computes_in(config, world.device)
    policy = MixedPrecisionPolicy(param_dtype=dtype, reduce_dtype=torch.float32, cast_forward_inputs=False)
    offload = CPUOffloadPolicy(pin_memory=world.device.type == "cuda") if config.offload else OffloadPolicy()
    shard = partial(fully_shard, mesh=mesh, offload_policy=offload, reshard_after_forward=True)

    for name, submodule in module.named_modules():
        if name.rpartition(".")[2] in FLOAT32_PARTS:
            broadcast_weights(submodule, world)
            shard(submodule)
    for block in [*blocks(module), module]:
        broadcast_weights(block, world)
        shard(block, mp_policy=policy)
    if hasattr(module, "encode"):
        _register_vae_methods(module)

    # FSDP2 takes the precision of gradients from the weights that are trainable at its first forward pass. If that came
    # while an earlier stage has the module frozen, as in a preview of a resumed run, its later backward passes would
    # fail.
    module.requires_grad_(True)
    _initialize_sharding(module)


def _initialize_sharding(module: Any) -> None:
    """Triggers FSDP2's lazy initialization, which would otherwise happen in the first forward pass.

    It tries a private method first, because the public way gathers all weights.
    """
    try:
        module._get_fsdp_state()._lazy_init()
    except (AttributeError, TypeError):
        for submodule in module.modules():
            if isinstance(submodule, FSDPModule):
                submodule.unshard()
                submodule.reshard()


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


def freeze(module: nn.Module, config: Parallel, device: torch.device) -> None:
    """Freezes a module, and casts it to bfloat16 if that is the compute dtype on `device`.

    `FLOAT32_PARTS` stay float32, and so do the parts that diffusers keeps in float32, such as rotary tables.
    """
    module.requires_grad_(False).eval()
    dtype = computes_in(config, device)
    if dtype == torch.float32:
        return

    float32_names = {*FLOAT32_PARTS, *(getattr(module, "_keep_in_fp32_modules", None) or ())}
    for name, tensor in (*module.named_parameters(), *module.named_buffers()):
        if tensor.is_floating_point() and float32_names.isdisjoint(name.split(".")):
            tensor.data = tensor.data.to(dtype)


@contextmanager
def inference(modules: Iterable[nn.Module], config: Parallel) -> Iterator[None]:
    """Freezes the modules, moves them to the default device, and enters autocast without gradients.

    A GPU computes in the precision of training, and a CPU in float32.
    """
    device = default_device()
    if device.type == "cpu":
        config = config.model_copy(update={"precision": "float32"})
    for module in modules:
        freeze(module, config, device)
        module.to(device)
    with precision(config, device), torch.no_grad():
        yield


def blocks(module: nn.Module) -> Iterator[nn.Module]:
    """Yields the blocks of a network, which are the modules with parameters in its outermost `ModuleList`s.

    `FLOAT32_PARTS` are skipped, because each is sharded as a whole.
    """
    for name, child in module.named_children():
        if isinstance(child, nn.ModuleList):
            yield from (submodule for submodule in child if any(True for _ in submodule.parameters()))
        elif name not in FLOAT32_PARTS:
            yield from blocks(child)


def checkpoint_activations(module: nn.Module, mode: str) -> None:
    """Enables activation checkpointing for a network, in place.

    `mode` says what is recomputed: "none", whole blocks ("full"), or only cheap operators ("selective"). The diffusion
    transformer's blocks are wrapped here, while other networks have their own switch. That of the geometry decoder
    treats "selective" like "full".
    """
    if mode == "none":
        return
    options: dict[str, Any] = {"context_fn": _selective_contexts} if mode == "selective" else {}

    def run_checkpointed(function: Callable[..., Any], *inputs: Any, **kwargs: Any) -> Any:
        if not torch.is_grad_enabled():
            return function(*inputs, **kwargs)
        return recomputation.checkpoint(function, *inputs, use_reentrant=False, **options, **kwargs)

    if bases.is_transformer(module):
        for block in blocks(module):
            block.forward = partial(run_checkpointed, block.forward)
    elif hasattr(module, "enable_gradient_checkpointing"):
        module.enable_gradient_checkpointing(run_checkpointed)  # pyright: ignore[reportCallIssue]
    else:
        for submodule in module.modules():
            if hasattr(submodule, "gradient_checkpointing"):
                submodule.gradient_checkpointing = True  # pyright: ignore[reportArgumentType]


def _selective_contexts() -> tuple[Any, Any]:
    return recomputation.create_selective_checkpoint_contexts(_save_or_recompute)


def _save_or_recompute(_context: Any, operator: Any, *inputs: Any, **_: Any) -> recomputation.CheckpointPolicy:
    """Decides whether selective activation checkpointing saves an operator's output or recomputes it.

    It saves the outputs of attention and of down-projections, which are small and costly to recompute.
    """
    is_attention = ATTENTION in str(operator)
    if is_attention or (operator in MATRIX_PRODUCTS and inputs[-2].shape[1] > inputs[-1].shape[1]):
        return recomputation.CheckpointPolicy.MUST_SAVE
    return recomputation.CheckpointPolicy.PREFER_RECOMPUTE


def set_gradient_sync(modules: Iterable[nn.Module], config: Parallel, *, last: bool) -> None:
    """Sets whether the next backward pass reduces gradients over the ranks.

    Replicas do so only in the `last` micro-batch of a step. Shards do it in each, because otherwise every device would
    hold the whole gradient in float32, even with `offload`.
    """
    for module in modules:
        if isinstance(module, FSDPModule):
            module.set_requires_gradient_sync(last or config.mode != "ddp")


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
