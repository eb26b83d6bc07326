"""The paper's model trains and generates without `train/experiments`, which only plugs in."""

import pytest
from PIL import Image

from tests.support.processes import forked
from tests.support.training import tiny_bases
from worldreel.shared import shards

SCRIPT = """
import sys

import pytest

sys.modules["worldreel.train.experiments"] = None  # importing it now fails

from worldreel.pipelines import cli

def run(*arguments):
    sys.argv = ["worldreel", *arguments]
    return cli.run()

options = (
    "model.base=base", "model.decoder=tiny", "model.text.dtype=float32", "model.sampling_steps=1", "batch=1",
    "sizes=[{{frames: 9, height: 32, width: 64}}]", "phases.0.steps=1", "phases.1.steps=1", "phases.2.steps=1",
    "parallel.compile=false", "reading.workers=0", "logging.num_validation=1", "logging.sample_every=3",
)
assert run("train", {dataset!r}, "run", "--recipe=paper", *(f"--set={{option}}" for option in options)) == 0
assert run("train", {dataset!r}, "run", "--recipe=run/recipe.yaml") == 0

generate = "generate", "run", "--image=first.png", "--prompt=a red ball"
assert run(*generate, "whole") == 0
assert run(*generate, "short", "--frames=5") == 0
with pytest.raises(ModuleNotFoundError, match="experiments"):
    run(*generate, "long", "--frames=13")  # it takes two windows
"""


@pytest.mark.slow
def test_the_recipe_paper_trains_and_generates_when_the_experiments_cannot_be_imported(root, tmp_path):
    tiny_bases.write("cogvideox", tmp_path / "base")
    Image.new("RGB", (64, 32), "red").save(tmp_path / "first.png")

    forked.run_script(SCRIPT.format(dataset=str(root)), tmp_path)

    for folder, frames in ("whole", 9), ("short", 5):
        (clip,) = shards.read_clips(str(tmp_path / folder))
        assert clip.depth.z.shape == (frames, 32, 64)
