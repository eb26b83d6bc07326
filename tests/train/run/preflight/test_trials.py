"""Before its first step, a run tries what it will do later."""

import pytest
import torch

from tests.support.training import ranks, runs
from worldreel.shared.errors import InputError
from worldreel.train.config.model import SIZES
from worldreel.train.run.callbacks import previews
from worldreel.train.run.checkpoint.checkpoints import Checkpoints
from worldreel.train.run.preflight import trials

pytestmark = pytest.mark.slow

WITH_PREVIEWS = ranks.BASE.logging.changed(sample_every=500)


def test_a_model_that_cannot_generate_a_preview_is_refused_before_the_first_step(small, tmp_path):
    """Only the previews of this run use the decoder."""
    model = {"decoder": SIZES["tiny"].changed(taps=(0, 0, 1, 2))}
    recipe = ranks.quick(("generator", 1), model=model, logging=WITH_PREVIEWS, preflight=True)

    with pytest.raises(InputError, match="four different blocks"):
        runs.train(recipe, small, tmp_path)

    assert not (tmp_path / "metrics.jsonl").exists()


def test_a_preview_that_runs_out_of_memory_causes_only_a_warning_at_the_start(small, tmp_path, monkeypatch, caplog):
    def run_out_of_memory(*_, **__):
        raise torch.OutOfMemoryError("CUDA out of memory")

    monkeypatch.setattr(previews, "generate", run_out_of_memory)

    assert runs.train(ranks.quick(("generator", 1), logging=WITH_PREVIEWS, preflight=True), small, tmp_path).finished
    assert "A trial preview of 9x16x16 ran out of GPU memory" in caplog.text


def test_a_checkpoint_that_does_not_restore_the_weights_is_refused(small, tmp_path, monkeypatch):
    monkeypatch.setattr(Checkpoints, "restore", staticmethod(lambda *_: None))

    with pytest.raises(InputError, match=r"a test checkpoint was saved and loaded again, and the tensor dit\."):
        runs.train(ranks.quick(("generator", 1), preflight=True), small, tmp_path)


def test_trial_validations_and_previews_change_no_weight_and_no_running_statistic(root, tmp_path, monkeypatch):
    """The VAE of the base `rooms` updates its statistics in every forward pass of the stage `autoencoder`."""
    recipe = ranks.quick(
        ("autoencoder", 1),
        model={"base": "rooms", "sampling_steps": 1},
        logging=WITH_PREVIEWS.changed(validate_every=1, num_validation=1),
        preflight=True,
    )
    runs.train(recipe, root, tmp_path / "tried")

    monkeypatch.setattr(trials, "try_validation", lambda *_: None)
    monkeypatch.setattr(trials, "try_preview", lambda *_: None)
    runs.train(recipe, root, tmp_path / "plain")

    runs.assert_equal(runs.weights(tmp_path / "tried", "vae"), runs.weights(tmp_path / "plain", "vae"))
    assert not (tmp_path / "tried" / "preflight").exists()
