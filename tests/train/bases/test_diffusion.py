"""The diffusion equations against the published ones and against diffusers' own scheduler."""

import pytest
import torch
from diffusers.schedulers.scheduling_ddim_cogvideox import CogVideoXDDIMScheduler
from diffusers.schedulers.scheduling_dpm_cogvideox import CogVideoXDPMScheduler

from worldreel.train.bases import diffusion
from worldreel.train.losses import supervised


def _scheduler(snr_shift_scale: float = 1.0) -> CogVideoXDDIMScheduler:
    """Builds diffusers' DDIM scheduler with the settings of CogVideoX."""
    return CogVideoXDDIMScheduler(
        prediction_type="v_prediction",
        rescale_betas_zero_snr=True,
        timestep_spacing="trailing",
        snr_shift_scale=snr_shift_scale,
        clip_sample=False,
    )


def _draw(*shape: int) -> torch.Tensor:
    return torch.randn(*shape, dtype=torch.float64, generator=torch.Generator().manual_seed(sum(shape)))


@pytest.mark.parametrize("shift", [1.0, 3.0])
def test_noise_schedule_matches_diffusers(shift):
    theirs = _scheduler(shift).alphas_cumprod.double()
    ours = diffusion.alpha_bar(snr_shift_scale=shift)
    assert torch.allclose(ours, theirs, atol=1e-7)
    assert ours[-1] == 0
    assert (ours.diff() < 0).all()


def test_ddim_sampling_matches_diffusers():
    scheduler = _scheduler()
    alpha_bar = diffusion.alpha_bar()
    scheduler.set_timesteps(10)
    times = diffusion.trailing(10)
    assert times.tolist() == scheduler.timesteps.tolist()

    our_x = their_x = _draw(2, 3, 4)
    for step, t in enumerate(times):
        v = _draw(2, 3, 4, step + 1)[..., 0]
        a_next = alpha_bar[times[step + 1]] if step < 9 else torch.ones((), dtype=torch.float64)
        our_x = diffusion.ddim(our_x, v, alpha_bar[t].expand(2), a_next.expand(2))
        their_x = scheduler.step(v, t, their_x).prev_sample
        assert torch.allclose(our_x, their_x, atol=1e-5)


def test_stochastic_dpm_sampling_matches_diffusers():
    scheduler = CogVideoXDPMScheduler.from_config(_scheduler().config)
    alpha_bar = diffusion.alpha_bar()
    scheduler.set_timesteps(10)
    times = diffusion.trailing(10).tolist()
    our_x = their_x = _draw(2, 3, 4)
    before = their_x0 = None

    for step, t in enumerate(times):
        v = _draw(2, 3, 4, step + 1)[..., 0]
        a_next = alpha_bar[times[step + 1]] if step < 9 else torch.ones((), dtype=torch.float64)
        generator = torch.Generator().manual_seed(step)
        noises = [torch.randn(our_x.shape, dtype=our_x.dtype, generator=generator) for _ in range(2)]
        fresh = noises[0 if step in (0, 9) else 1]  # theirs draws once more where it is of second order

        x0 = diffusion.x0_of(our_x, v, alpha_bar[t].expand(2))
        our_x = diffusion.dpm(our_x, x0, alpha_bar[t].expand(2), a_next.expand(2), fresh, before)
        before = x0, alpha_bar[t].expand(2)

        previous_t = times[step - 1] if step else None
        their_x, their_x0 = scheduler.step(
            v, their_x0, t, previous_t, their_x, generator=torch.Generator().manual_seed(step), return_dict=False
        )
        assert torch.allclose(our_x, their_x.double(), atol=1e-4), step


def test_fifty_sampling_steps_use_the_published_timesteps():
    times = diffusion.trailing(50).tolist()
    assert times[:3] == [999, 979, 959]
    assert times[-1] == 19


def test_clean_latent_and_noise_are_recovered_from_the_velocity():
    x0 = _draw(5, 3, 2)
    eps = _draw(5, 2, 3).reshape(5, 3, 2)
    a = diffusion.alpha_bar()[[0, 1, 500, 998, 999]]

    xt = diffusion.add_noise(x0, eps, a)
    v = diffusion.velocity(x0, eps, a)

    assert torch.allclose(diffusion.x0_of(xt, v, a), x0)
    assert torch.allclose(diffusion.eps_of(xt, v, a), eps)
    assert torch.equal(xt[-1], eps[-1])


def test_v_prediction_loss_equals_the_x0_loss_divided_by_the_noise_variance():
    x0 = _draw(4, 3, 2, 2, 2)
    eps = _draw(4, 3, 2, 4).reshape(4, 3, 2, 2, 2)
    guess = _draw(4, 24).reshape(4, 3, 2, 2, 2)
    a = diffusion.alpha_bar()[[1, 300, 700, 990]]
    xt = diffusion.add_noise(x0, eps, a)
    v = diffusion.velocity(x0, eps, a)

    published = (diffusion.x0_of(xt, guess, a) - x0).square().flatten(1).mean(1) / (1 - a)
    assert torch.allclose(supervised.diffusion(guess, v, _no_overlay(v)), published, rtol=1e-12)


def test_diffusion_loss_of_a_perfect_prediction_is_zero_at_every_timestep():
    a = diffusion.alpha_bar()
    x0 = _draw(1000, 2)
    eps = _draw(2, 1000).reshape(1000, 2)
    v = diffusion.velocity(x0, eps, a)
    v = v[:, :, None, None, None]
    assert supervised.diffusion(v, v, _no_overlay(v)).max() == 0


def _no_overlay(latent: torch.Tensor) -> torch.Tensor:
    return torch.zeros_like(latent[:, :, 0], dtype=torch.bool)


def test_adding_noise_rejects_half_precision():
    with pytest.raises(ValueError, match="float32"):
        diffusion.add_noise(torch.zeros(1, 2).bfloat16(), torch.zeros(1, 2).bfloat16(), torch.ones(1))


def test_guidance_scale_one_is_conditional_and_zero_is_unconditional():
    with_prompt = _draw(2, 3)
    without = _draw(3, 2).reshape(2, 3)
    assert torch.allclose(diffusion.apply_guidance(with_prompt, without, 1.0), with_prompt)
    assert torch.allclose(diffusion.apply_guidance(with_prompt, without, 0.0), without)
