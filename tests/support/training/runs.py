"""Trains a run in this process, and reads what it left."""

import json

import torch
from safetensors.torch import load_file

from worldreel.train import loop
from worldreel.train.run.checkpoint import checkpoints
from worldreel.train.run.monitoring.log import read


def train(recipe, root, run):
    return loop.train(recipe, str(root), str(run))


def snapshot(run):
    return {path: path.read_bytes() for path in run.rglob("*") if path.is_file() and ".worldreel" not in path.parts}


def saved_steps(run):
    return [int(path.name) for path in checkpoints.committed(run / "checkpoints")]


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
