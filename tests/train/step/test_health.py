"""Spikes and divergence, on made-up series of losses and norms."""

import numpy as np
import pytest

from worldreel.train.step import health
from worldreel.train.step.health import Health


def first_alarm(losses, norms) -> int | None:
    judge = Health()
    for step, (loss, norm) in enumerate(zip(losses, norms)):
        judge.add(float(loss), float(norm), 3.0)
        if judge.num_diverged:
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
def test_noise_outliers_and_missing_labels_are_no_divergence(seed):
    losses, norms = healthy(seed)
    losses[100::97] = 1e9
    norms[100::97] = 1e9
    losses[::5] = 0
    assert first_alarm(losses, norms) is None


@pytest.mark.parametrize("seed", range(4))
def test_divergence_is_noticed_whether_sudden_or_slow_and_in_loss_or_norm(seed):
    losses, norms = healthy(seed)
    after = np.maximum(0, np.arange(len(losses)) - 500)
    assert 500 < first_alarm(np.where(after, 1e3, 1) * losses, norms) < 505
    assert 500 < first_alarm(losses * 1.01**after, norms) < 1100
    assert 500 < first_alarm(losses, np.where(after, 1e5, 1) * norms) < 505


def test_a_phase_can_diverge_in_its_first_steps_and_recovers_only_over_a_window():
    assert first_alarm([1, 1e3, 1e5, 1e4], [1] * 4) == 3
    assert first_alarm([1e-4, 0.5, 0.7, 0.6], [1e-4, 1, 1, 1]) is None
    judge = Health()
    is_healthy = [judge.add(loss, 1.0, 3.0) for loss in [1.0] + [1e3] * 50 + [1.0] * health.WINDOW]
    assert is_healthy == [True] + [False] * (49 + health.WINDOW) + [True]
    assert not judge.num_diverged


def test_a_loss_that_hovers_after_an_explosion_neither_recovers_nor_raises_the_level():
    judge = Health()
    losses = [0.9] * 40 + [67_900.0] * 4 + [4.0, 4.0, 4.0, 0.8] * 100
    assert not any([judge.add(loss, 1.0, 3.0) for loss in losses][40:])
    assert judge.level == pytest.approx(0.9)


def test_a_stage_inherits_its_level_across_other_stages():
    judge = Health(level=0.1).for_other_loss("generator", "decoder")
    judge.set_level([50.0] * health.WINDOW)
    assert judge.level == 50
    judge = judge.for_other_loss("decoder", "generator")
    judge.set_level([1e4] * health.WINDOW)
    assert judge.level == pytest.approx(1)


def test_a_spike_is_skipped_and_a_lasting_change_is_accepted():
    judge = Health()
    skipped = []
    for step, norm in enumerate([1.0] * 20 + [10.0] + [1.0] * 9 + [10.0] * 70):
        skipped += [step] * judge.is_spike(norm, 3.0)
        judge.add(1.0, norm, 3.0)
    assert skipped == [20, *range(30, 30 + health.MAX_SPIKES)]
