"""The equations of diffusion with v-prediction, one function each, in float32 or better.

With a = alpha_bar[t], the share of signal at time t:

    x_t = sqrt(a) x_0 + sqrt(1 - a) eps          v = sqrt(a) eps - sqrt(1 - a) x_0

In half precision the first time steps would add no noise at all, so half-precision input raises ValueError.
"""

import torch
from jaxtyping import Float, Float64, Int64
from torch import Tensor

from ...shared.errors import InputError

NUM_TIMESTEPS = 1000
BETA_START = 0.00085
BETA_END = 0.012


def alpha_bar(snr_shift_scale: float = 1.0) -> Float64[Tensor, " steps"]:
    """Computes alpha_bar at each timestep, from scaled-linear betas with an SNR shift and zero terminal SNR.

    `snr_shift_scale` is 1 for the 5B models of CogVideoX, and 3 for the 2B one.
    """
    betas = torch.linspace(BETA_START**0.5, BETA_END**0.5, NUM_TIMESTEPS, dtype=torch.float64) ** 2
    signal = torch.cumprod(1 - betas, dim=0)
    signal = signal / (snr_shift_scale + (1 - snr_shift_scale) * signal)
    root = signal.sqrt()
    return ((root - root[-1]) * root[0] / (root[0] - root[-1])) ** 2


def add_noise(
    x0: Float[Tensor, "B ..."], eps: Float[Tensor, "B ..."], a: Float[Tensor, " B"]
) -> Float[Tensor, "B ..."]:
    """Adds noise to a clean latent: x_t = sqrt(a) x_0 + sqrt(1 - a) eps."""
    signal, noise = _roots(a, x0)
    return signal * x0 + noise * eps


def velocity(x0: Float[Tensor, "B ..."], eps: Float[Tensor, "B ..."], a: Float[Tensor, " B"]) -> Float[Tensor, "B ..."]:
    """Computes the v-prediction target: v = sqrt(a) eps - sqrt(1 - a) x_0."""
    signal, noise = _roots(a, x0)
    return signal * eps - noise * x0


def x0_of(xt: Float[Tensor, "B ..."], v: Float[Tensor, "B ..."], a: Float[Tensor, " B"]) -> Float[Tensor, "B ..."]:
    """Recovers the clean latent from a predicted velocity: x_0 = sqrt(a) x_t - sqrt(1 - a) v."""
    signal, noise = _roots(a, xt)
    return signal * xt - noise * v


def velocity_of(
    xt: Float[Tensor, "B ..."], x0: Float[Tensor, "B ..."], a: Float[Tensor, " B"]
) -> Float[Tensor, "B ..."]:
    """Converts a predicted clean latent into a velocity: v = (sqrt(a) x_t - x_0) / sqrt(1 - a)."""
    signal, noise = _roots(a, xt)
    return (signal * xt - x0) / noise


def eps_of(xt: Float[Tensor, "B ..."], v: Float[Tensor, "B ..."], a: Float[Tensor, " B"]) -> Float[Tensor, "B ..."]:
    """Recovers the noise from a predicted velocity: eps = sqrt(a) v + sqrt(1 - a) x_t."""
    signal, noise = _roots(a, xt)
    return signal * v + noise * xt


def trailing(num_steps: int, num_timesteps: int = NUM_TIMESTEPS) -> Int64[Tensor, " steps"]:
    """Returns evenly spaced sampling timesteps that start at pure noise: 999, 979, ..., 19 for 50 steps."""
    if not 1 <= num_steps <= num_timesteps:
        raise InputError(f"{num_steps} sampling steps, expected 1 to {num_timesteps}")
    times = torch.arange(num_timesteps, 0, -num_timesteps / num_steps, dtype=torch.float64)
    return times.round().long()[:num_steps] - 1


def ddim(
    xt: Float[Tensor, "B ..."],
    v: Float[Tensor, "B ..."],
    a: Float[Tensor, " B"],
    a_next: Float[Tensor, " B"],
) -> Float[Tensor, "B ..."]:
    """Takes one deterministic DDIM step, given the predicted velocity `v` of the noisy latent `xt`.

    `a` and `a_next` are alpha_bar at the current and the next timestep. The last step has `a_next` = 1.
    """
    return add_noise(x0_of(xt, v, a), eps_of(xt, v, a), a_next)


def dpm(
    xt: Float[Tensor, "B ..."],
    x0: Float[Tensor, "B ..."],
    a: Float[Tensor, " B"],
    a_next: Float[Tensor, " B"],
    fresh: Float[Tensor, "B ..."],
    before: tuple[Float[Tensor, "B ..."], Float[Tensor, " B"]] | None = None,
) -> Float[Tensor, "B ..."]:
    """Takes one sampling step of SDE-DPM-Solver++ (2M), arXiv 2211.01095, and returns the less noisy latent x'.

    `x0` is the predicted clean latent, `a` and `a_next` are alpha_bar now and at the next timestep, and `fresh` is new
    Gaussian noise eps. `before` holds the previous step's prediction x_0' and its alpha_bar. Let s = sqrt(1 - a), and
    let ln(sqrt(a) / s) change by h in this step and by r h in the previous one. Then

        x' = (s' / s) exp(-h) x + sqrt(a') (1 - exp(-2h)) D + s' sqrt(1 - exp(-2h)) eps
        D = x_0 + (x_0 - x_0') / (2 r)

    The first step, from pure noise, and the last, to `a_next` = 1, are of first order: D = x_0.
    """
    if bool((a_next == 1).all()):
        return x0

    signal, _ = _roots(a, xt)
    signal_next, noise_next = _roots(a_next, xt)
    step = _log_ratio(a_next, xt) - _log_ratio(a, xt)  # infinite from pure noise
    direction = x0
    if before is not None:
        x0_before, a_before = before
        step_before = _log_ratio(a, xt) - _log_ratio(a_before, xt)
        direction = x0 + (x0 - x0_before) * (step / (2 * step_before)).to(x0.dtype)

    decay = torch.exp(-2 * step)
    # (s' / s) exp(-h) = sqrt(a) s'^2 / (sqrt(a') s^2), which is 0 and not 0/0 from pure noise
    xt_weight = signal * noise_next.square() / (signal_next * (1 - signal.square()))
    return (
        xt_weight * xt
        + signal_next * (1 - decay).to(x0.dtype) * direction
        + noise_next * (1 - decay).sqrt().to(x0.dtype) * fresh
    )


def apply_guidance(
    conditional: Float[Tensor, "B ..."], unconditional: Float[Tensor, "B ..."], guidance: float
) -> Float[Tensor, "B ..."]:
    """Applies classifier-free guidance. A `guidance` of 1 gives the plain conditional prediction."""
    return unconditional + guidance * (conditional - unconditional)


def _log_ratio(a: Float[Tensor, " B"], like: Tensor) -> Tensor:
    """Computes half the log signal-to-noise ratio in float64, which is -inf for pure noise."""
    a = a.double().reshape(-1, *[1] * (like.ndim - 1))
    return (a.log() - (1 - a).log()) / 2


def _roots(a: Float[Tensor, " B"], like: Tensor) -> tuple[Tensor, Tensor]:
    """Returns sqrt(a) and sqrt(1 - a), shaped to broadcast with `like`."""
    if like.dtype in (torch.bfloat16, torch.float16) or a.dtype in (torch.bfloat16, torch.float16):
        raise ValueError(f"diffusion in {like.dtype}: noise, targets and loss belong in float32")
    a = a.double().reshape(-1, *[1] * (like.ndim - 1))
    return a.sqrt().to(like.dtype), (1 - a).sqrt().to(like.dtype)
