"""Models, checkpoints and options of 4adf171, which called the renderer `painter`."""

# pyright: reportOptionalMemberAccess=false
# generated clips have all labels

import json
import tarfile
from pathlib import Path

import numpy as np
import pytest
import torch
import yaml
from safetensors.torch import load_file, save_file

from tests.support import scene
from tests.support.networks import filling
from worldreel.pipelines import recipes
from worldreel.shared.errors import InputError
from worldreel.train.config import Rendering
from worldreel.train.experiments.renderer.network import Renderer
from worldreel.train.generate.sampling import generate
from worldreel.train.run.checkpoint import checkpoints
from worldreel.train.run.checkpoint.checkpoints import Checkpoints
from worldreel.train.saved import loading, upgrade

RELEASE = Path(__file__).parents[2] / "released" / "4adf171.tar.xz"


def released_name(name: str) -> str:
    old_names = (old + name.removeprefix(new) for old, new in upgrade._RENDERER_NAMES.items() if name.startswith(new))
    return next(old_names, name)


@pytest.fixture(scope="module")
def model(tmp_path_factory) -> Path:
    """The folder of a tiny model from an earlier release, plus deterministic renderer weights under their old names."""
    folder = tmp_path_factory.mktemp("released")
    with tarfile.open(RELEASE) as tar:
        tar.extractall(folder, filter="data")
    model = folder / "4adf171" / "run" / "model"
    options = (model / "model.yaml").read_text()
    (model / "model.yaml").write_text(options.replace("painter: false\ndetail: 1", "painter: true\ndetail: 2"))

    shapes = {released_name(name): tuple(value.shape) for name, value in Renderer(32, 16, 8).state_dict().items()}
    weights = {name: torch.from_numpy(filling.value(name, shape, gain=0.5)) for name, shape in shapes.items()}
    (model / "painter").mkdir()
    save_file(weights, model / "painter" / loading.WEIGHTS)
    return model


@pytest.mark.slow
def test_model_from_an_earlier_release_still_generates_the_same_clip(model):
    """The numbers are those that 4adf171 generates with this model."""
    image = scene.tiny("orbit").rgb[0]
    clip = generate(loading.load(model), image, "a room", frames=17, height=32, width=64, steps=1, guidance=1.0)
    last = clip.rgb[-1], clip.depth.z[-1], clip.motion.dynamic[-1], clip.flow.forward[-1], clip.motion.scene_flow[-1]
    assert [np.abs(array).mean() for array in last] == pytest.approx(
        [127.32, 1.0003, 0.0019531, 0.24022, 5.3888e-05], rel=2e-3
    )


@pytest.mark.slow
def test_finetuning_loads_the_renderer_weights_of_the_base_and_rejects_another_resolution(model):
    loaded = loading.load(model)
    config = loaded.config.changed(base=str(model))
    base_state = loaded.renderer.state_dict()

    assert all(
        torch.equal(value, base_state[name]) for name, value in loading.build(config).renderer.state_dict().items()
    )
    with pytest.raises(InputError, match=r"is not a renderer for model\.detail=1"):
        loading.build(config.changed(detail=1))


def test_checkpoint_with_old_renderer_parameter_names_is_restored(model, tmp_path):
    released = load_file(model / "painter" / loading.WEIGHTS)
    tensors = {f"model/painter.{name}": value for name, value in released.items()}
    save_file(tensors, tmp_path / "rank-00000.safetensors", metadata={"rows": json.dumps(dict.fromkeys(tensors, 0))})
    checkpoints._write_state(tmp_path, {"ranks": 1})
    renderer = Renderer(32, 16, 8)

    Checkpoints.restore(tmp_path, {"renderer": renderer}, None, {})

    assert torch.equal(renderer.geometry_head.pose_out.weight, released["surveyor.path.weight"])


def test_old_names_of_renderer_options_are_accepted_in_a_file(tmp_path):
    stage = "{kind: painter, ways_weight: 0.5, outline_weight: 3}"
    options = recipes.TRAIN["tiny"].model_dump(mode="json")
    options["model"]["painter"] = True
    options["phases"][2]["stage"] = yaml.safe_load(stage)
    (tmp_path / "old.yaml").write_text(yaml.safe_dump(options))

    recipe = recipes.train_recipe(str(tmp_path / "old.yaml"), [])

    assert recipe.model.renderer
    assert recipe.phases[2].stage == Rendering(track_weight=0.5, mask_weight=3)
