"""Measures a training step of the transformer on random latents: its time, TFLOP/s, memory and slowest kernels.

Run: python -m tests.benchmarks.bench_step [--base wan] [--ways diffusers eager full compiled float8] [--profile]
    [--steps 5]

On a GPU: the shape of CogVideoX-5B, widened, at 49x480x720, and the ceilings that its step is compared with, measured
in the same run (a large bfloat16 product; attention by each backend). `--base wan22` takes the shape of Wan 2.2
TI2V-5B, `--base wan` that of Wan 2.1 14B with 8 of its 40 layers: the weights of all, their gradients and AdamW's state
do not fit on one GPU. The ways:

    diffusers  as diffusers' own example trains: bfloat16 autocast over float32 weights, its checkpointing, not compiled
    full       ours, every block computed again in the backward pass
    eager      ours, what is costly kept (parallel.activation_checkpointing=selective)
    compiled   the same, with parallel.compile=true
    float8     the same, with parallel.precision=float8

Without a GPU: the tiny model, and the cost table, which needs none.
"""

import argparse
import gc
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext

import torch
from torch import Tensor
from torch.nn import functional as F
from torch.nn.attention import SDPBackend, sdpa_kernel

from worldreel.train.bases import CogVideoX, Wan, Wan22, diffusion
from worldreel.train.config import Parallel, Size
from worldreel.train.forecast import flops
from worldreel.train.models import dit
from worldreel.train.step import parallel

SIZES = (Size(), Size(height=384, width=576), Size(frames=25), Size(height=240, width=368))
WAYS = {
    "diffusers": Parallel(),
    "full": Parallel(activation_checkpointing="full"),
    "eager": Parallel(activation_checkpointing="selective"),
    "compiled": Parallel(activation_checkpointing="selective", compile=True),
    "float8": Parallel(activation_checkpointing="selective", compile=True, precision="float8"),
}
BASES = {"cogvideox": CogVideoX(), "wan22": Wan22(), "wan": Wan()}
WIDENED = {
    "cogvideox": {"in_channels": 48, "out_channels": 32, "use_rotary_positional_embeddings": True},
    "wan22": {"in_channels": 96, "out_channels": 96},
    "wan": {"in_channels": 52, "out_channels": 32},
}
FULL = {
    "cogvideox": {
        "num_attention_heads": 48, "attention_head_dim": 64, "num_layers": 42, "time_embed_dim": 512,
        "text_embed_dim": 4096, "max_text_seq_length": 226,
    },
    "wan22": {"num_attention_heads": 24, "attention_head_dim": 128, "num_layers": 30, "ffn_dim": 14336,
              "text_dim": 4096},
    "wan": {"num_attention_heads": 40, "attention_head_dim": 128, "num_layers": 8, "ffn_dim": 13824, "text_dim": 4096},
}  # fmt: skip
WHOLE_MODEL_BYTES = 135 * 2**30
"""The GPU memory that `FULL` needs with gradients and AdamW's state. A smaller GPU gets fewer layers."""
TINY = {
    "cogvideox": {
        "num_attention_heads": 2, "attention_head_dim": 16, "num_layers": 2, "time_embed_dim": 32,
        "text_embed_dim": 32, "max_text_seq_length": 16, "sample_height": 8, "sample_width": 12, "sample_frames": 9,
    },
    "wan22": {"num_attention_heads": 2, "attention_head_dim": 16, "num_layers": 2, "ffn_dim": 64, "text_dim": 32},
    "wan": {"num_attention_heads": 2, "attention_head_dim": 16, "num_layers": 2, "ffn_dim": 64, "text_dim": 32},
}  # fmt: skip
BACKENDS = {
    "flash": [SDPBackend.FLASH_ATTENTION, SDPBackend.MATH],
    "cudnn": [SDPBackend.CUDNN_ATTENTION, SDPBackend.FLASH_ATTENTION, SDPBackend.MATH],
}
PARTS = {
    "attention": ("flash", "fmha", "sdpa", "cudnn_generated", "attention"),
    "products": ("gemm", "nvjet", "cutlass", "sm90_xmma", "cublas"),
    "optimizer": ("adam", "multi_tensor", "foreach"),
    "fused (triton)": ("triton",),
    "copies": ("memcpy", "copy", "memset", "cat"),
}
"""The kinds of a step's kernels, recognized by their names. The first that matches counts."""


def ceilings(size: Size) -> float:
    """Prints the GPU's TFLOP/s in a large matrix product and in each attention backend, and returns the former."""
    a, b = (torch.randn(8192, 8192, device="cuda", dtype=torch.bfloat16) for _ in range(2))
    matmul_tflops = 2 * 8192**3 / seconds_of(lambda: a @ b, 20) / 1e12
    print(
        f"bfloat16 product of 8192^3: {matmul_tflops:.0f} TFLOP/s on {torch.cuda.get_device_name()}, "
        f"torch {torch.__version__}"
    )

    shape = flops.TransformerFlops()
    tokens = shape.tokens(size)
    print(f"attention of {tokens} tokens, 48 heads of 64")
    for name in ("auto", *BACKENDS):
        try:
            with preferring(name):
                forward, backward = attention(tokens)
        except RuntimeError as error:
            print(f"  {name}: {str(error).splitlines()[0]}")
            continue
        rates = [work / spent / 1e12 for work, spent in ((1, forward), (2, backward))]
        rates = [rate * shape.attention(tokens) / shape.layers for rate in rates]
        print(
            f"  {name:<20} forward {1e3 * forward:6.2f} ms {rates[0]:4.0f} TFLOP/s, "
            f"backward {1e3 * backward:6.2f} ms {rates[1]:4.0f} TFLOP/s",
            flush=True,
        )
    return matmul_tflops


def preferring(name: str) -> AbstractContextManager[object]:
    """Returns a context in which attention prefers the named backend. `auto` leaves the choice to torch."""
    return nullcontext() if name == "auto" else sdpa_kernel(BACKENDS[name], set_priority=True)


def attention(tokens: int) -> tuple[float, float]:
    """Returns the seconds of a forward and of a backward pass of attention, with 48 heads of 64 channels."""
    query, key, value = (
        torch.randn(1, tokens, 48, 64, device="cuda", dtype=torch.bfloat16).transpose(1, 2).requires_grad_()
        for _ in range(3)
    )
    out = F.scaled_dot_product_attention(query, key, value)
    output_gradient = torch.randn_like(out)
    forward = seconds_of(lambda: F.scaled_dot_product_attention(query, key, value), 5)
    backward = seconds_of(lambda: torch.autograd.grad(out, (query, key, value), output_gradient, retain_graph=True), 5)
    return forward, backward


def seconds_of(function: Callable[[], object], times: int) -> float:
    """Returns the mean GPU time of a function in seconds, over `times` calls after two warm-up calls."""
    for _ in range(2):
        function()
    start, end = (torch.cuda.Event(enable_timing=True) for _ in range(2))
    start.record()
    for _ in range(times):
        function()
    end.record()
    torch.cuda.synchronize()
    return start.elapsed_time(end) / 1e3 / times


def table() -> None:
    """Prints the computed FLOPs of CogVideoX-5B per sample, for several clip sizes and checkpointing modes."""
    base = flops.TransformerFlops()
    print("CogVideoX-5B, TFLOP a sample      tokens  forward    train  selective     full  GFLOP/token")
    for size in SIZES:
        tokens = base.tokens(size)
        costs = [
            base.forward(tokens),
            base.step(tokens),
            base.executed(tokens, "selective"),
            base.executed(tokens, "full"),
        ]
        print(
            f"  {size!s:<30} {tokens:8d} {costs[0] / 1e12:8.0f} {costs[1] / 1e12:8.0f} {costs[2] / 1e12:10.0f} "
            f"{costs[3] / 1e12:8.0f} {costs[1] / tokens / 1e9:12.1f}"
        )


def ours(config: Parallel, world: parallel.World) -> Callable[[torch.nn.Module, Tensor, Tensor, Tensor], Tensor]:
    """Returns a v-prediction diffusion loss at a fixed timestep, which runs the network in the configured precision."""

    def loss(net: torch.nn.Module, x0: Tensor, image: Tensor, text: Tensor) -> Tensor:
        t = torch.full((len(x0),), 500, device=x0.device)
        signal = diffusion.alpha_bar().to(x0.device)[t]
        eps = torch.randn_like(x0)
        noisy = diffusion.add_noise(x0, eps, signal)
        target = diffusion.velocity(x0, eps, signal)
        with parallel.precision(config, world.device):
            v = dit.predict(net, noisy, image, text, t)
        return (v - target).square().mean()

    return loss


def measure(way: str, world: parallel.World, size: Size, *, ceiling: float, asked: argparse.Namespace) -> None:
    """Prints the median time, TFLOP/s and peak memory of a training step with the settings `WAYS[way]`.

    `ceiling` is the GPU's peak TFLOP/s, with which the step is compared. If it is 0, the tiny model is used.
    """
    is_full_size = ceiling > 0
    config = WAYS[way]
    base = BASES[asked.base]
    options = dict((FULL if is_full_size else TINY)[asked.base])
    if is_full_size and (share := torch.cuda.get_device_properties(world.device).total_memory / WHOLE_MODEL_BYTES) < 1:
        options["num_layers"] = max(1, int(share * options["num_layers"]) - 1)
        print(f"  only {options['num_layers']} layers fit on this GPU")

    with torch.device(world.device):
        net = base.transformer(**WIDENED[asked.base], **options)
    text_tokens = getattr(net.config, "max_text_seq_length", 0)  # where they are part of the sequence
    shape = flops.TransformerFlops(
        layers=net.config.num_layers,
        width=net.config.num_attention_heads * net.config.attention_head_dim,
        text_tokens=text_tokens,
        side=base.side,
        layer_weights=base.layer_weights(net),
    )
    if way == "diffusers":
        net.enable_gradient_checkpointing()
    else:
        parallel.prepare_for_training(net, config, world)
    optimizer = torch.optim.AdamW(net.parameters(), lr=2e-5, fused=world.device.type == "cuda")

    latent_size = size.height // base.cell, size.width // base.cell
    x0 = torch.randn(1, (size.frames - 1) // 4 + 1, 2 * base.channels, *latent_size, device=world.device)
    image = x0.new_zeros(1, x0.shape[1], base.image_channels or 1 + base.channels, *latent_size)
    text = torch.randn(1, text_tokens or 512, base.text_width(net), device=world.device)
    loss = ours(config, world)

    def step() -> None:
        loss(net, x0, image, text).backward()
        parallel.clip(net.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad(set_to_none=True)

    seconds = [timed(step, world) for _ in range(asked.steps + 2)]
    median_seconds = sorted(seconds[2:])[len(seconds[2:]) // 2]
    tflops = shape.step(shape.tokens(size)) / median_seconds / 1e12
    share = f" ({100 * tflops / ceiling:.1f} % of {ceiling:.0f})" if is_full_size else ""
    print(
        f"  {way:<10} {size!s:<12} {median_seconds:8.3f} s/step {tflops:9.3f} TFLOP/s{share}{memory(world)}, "
        f"first step {seconds[0]:.0f} s",
        flush=True,
    )
    if asked.profile and way == asked.ways[-1]:
        profile(step, world)

    net = optimizer = None  # frees the GPU's memory before it is measured
    gc.collect()
    memory(world)


def timed(step: Callable[[], None], world: parallel.World) -> float:
    wait(world)
    started = time.perf_counter()
    step()
    wait(world)
    return time.perf_counter() - started


def profile(step: Callable[[], None], world: parallel.World) -> None:
    """Profiles one training step, and prints its time by kind of kernel, and the kernels that take longest."""
    from torch.profiler import ProfilerActivity
    from torch.profiler import profile as recorded

    activities = [ProfilerActivity.CPU, *([ProfilerActivity.CUDA] if world.device.type == "cuda" else [])]
    with recorded(activities=activities) as profiler:
        spent = timed(step, world)

    kernels: dict[str, float] = defaultdict(float)
    for event in profiler.key_averages():
        microseconds = event.self_device_time_total if world.device.type == "cuda" else event.self_cpu_time_total
        if event.device_type.name == "CUDA" or world.device.type != "cuda":
            kernels[event.key] += microseconds / 1e6
    parts: dict[str, float] = defaultdict(float)
    for name, seconds in kernels.items():
        parts[next((part for part, marks in PARTS.items() if any(m in name.lower() for m in marks)), "other")] += (
            seconds
        )

    print(f"  one step under the profiler: {spent:.3f} s, of it in kernels {sum(kernels.values()):.3f} s")
    for part, seconds in sorted(parts.items(), key=lambda item: -item[1]):
        print(f"    {part:<16} {seconds:7.3f} s")
    for name, seconds in sorted(kernels.items(), key=lambda item: -item[1])[:14]:
        print(f"      {seconds:7.3f} s  {name[:100]}")


def memory(world: parallel.World) -> str:
    """Formats the peak GPU memory since the last call, and resets it. Returns an empty string on a CPU."""
    if world.device.type != "cuda":
        return ""
    peak = torch.cuda.max_memory_allocated() / 2**30
    torch.cuda.empty_cache()
    torch.cuda.reset_peak_memory_stats()
    return f", peak {peak:.1f} GiB"


def wait(world: parallel.World) -> None:
    if world.device.type == "cuda":
        torch.cuda.synchronize()


def main(arguments: Sequence[str] | None = None) -> None:
    """Times a training step with each selected setting of checkpointing, compilation and precision."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--base", choices=BASES, default="cogvideox")
    parser.add_argument("--ways", nargs="+", choices=WAYS, default=["diffusers", "full", "eager"])
    parser.add_argument("--steps", type=int, default=5)
    parser.add_argument("--profile", action="store_true", help="of the last way")
    parser.add_argument("--attention", choices=["auto", *BACKENDS], default="auto")
    parser.add_argument("--size", default="49x480x720")
    parser.add_argument("--tiny", action="store_true", help="the tiny model, also on a GPU")
    asked = parser.parse_args(arguments)

    table()
    with parallel.join() as world:
        is_full_size = world.device.type == "cuda" and not asked.tiny
        frames, height, width = map(int, asked.size.split("x"))
        side = BASES[asked.base].side
        size = Size(frames=frames, height=height // side * side, width=width // side * side)
        size = size if is_full_size else Size(frames=9, height=64, width=96)
        ceiling = ceilings(size) if is_full_size else 0.0
        print(f"{asked.base}{'' if is_full_size else ', tiny'}, widened, {size}, one sample, AdamW, {world.device}")

        failed = []
        for way in asked.ways:
            try:
                with preferring(asked.attention):
                    measure(way, world, size, ceiling=ceiling, asked=asked)
            except (ValueError, torch.OutOfMemoryError) as error:  # the others may fit
                print(f"  {way}: {str(error).splitlines()[0]}", flush=True)
                failed.append(way)
                gc.collect()
    if failed == asked.ways:
        raise SystemExit("no way could be measured")


if __name__ == "__main__":
    main()
