"""The precedence of options: the user's value, the folder's saved value, the base model's value, the default."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support.command import refusal, terminal_output, worldreel
from worldreel.pipelines import recipes
from worldreel.pipelines.curate import decisions
from worldreel.shared import config
from worldreel.shared.errors import InputError
from worldreel.train.config import Decoder, ModelConfig, Phase, TrainRecipe
from worldreel.train.config.model import SHIPPED
from worldreel.train.saved import origin

BASE = str(SHIPPED / "model")
PHASES = [{"stage": {"kind": "decoder"}, "steps": 1}]
FOREGROUND = "phases.0.stage.decoding.scene_flow.foreground"
WAYS = ("--set", "file", "python")


def save(path: Path, options: Any) -> str:
    path.write_text(yaml.safe_dump(options))
    return str(path)


def with_model(way: str, folder: Path, **model: Any) -> TrainRecipe:
    if way == "--set":
        return recipes.train_recipe("tiny", [f"model.{name}={json.dumps(value)}" for name, value in model.items()])
    if way == "file":
        return recipes.train_recipe(save(folder / "my.yaml", {"phases": PHASES, "model": model}), [])
    return TrainRecipe(phases=(Phase(stage=Decoder(), steps=1),), model=ModelConfig().changed(**model)).changed(batch=1)


@pytest.mark.parametrize("way", WAYS)
def test_explicit_option_overrides_the_base_model_even_if_it_equals_the_default(way: str, tmp_path: Path) -> None:
    base = config.load(ModelConfig, Path(BASE, "model.yaml"))
    model = origin.inherit(with_model(way, tmp_path, base=BASE, sampling_steps=50, warp=False, upscale=1)).model

    assert (model.sampling_steps, model.warp, model.upscale) == (50, False, 1)
    assert (model.guidance, model.decoder, model.text) == (base.guidance, base.decoder, base.text)
    with pytest.raises(InputError, match="decoder does not match"):
        origin.inherit(with_model(way, tmp_path, base=BASE, decoder="tiny"))


@pytest.mark.parametrize("name", ["decoder", "small"])
def test_built_in_recipe_inherits_the_decoder_of_the_base_model(name: str) -> None:
    recipe = origin.inherit(recipes.train_recipe(name, [f"model.base={BASE}"]))
    assert recipe.model.decoder == config.load(ModelConfig, Path(BASE, "model.yaml")).decoder


def test_renderer_recipe_keeps_its_renderer_options_despite_the_base_model() -> None:
    model = origin.inherit(recipes.train_recipe("rooms-renderer", [f"model.base={BASE}"])).model
    assert (model.renderer, model.detail, model.warp) == (True, 2, False)


def test_printed_training_config_loads_back_and_still_inherits_from_a_base_model(tmp_path: Path) -> None:
    path = tmp_path / "my.yaml"
    expected = origin.inherit(recipes.train_recipe("tiny", [f"model.base={BASE}"]))

    path.write_text(worldreel("config", "train", f"--set=model.base={BASE}"))
    assert origin.inherit(recipes.train_recipe(str(path), [])) == expected

    path.write_text(worldreel("config", "train"))
    model = origin.inherit(recipes.train_recipe(str(path), [f"model.base={BASE}"])).model
    assert (model.decoder, model.text, model.sampling_steps) == (expected.model.decoder, expected.model.text, 50)


@pytest.fixture
def run(tmp_path: Path) -> str:
    """A training run that started with other values than today's defaults."""
    folder = tmp_path / "run"
    (folder / "checkpoints").mkdir(parents=True)
    options = [f"{FOREGROUND}=9", "phases.0.cooldown=0.5", "logging.every=3", "allow_other_selection=true"]
    (folder / "recipe.yaml").write_bytes(config.save(config.load(TrainRecipe, {"phases": PHASES}, options)))
    return str(folder)


def test_resumed_run_keeps_saved_options_that_the_user_omits(run: str, tmp_path: Path) -> None:
    file = save(tmp_path / "my.yaml", {"phases": PHASES})
    for recipe in recipes.recipe_of_run(run, file, []), recipes.recipe_of_run(run, None, [f"phases={PHASES}"]):
        assert (recipe.phases[0].stage.decoding.scene_flow.foreground, recipe.logging.every) == (9, 3)
    assert not recipes.recipe_of_run(run, file, []).allow_other_selection


def test_explicit_option_overrides_a_resumed_run_even_if_it_equals_the_default(run: str, tmp_path: Path) -> None:
    file = save(tmp_path / "my.yaml", {"phases": [*PHASES, *PHASES], "logging": {"every": 10}})
    recipe = recipes.recipe_of_run(run, file, [f"{FOREGROUND}=null"])
    assert (recipe.phases[0].stage.decoding.scene_flow.foreground, recipe.logging.every) == (None, 10)
    assert [phase.cooldown for phase in recipe.phases] == [0.5, 0]

    # A phase of another kind inherits nothing from the saved phase.
    other = recipes.recipe_of_run(run, file, ["phases.0.stage.kind=joint"])
    assert other.phases[0].cooldown == 0


@pytest.mark.slow
def test_resumed_annotation_keeps_saved_options_and_rejects_conflicting_ones(annotated: Path, tmp_path: Path) -> None:
    out = shutil.copytree(annotated / "data", tmp_path / "out")
    command = "annotate", annotated / "videos", out, "--inline", "--recipe"
    for recipe in (save(tmp_path / "my.yaml", {"cut": {"frames": 9}}), "embedded"):
        assert "Labeled 2 clips" in terminal_output(*command, recipe, code=1)  # three of its videos are unusable

    default = recipes.AnnotateRecipe().cut.frames
    assert "cut.frames: 9" in refusal(*command, save(tmp_path / "my.yaml", {"cut": {"frames": default}}))
    assert "another recipe (depth" in refusal(*command, "light")


def test_existing_dataset_keeps_its_saved_options_when_recipe_defaults_change(annotated: Path, tmp_path: Path) -> None:
    out = shutil.copytree(annotated / "data", tmp_path / "out")
    saved_recipe = recipes.annotate_recipe("open", ["motion.every=null", "depth.frames_at_once=1"])
    (out / "recipe.yaml").write_bytes(config.save(saved_recipe))
    current_recipe = recipes.annotate_recipe("open", [])

    assert recipes.with_saved_options(current_recipe, str(out)).model_dump() == saved_recipe.model_dump()
    assert recipes.with_saved_options(current_recipe, str(tmp_path / "new")).motion.every == 4


def test_printed_curation_config_explains_each_threshold_and_loads_back(tmp_path: Path) -> None:
    options = ["checks.body_size.size_error.exclude_above=null", "checks.image.nsfw.fail_above=0.5"]
    text = worldreel("config", "curate", *(f"--set={option}" for option in options))

    def comment_above(score: str) -> str:
        return text.partition(f"\n    {score}: ")[0].rpartition("]\n")[2]

    assert "fail_above: excludes cameras, depth" in comment_above("rigid_flow_px")
    assert "fail_below: drops the clip" in comment_above("rigid_flow_px")
    assert "fail_below, fail_above: drops the clip" in comment_above("dyn_ratio")
    assert "exclude_above: keeps the clip, and excludes its low-confidence depth" in comment_above("doubted_cover")
    assert "note_above: reports the clip as flagged" in comment_above("is_focal_weak")
    assert "training samples it less often" not in worldreel("config", "curate", "--set=keep=pass")

    (tmp_path / "my.yaml").write_text(text)
    assert recipes.curate_recipe(str(tmp_path / "my.yaml"), []) == recipes.curate_recipe("default", options)


@pytest.mark.parametrize(("options", "given"), [([], True), (["splits.given=auto"], "auto")])
def test_switching_the_curation_recipe_keeps_the_saved_splits_option_unless_overridden(
    tmp_path: Path, options: list[str], given: Any
) -> None:
    save(tmp_path / "selection.yaml", {"splits": {"given": True}})
    assert decisions.resolve(str(tmp_path), "default", options, None).recipe.splits.given == given
