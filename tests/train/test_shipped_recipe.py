"""Tests a shortened recipe of the shipped model, which trains the VAE first and then the other networks."""

import threading

import pytest
import torch
from safetensors.torch import load_file

from tests.support.training.runs import after_backward
from worldreel.train import loop
from worldreel.train.config import Size
from worldreel.train.experiments.recipes import SHIPPED
from worldreel.train.saved import loading

BATCHES = (1, 1, 3, 2)
SHORT = SHIPPED.changed(
    batch=3,
    sizes=(Size(frames=17, height=16, width=32),),
    phases=tuple(
        phase.changed(steps=steps, batch=phase.batch and batch)
        for phase, steps, batch in zip(SHIPPED.phases, (2, 1, 1, 1), BATCHES)
    ),
    parallel=SHIPPED.parallel.changed(micro_batch=3),
    logging=SHIPPED.logging.changed(bar=False),
    preflight=False,
)


@pytest.fixture(scope="module")
def uninterrupted_run(root, tmp_path_factory):
    run = tmp_path_factory.mktemp("whole")
    assert loop.train(SHORT, str(root), str(run)).finished
    return run


@pytest.mark.slow
def test_run_resumed_during_vae_training_matches_an_uninterrupted_run(root, uninterrupted_run, tmp_path):
    stop = threading.Event()
    batch_sizes = []
    stop.set()

    with after_backward(lambda _, micro: batch_sizes.append(len(micro.samples.ids))):
        assert loop.train(SHORT, str(root), str(tmp_path), stop).step == 1
        assert loop.train(SHORT, str(root), str(tmp_path)).finished

    assert batch_sizes == [1, 1, 1, 3, 2]
    assert SHORT.num_samples(4) == 6
    for part in ("vae", "transformer", "decoder"):
        resumed, expected = (load_file(run / "model" / part / loading.WEIGHTS) for run in (tmp_path, uninterrupted_run))
        assert all(torch.equal(resumed[name], expected[name]) for name in expected)


@pytest.mark.slow
def test_runs_with_differently_trained_vaes_do_not_share_cached_latents(root, uninterrupted_run, tmp_path):
    """Another run starts from the same VAE and trains it for fewer steps. It must not read the first run's latents."""
    phases = (SHORT.phases[0].changed(steps=1), SHORT.phases[1].changed(steps=1))
    loop.train(SHORT.changed(phases=phases, latent_cache=str(uninterrupted_run / "latents")), str(root), str(tmp_path))
    assert len(list((uninterrupted_run / "latents").iterdir())) == 2


@pytest.mark.slow
def test_measuring_a_loss_changes_no_running_statistics(root, tmp_path, before_step):
    def measure(trainer, stop):
        before = [buffer.clone() for buffer in trainer.models.vae.buffers()]
        next(trainer.measure_losses(trainer.state.schedule[0], 1))
        assert all(map(torch.equal, before, trainer.models.vae.buffers()))
        stop.set()

    before_step[0] = measure
    assert loop.train(SHORT, str(root), str(tmp_path)).step == 1
