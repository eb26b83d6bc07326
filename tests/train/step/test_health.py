"""Spikes and divergence, on made-up series of losses and norms."""

import numpy as np
import pytest

from worldreel.train.step import health
from worldreel.train.step.health import Health


def first_alarm(losses, norms) -> int | None:
    monitor = Health()
    for step, (loss, norm) in enumerate(zip(losses, norms)):
        monitor.add(float(loss), float(norm), 3.0)
        if monitor.num_diverged:
            return step
    return None


def healthy(seed: int, steps: int = 1500):
    """A loss that falls, at any scale, as noisy as that of one sample; the norm grows tenfold."""
    rng = np.random.default_rng(seed)
    scale = 10 ** rng.uniform(-2, 1)
    noise = rng.uniform(0, 0.8)
    losses = scale * (0.1 + np.exp(-np.arange(steps) / 200)) * rng.lognormal(0, noise, steps)
    return losses, scale * np.geomspace(1, 10, steps) * rng.lognormal(0, noise, steps)


@pytest.mark.parametrize("seed", range(8))
def test_noise_single_outliers_and_zero_losses_do_not_count_as_divergence(seed):
    losses, norms = healthy(seed)
    losses[100::97] = 1e9
    norms[100::97] = 1e9
    losses[::5] = 0
    assert first_alarm(losses, norms) is None


@pytest.mark.parametrize("seed", range(4))
def test_divergence_is_detected_from_a_loss_jump_a_slow_rise_or_a_gradient_jump(seed):
    losses, norms = healthy(seed)
    after = np.maximum(0, np.arange(len(losses)) - 500)
    assert 500 < first_alarm(np.where(after, 1e3, 1) * losses, norms) < 505
    assert 500 < first_alarm(losses * 1.01**after, norms) < 1100
    assert 500 < first_alarm(losses, np.where(after, 1e5, 1) * norms) < 505


def test_divergence_in_the_first_steps_is_detected_but_a_low_first_loss_causes_no_alarm():
    assert first_alarm([1, 1e3, 1e5, 1e4], [1] * 4) == 3
    assert first_alarm([1e-4, 0.5, 0.7, 0.6], [1e-4, 1, 1, 1]) is None


def test_diverged_run_recovers_only_after_a_full_window_of_normal_losses():
    monitor = Health()

    is_healthy = [monitor.add(loss, 1.0, 3.0) for loss in [1.0] + [1e3] * 50 + [1.0] * health.WINDOW]

    assert is_healthy == [True] + [False] * (49 + health.WINDOW) + [True]
    assert not monitor.num_diverged


def test_loss_that_stays_high_after_an_explosion_neither_recovers_nor_raises_the_baseline():
    monitor = Health()
    losses = [0.9] * 40 + [67_900.0] * 4 + [4.0, 4.0, 4.0, 0.8] * 100
    assert not any([monitor.add(loss, 1.0, 3.0) for loss in losses][40:])
    assert monitor.level == pytest.approx(0.9)


def test_baseline_loss_rises_at_most_tenfold_when_training_returns_to_a_stage():
    monitor = Health(level=0.1).for_other_loss("generator", "decoder")
    monitor.set_level([50.0] * health.WINDOW)
    assert monitor.level == 50
    monitor = monitor.for_other_loss("decoder", "generator")
    monitor.set_level([1e4] * health.WINDOW)
    assert monitor.level == pytest.approx(1)


def test_gradient_spike_is_skipped_but_a_lasting_rise_is_accepted():
    monitor = Health()
    skipped = []
    for step, norm in enumerate([1.0] * 20 + [10.0] + [1.0] * 9 + [10.0] * 70):
        if monitor.is_spike(norm, 3.0):
            skipped.append(step)
        monitor.add(1.0, norm, 3.0)
    assert skipped == [20, *range(30, 30 + health.MAX_SPIKES)]
