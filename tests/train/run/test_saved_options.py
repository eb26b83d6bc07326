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
def test_a_recipe_in_python_continues_a_run_that_had_another_default(small, tmp_path):
    run = str(tmp_path / "run")
    train(config.load(TrainRecipe, RECIPE, [f"phases.0.{FOREGROUND}=9", "logging.tensorboard=false"]), str(small), run)
    assert "is finished" in train(RECIPE, str(small), run).message
    with pytest.raises(InputError, match="foreground=9"):
        train(config.load(TrainRecipe, RECIPE, [f"phases.0.{FOREGROUND}=null"]), str(small), run)


def test_a_sweep_keeps_what_is_not_set(tmp_path):
    began = sweep_recipe("default", [f"train.phases.0.{FOREGROUND}=9", "seeds=[3]"])
    (tmp_path / "sweep.json").write_text(json.dumps({"recipe": config.dump(began)}))
    assert sweep._with_saved_options(tmp_path, sweep_recipe("default", [])) == began
    assert sweep._with_saved_options(tmp_path, sweep_recipe("default", ["seeds=[0]"])) == began.changed(seeds=(0,))


@pytest.mark.parametrize("arm", ["frozen_backbone", "without_geometry_latent", "without_joint_equal_steps"])
def test_later_arms_get_the_options_of_an_existing_one_but_not_what_defines_it(tmp_path, arm):
    phases = [{"stage": {"kind": kind}, "steps": 1} for kind in ("generator", "decoder", "joint")]
    asked = config.load(TrainRecipe, {"phases": phases})
    began = config.load(TrainRecipe, asked, [f"phases.1.{FOREGROUND}=9", "model.decoder=small"])
    (tmp_path / f"{arm}-7" / "checkpoints").mkdir(parents=True)
    (tmp_path / f"{arm}-7" / "recipe.yaml").write_bytes(config.save(arms.recipe_of(began, arm, 7)))
    assert ablation._with_saved_options(tmp_path, asked) == began
