"""Trains runs whose weights outweigh their activations on a simulated machine, and measures what they use.

The bases have about 45 MiB of transformer and 25 MiB of text encoder. So a forgotten copy of either exceeds 15% of most
forecasts, while the few MiB that Python and the libraries take do not.
"""

import json
import os
import re
import shlex
import shutil
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import diffusers
import numpy as np
import torch
import transformers
from PIL import Image

from tests.support.training import corpus, ranks, tiny_bases
from worldreel.pipelines.common import viewer
from worldreel.pipelines.train.run import cache_text
from worldreel.shared import config
from worldreel.train import loop
from worldreel.train.config import Size, TrainRecipe
from worldreel.train.forecast import disk_space
from worldreel.train.run.preflight import dry_run

from . import meter
from .meter import Usage

TRAINED_SIZE = Size(frames=9, height=32, width=64)
HELD_OUT_SIZE = Size(frames=9, height=128, width=192)
AMPLE = Usage(gpu=2**34, host=2**34, disk=2**34)
"""A machine on which every run fits."""

_WIDE = {"num_attention_heads": 6, "attention_head_dim": 64, "num_layers": 6}
_TRANSFORMERS = {"cogvideox": _WIDE | {"max_text_seq_length": 16}, "wan-2.2": _WIDE | {"ffn_dim": 768}}


@dataclass(frozen=True)
class Inputs:
    """A folder with two bases, a dataset for training, one of larger held-out clips, and a table of previews."""

    folder: Path

    @staticmethod
    def write(folder: Path) -> None:
        for name in _TRANSFORMERS:
            _write_base(name, folder / name)
        corpus.write(folder / "train", **TRAINED_SIZE.model_dump())
        corpus.write(folder / "held-out", **HELD_OUT_SIZE.model_dump(), split="validation", clip_id="large{}".format)

        photo = np.random.default_rng(0).integers(256, size=(32, 64, 3), dtype=np.uint8)
        Image.fromarray(photo).save(folder / "photo.png")
        (folder / "previews.csv").write_text("image,prompt\nphoto.png,two dogs play\n")

    @property
    def datasets(self) -> list[str]:
        return [str(self.folder / "train"), str(self.folder / "held-out")]

    def recipe(self, options: list[str], base: str = "cogvideox") -> TrainRecipe:
        """Returns a recipe of two steps of the transformer, with these values of `--set`."""
        model = {"base": str(self.folder / base), "text": {"length": 16}, "sampling_steps": 1}
        recipe = ranks.quick(("generator", 2, 1e-5), model=model, sizes=[TRAINED_SIZE], splits=["train"])
        usual = ["preflight=true", "checkpoints.every=1", "checkpoints.keep=1", "logging.num_validation=1"]
        return config.load(TrainRecipe, recipe, [*usual, *options])

    def with_text_cache(self, recipe: TrainRecipe, folder: Path) -> TrainRecipe:
        """Writes a text cache as the manual says, and returns the recipe that reads it."""
        for dataset in self.datasets:
            cache_text(dataset, str(folder), recipe)
        return config.load(TrainRecipe, recipe, ["model.text.kind=cached", f"model.text.folder={folder}"])

    def forecast(self, recipe: TrainRecipe, run: Path) -> Usage:
        """Returns the dry run's forecasts. That of the disk leaves out the run's copy of the base, as `train` does."""
        forecast = dry_run.report(recipe, self.datasets, str(run), 1).needs
        return Usage(
            gpu=max(forecast.gpu_bytes(), forecast.preview_gpu_bytes() if forecast.previews else 0),
            host=max(forecast.host_bytes().values()),
            disk=disk_space.disk_bytes(recipe, forecast.models, forecast.previews),
        )

    def train(self, recipe: TrainRecipe, run: Path, machine: Usage = AMPLE) -> Usage:
        """Trains a run to its end on a machine of this size, and returns its peaks.

        The GPU raises an error when it is full. The limits of the main memory and the disk are only announced. The
        run's copy of the base does not count, because it is already there when the run looks at the disk.
        """
        with _announcing(machine), meter.measure(run, machine.gpu) as used:
            assert loop.train(recipe, self.datasets, str(run), show=viewer.show).finished
        used.disk -= sum(path.stat().st_size for path in (run / "pinned").rglob("*") if path.is_file())
        return used


def list_remedies(message: str) -> list[list[str]]:
    """Returns the values of `--set` in each alternative that a refusal names."""
    return [shlex.split(words)[1::2] for words in re.findall(r"`(--set [^`]+)`", message)]


@contextmanager
def _announcing(machine: Usage):
    """Tells the run how much main memory and free disk space it has, in the way of Slurm and of the file system."""
    disk = SimpleNamespace(total=machine.disk, free=machine.disk)
    with (
        patch.dict(os.environ, SLURM_MEM_PER_NODE=str(int(machine.host) >> 20)),
        patch.object(shutil, "disk_usage", lambda _: disk),
    ):
        yield


def _write_base(name: str, folder: Path) -> None:
    """Writes a tiny base, and replaces its transformer by a wider one, and its text encoder by one with more words."""
    tiny_bases.write(name, folder)

    options = json.loads((folder / "transformer" / "config.json").read_text()) | _TRANSFORMERS[name]
    transformer = getattr(diffusers, options["_class_name"]).from_config(options)
    text_options = transformers.AutoConfig.from_pretrained(folder / "text_encoder", vocab_size=400_000)
    text_encoder = getattr(transformers, text_options.architectures[0])(text_options)

    for part, network in ("transformer", transformer), ("text_encoder", text_encoder):
        shutil.rmtree(folder / part)
        torch.nn.Module.to(network, torch.bfloat16).save_pretrained(folder / part)
