"""An existing run keeps the options that a later request leaves out, also in Python, in a sweep and in an ablation."""

import json

import pytest

from worldreel.pipelines.evaluate.experiments import ablation, arms, sweep
from worldreel.pipelines.evaluate.experiments.sweep_points import sweep_recipe
from worldreel.shared import config
from worldreel.shared.errors import InputError
from worldreel.train.config import Decoder, Phase, Reading, Size, TrainRecipe
from worldreel.train.loop import train

FOREGROUND = "stage.decoding.scene_flow.foreground"
RECIPE = TrainRecipe(
    batch=1,
    sizes=(Size(frames=9, height=16, width=16),),
    phases=(Phase(stage=Decoder(), steps=1),),
    reading=Reading(workers=0),
    preflight=False,
)


@pytest.mark.slow
@pytest.mark.usefixtures("without_plots")
def test_resuming_from_python_keeps_the_saved_values_of_options_that_the_recipe_does_not_set(small, tmp_path):
    run = str(tmp_path / "run")
    train(config.load(TrainRecipe, RECIPE, [f"phases.0.{FOREGROUND}=9", "logging.tensorboard=false"]), str(small), run)

    assert "is finished" in train(RECIPE, str(small), run).message
    with pytest.raises(InputError, match="foreground=9"):
        train(config.load(TrainRecipe, RECIPE, [f"phases.0.{FOREGROUND}=null"]), str(small), run)


def test_resumed_sweep_keeps_its_saved_options_unless_overridden(tmp_path):
    saved = sweep_recipe("default", [f"train.phases.0.{FOREGROUND}=9", "seeds=[3]"])
    (tmp_path / "sweep.json").write_text(json.dumps({"recipe": config.dump(saved)}))
    assert sweep._with_saved_options(tmp_path, sweep_recipe("default", [])) == saved
    assert sweep._with_saved_options(tmp_path, sweep_recipe("default", ["seeds=[0]"])) == saved.changed(seeds=(0,))


@pytest.mark.parametrize("arm", ["frozen_backbone", "without_geometry_latent", "without_joint_equal_steps"])
def test_resumed_ablation_inherits_the_saved_options_except_the_ablated_ones(tmp_path, arm):
    phases = [{"stage": {"kind": kind}, "steps": 1} for kind in ("generator", "decoder", "joint")]
    requested = config.load(TrainRecipe, {"phases": phases})
    saved = config.load(TrainRecipe, requested, [f"phases.1.{FOREGROUND}=9", "model.decoder=small"])
    (tmp_path / f"{arm}-7" / "checkpoints").mkdir(parents=True)
    (tmp_path / f"{arm}-7" / "recipe.yaml").write_bytes(config.save(arms.make_arm_recipe(saved, arm, 7)))

    assert ablation._with_saved_options(tmp_path, requested) == saved
