"""A law: a training that changes no weight generates what its base does, whichever recipe it has."""

import numpy as np
import pytest

from tests.support.command import refusal, worldreel
from worldreel.pipelines import recipes
from worldreel.shared import shards
from worldreel.train.config import ModelConfig
from worldreel.train.models import origin

BASE = f"model.base={origin.SHIPPED / 'model'}"


def generate(to, *run):
    worldreel("generate", *run, to, "--image", origin.SHIPPED / "room.png", "--prompt", "a red ball rolls to the left")
    (clip,) = shards.read_clips(to)
    return clip.rgb, clip.depth.z, clip.cameras.world_from_cam, clip.flow.forward, clip.motion.scene_flow, clip.fps


@pytest.mark.slow
@pytest.mark.parametrize(("recipe", "options"), [("finetune", ["parallel.micro_batch=1"]), ("tiny", [BASE])])
def test_a_training_that_changes_no_weight_generates_what_its_base_does(root, tmp_path, recipe, options):
    empty = [f"phases.{index}.{option}" for index in range(3) for option in ("steps=1", "learning_rate=1.0e-20")]
    sets = [f"--set={option}" for option in (*options, *empty, "batch=1", "preflight=false")]
    command = "train", root, tmp_path / "run", "--recipe", recipe, *sets
    assert "trained 3 steps" in worldreel(*command)
    assert "is finished" in worldreel(*command)
    for tuned, base in zip(generate(tmp_path / "tuned", tmp_path / "run"), generate(tmp_path / "base")):
        np.testing.assert_allclose(tuned, base, atol=1e-6)


def test_the_recipe_has_the_stages_of_its_base_and_leaves_the_vae():
    decoder, generator, joint = (phase.stage for phase in recipes.train_recipe("finetune", []).phases)
    assert decoder.decoding.scene_flow.foreground is None
    assert generator.least_time == joint.least_time == 1  # the shipped model samples in one step


def test_a_base_with_random_weights_is_refused(root, tmp_path):
    said = refusal("train", root, tmp_path, "--recipe", "finetune", "--set", "model.base=tiny")
    assert "tiny: is not a model that worldreel trained" in said


@pytest.mark.parametrize(
    ("options", "begun", "expected"),
    [
        ([], None, (1, True, 2)),
        (["model.warp=false", "model.sampling_steps=50"], None, (50, False, 2)),
        (["model.renderer=true"], None, (1, False, 1)),
        ([], ModelConfig(), (50, False, 1)),  # a run of a release that inherited none of them
    ],
)
def test_the_sampler_is_inherited_unless_another_was_chosen(options, begun, expected):
    model = origin.inherit(recipes.train_recipe("tiny", [BASE, *options]), typed=options, begun=begun).model
    assert (model.sampling_steps, model.warp, model.upscale) == expected
