"""Trains a run in this process, and reads what it left."""

import json
import signal
from contextlib import contextmanager
from unittest.mock import patch

import torch
from safetensors.torch import load_file

from worldreel.train import loop
from worldreel.train.run.callbacks.checkpointing import Checkpointing
from worldreel.train.run.callbacks.images import PredictionsImage, TargetsImage
from worldreel.train.run.callbacks.validation import Validation
from worldreel.train.run.checkpoint import checkpoints, export
from worldreel.train.run.monitoring.log import read
from worldreel.train.run.trainer import Trainer


def train(recipe, root, run):
    return loop.train(recipe, str(root), str(run))


def without_export():
    """Returns a patch for runs whose model nobody reads. To export it, a run builds all networks a second time."""
    return patch.object(export, "save", lambda trained, ema, run, *_: run / "model")


@contextmanager
def only_steps():
    """Limits short runs to their steps, logs and checkpoints, which saves a third of their time.

    It leaves out the pictures, the check of each phase's last weights, the decoder's final errors and the export.
    Use it for a reference run, so that the run under test still does all that.
    """
    with (
        patch.object(TargetsImage, "on_run_start", lambda _: None),
        patch.object(PredictionsImage, "on_run_end", lambda _: None),
        patch.object(Trainer, "measure_losses", lambda *_: iter(())),
        patch.object(Validation, "on_run_end", lambda _: None),
        without_export(),
    ):
        yield


def after_backward(spy):
    """Returns a patch that calls `spy` with the networks and the micro-batch after each backward pass of training."""
    return patch.object(Checkpointing, "after_backward", lambda self, step, micro, losses: spy(self.networks, micro))


def late_signal():
    """Returns a patch that raises SIGTERM just before training exports its model. Use it only in a forked process."""
    save = export.save

    def signal_and_save(*arguments):
        signal.raise_signal(signal.SIGTERM)
        return save(*arguments)

    return patch.object(export, "save", signal_and_save)


def snapshot(run):
    return {path: path.read_bytes() for path in run.rglob("*") if path.is_file() and ".worldreel" not in path.parts}


def saved_steps(run):
    return [int(path.name) for path in checkpoints.list_committed(run / "checkpoints")]


def events(run, kind):
    lines = (run / "events.jsonl").read_text().splitlines()
    return [event for line in lines if (event := json.loads(line))["event"] == kind]


def losses(run):
    return [(record["step"], record["loss.total"]) for record in read(run / "metrics.jsonl")]


def weights(run, part="transformer"):
    return load_file(run / "model" / part / "diffusion_pytorch_model.safetensors")


def assert_equal(left, right):
    assert left.keys() == right.keys()
    assert all(torch.equal(left[name], right[name]) for name in left)
