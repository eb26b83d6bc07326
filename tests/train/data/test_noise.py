"""A sample's random numbers depend only on the seed, on its position and on their purpose."""

import torch

from worldreel.train.data.noise import Noise, generator

LIKE = torch.zeros(())


def test_noise_of_a_sample_does_not_depend_on_the_rest_of_its_batch():
    alone = Noise(seed=3, positions=(12,)).normal("diffusion", (4, 2), LIKE)
    together = Noise(seed=3, positions=(11, 12, 13)).normal("diffusion", (4, 2), LIKE)
    assert torch.equal(alone[0], together[1])
    assert not torch.equal(together[0], together[1])


def test_generator_differs_for_each_seed_position_and_purpose():
    keys = [(0, 1, "t"), (1, 0, "t"), (0, 1, "image"), (0, 11, "t"), (1, 1, "t")]
    first = {torch.randint(2**60, (), generator=generator(*key)).item() for key in keys}
    assert len(first) == len(keys)


def test_random_floats_and_integers_cover_their_ranges():
    noise = Noise(seed=0, positions=tuple(range(4000)))
    uniform = noise.uniform("t", LIKE)
    integers = noise.integers("t", 1000, (), LIKE)

    assert 0 <= uniform.min() < 0.01
    assert 0.99 < uniform.max() < 1
    assert abs(integers.double().mean() - 499.5) < 3 * 289 / 4000**0.5
    assert integers.min() >= 0
    assert integers.max() <= 999


def test_diffusion_timesteps_start_at_the_configured_minimum():
    noise = Noise(seed=0, positions=tuple(range(100)))
    assert (noise.times(1000, LIKE).min() < 20) & (noise.times(1000, LIKE, 0.5).min() in range(500, 510))
    assert set(noise.times(1000, LIKE, 1.0).tolist()) == {999}
