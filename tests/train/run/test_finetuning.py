"""Tests which options and weights fine-tuning inherits from its base model."""

import json
import shutil

import numpy as np
import pytest

from tests.support.command import refusal, worldreel
from worldreel.pipelines import recipes
from worldreel.shared import config, shards
from worldreel.train.config import Conditions, ModelConfig, TrainRecipe
from worldreel.train.config.model import SHIPPED
from worldreel.train.inputs.camera.condition import Camera
from worldreel.train.run import finetuning
from worldreel.train.saved import origin

BASE = f"model.base={SHIPPED / 'model'}"


def generate(to, *run):
    worldreel("generate", *run, to, "--image", SHIPPED / "room.png", "--prompt", "a red ball rolls to the left")
    (clip,) = shards.read_clips(to)
    return clip.rgb, clip.depth.z, clip.cameras.world_from_cam, clip.flow.forward, clip.motion.scene_flow, clip.fps


@pytest.fixture(scope="module")
def generated_by_base(tmp_path_factory):
    return generate(tmp_path_factory.mktemp("base"))


@pytest.mark.slow
@pytest.mark.parametrize(("recipe", "options"), [("finetune", ["parallel.micro_batch=1"]), ("tiny", [BASE])])
def test_finetuning_with_a_negligible_learning_rate_generates_the_same_clip_as_the_base(
    root, generated_by_base, tmp_path, recipe, options
):
    no_learning = [f"phases.{index}.{option}" for index in range(3) for option in ("steps=1", "learning_rate=1.0e-20")]
    sets = [f"--set={option}" for option in (*options, *no_learning, "batch=1", "preflight=false")]
    command = "train", root, tmp_path / "run", "--recipe", recipe, *sets

    assert "Trained 3 steps" in worldreel(*command)
    assert "is finished" in worldreel(*command)

    for tuned, base in zip(generate(tmp_path / "tuned", tmp_path / "run"), generated_by_base):
        np.testing.assert_allclose(tuned, base, atol=1e-6)


def test_finetuning_uses_the_stages_of_the_base_except_vae_training():
    decoder, generator, joint = (phase.stage for phase in recipes.train_recipe("finetune", []).phases)
    assert decoder.decoding.scene_flow.foreground is None
    assert generator.least_time == joint.least_time == 1  # the shipped model samples in one step


def test_finetuning_does_not_inherit_the_precision_of_gradients(monkeypatch):
    history = finetuning.record.of_model(SHIPPED / "model")
    recipe = history.recipe.changed(parallel=history.recipe.parallel.changed(gradient_precision="bfloat16"))
    monkeypatch.setattr(finetuning.record, "of_model", lambda _: history.model_copy(update={"recipe": recipe}))

    assert recipes.train_recipe("finetune", []).parallel.gradient_precision == "float32"


def test_finetuning_rejects_a_base_with_random_weights(root, tmp_path):
    message = refusal("train", root, tmp_path, "--recipe", "finetune", "--set", "model.base=tiny")
    assert "tiny: is not a model that worldreel trained" in message


@pytest.mark.parametrize(
    ("options", "resumed", "expected"),
    [
        ([], None, (1, True, 2)),
        (["model.warp=false", "model.sampling_steps=50"], None, (50, False, 2)),
        (["model.renderer=true"], None, (1, False, 1)),
        # a run of a release that inherited none of them
        ([], {"sampling_steps": 50, "warp": False, "upscale": 1}, (50, False, 1)),
    ],
)
def test_finetuning_inherits_the_sampling_options_of_the_base_unless_overridden(options, resumed, expected):
    resumed = resumed and config.load(ModelConfig, SHIPPED / "model" / "model.yaml").changed(**resumed)
    model = origin.inherit(recipes.train_recipe("tiny", [BASE, *options]), resumed=resumed).model
    assert (model.sampling_steps, model.warp, model.upscale) == expected


def test_finetuning_caps_the_learning_rate(tmp_path):
    base = shutil.copytree(SHIPPED / "model", tmp_path / "model")
    rates = {"decoder": 4e-3, "generator": 1e-4}
    phases = [{"stage": {"kind": kind}, "steps": 1, "learning_rate": rate} for kind, rate in rates.items()]
    (base / "training.json").write_text(json.dumps({"step": 2, "spans": [], "recipe": {"phases": phases}}))
    recipe = recipes.train_recipe("finetune", [f"model.base={base}"])
    assert [phase.learning_rate for phase in recipe.phases] == [5e-4, 1e-4]


@pytest.mark.parametrize(("options", "fps"), [([], None), (["model.fps=12"], 12)])
def test_finetuning_does_not_inherit_the_frame_rate(options, fps):
    assert origin.inherit(recipes.train_recipe("finetune", options)).model.fps == fps


@pytest.mark.parametrize(
    ("recipe", "options", "dropout"),
    [
        ("finetune", [], 0.1),
        ("tiny", [BASE], 0.1),
        ("finetune", ["model.conditions.camera.dropout=0"], 0),
        ("shipped-camera", [], 0),
    ],
)
def test_inherited_camera_conditioning_gets_dropout_unless_the_recipe_disables_it(recipe, options, dropout):
    assert origin.inherit(recipes.train_recipe(recipe, options)).model.conditions.camera.dropout == dropout


class WithSecond(Conditions):
    second: Camera | None = None


class ModelWithSecond(ModelConfig):
    conditions: WithSecond = WithSecond()


class RecipeWithSecond(TrainRecipe):
    model: ModelWithSecond


@pytest.mark.parametrize(
    ("camera", "is_resumed", "expected"),
    [({}, False, ["camera", "second"]), ({"camera": None}, False, ["second"]), ({}, True, ["second"])],
)
def test_adding_a_conditioning_input_keeps_the_camera_conditioning_of_the_base(camera, is_resumed, expected):
    """The exceptions are a recipe that disables it, and a resumed run that started without it."""
    model = {"base": str(SHIPPED / "model"), "conditions": {"second": {}} | camera}
    recipe = config.load(RecipeWithSecond, {"model": model, "phases": [{"stage": {"kind": "generator"}, "steps": 1}]})
    without_camera = config.load(ModelWithSecond, SHIPPED / "model/model.yaml", ["conditions={second: {}}"])
    assert list(origin.inherit(recipe, "", without_camera if is_resumed else None).model.conditions.active) == expected


@pytest.mark.parametrize(
    ("num_ranks", "options", "batch", "micro_batch"),
    [
        (1, [], 8, 8),
        (2, [], 8, 4),
        (6, [], 12, 2),
        (32, [], 32, 1),
        (1, ["batch=2"], 2, 8),
        (32, ["batch=64"], 64, 2),
        (32, ["parallel.micro_batch=2"], 64, 2),
        (32, ["parallel.sequence_parallel=4"], 8, 1),
    ],
)
def test_finetuning_adapts_batch_sizes_to_the_number_of_ranks_unless_the_user_set_them(
    num_ranks, options, batch, micro_batch
):
    recipe = finetuning.fit_to_ranks(recipes.train_recipe("finetune", options), num_ranks)

    assert (recipe.batch, recipe.parallel.micro_batch) == (batch, micro_batch)


@pytest.mark.slow
def test_finetuning_is_forecast_for_32_ranks(root, tmp_path):
    assert "Memory" in worldreel("train", root, tmp_path / "run", "--recipe=finetune", "--ranks=32", "--dry-run")


def test_finetuning_refuses_a_users_batch_that_leaves_ranks_idle(root, tmp_path):
    message = refusal("train", root, tmp_path / "run", "--recipe=finetune", "--ranks=32", "--set=batch=8", "--dry-run")

    assert "does not divide among 32 ranks" in message
