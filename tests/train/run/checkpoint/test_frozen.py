"""Checkpoints and the EMA hold only trained weights, and the frozen ones come from the right base model."""

import re
import shutil
from unittest.mock import patch

import huggingface_hub
import pytest
import torch
from safetensors.torch import load_file

from tests.support.training import tiny_bases
from tests.support.training.ranks import quick
from tests.support.training.runs import assert_equal, only_steps, saved_steps, snapshot, train, weights
from worldreel.shared.errors import InputError
from worldreel.train.config import ModelConfig, TextConfig
from worldreel.train.run.checkpoint import export, frozen, pins
from worldreel.train.run.checkpoint.record import TrainingHistory
from worldreel.train.saved import loading, saving

pytestmark = pytest.mark.slow

TRAINED_BY_LORA = r"lora_[AB]|patch_embed\.proj\.|proj_out\."


def lora_recipe(*phases, base="tiny", ema_decay=0.5):
    return quick(*phases, model={"base": str(base), "lora_rank": 2}, adam={"ema_decay": ema_decay})


def joint_phase(steps, *, freeze_backbone):
    return {"stage": {"kind": "joint", "freeze_backbone": freeze_backbone}, "steps": steps, "learning_rate": 0.01}


def saved_tensors(run):
    return load_file(run / "checkpoints" / f"{saved_steps(run)[-1]:08d}" / "rank-00000.safetensors")


def saving_all_weights():
    """Returns a patch with which a run saves its frozen weights too, as earlier releases did."""
    return patch.object(frozen, "identify", lambda *_: {})


def save_base(folder, seed):
    saving.save(loading.build(ModelConfig(seed=seed)), folder)
    return folder


def test_lora_checkpoint_and_ema_hold_exactly_the_trained_weights(small, tmp_path):
    recipe = lora_recipe(("generator", 1)).changed(phases=[joint_phase(1, freeze_backbone=True)])
    with only_steps():
        train(recipe, small, tmp_path)

    models = loading.build(recipe.model)
    trained = {f"dit.{name}" for name, _ in models.dit.named_parameters() if re.search(TRAINED_BY_LORA, name)}
    trained |= {f"dpt.heads.{name}" for name, _ in models.dpt.heads.named_parameters()}
    names = saved_tensors(tmp_path).keys()
    for group in ("model/", "ema/"):
        assert {name.removeprefix(group) for name in names if name.startswith(group)} == trained


def test_learned_positions_of_cogvideox_count_as_frozen_weights(tmp_path):
    base = tiny_bases.write("cogvideox", tmp_path)
    model = ModelConfig(base=str(base), text=TextConfig(dtype="float32"), lora_rank=2)
    for rank, is_frozen in (2, True), (0, False):
        recipe = quick(("generator", 1), model=model.changed(lora_rank=rank))
        names = frozen.identify(loading.build(recipe.model), TrainingHistory(recipe=recipe), None)
        assert ("dit.patch_embed.pos_embedding" in names) == is_frozen


@pytest.mark.parametrize("ema_decay", [None, 0.5])
def test_resumed_lora_run_ends_with_the_weights_of_a_run_that_saves_everything(small, tmp_path, ema_decay):
    """The first checkpoint has all weights, and the second only the trained ones."""
    reference, run = tmp_path / "reference", tmp_path / "run"
    with saving_all_weights():
        train(lora_recipe(("generator", 3), ema_decay=ema_decay), small, reference)
        with only_steps():
            train(lora_recipe(("generator", 1), ema_decay=ema_decay), small, run)

    with only_steps():
        train(lora_recipe(("generator", 2), ema_decay=ema_decay), small, run)
    assert not any("base_layer" in name for name in saved_tensors(run))
    train(lora_recipe(("generator", 3), ema_decay=ema_decay), small, run)

    assert_equal(weights(run), weights(reference))
    assert_equal(load_file(export.folder(run, 3) / "transformer" / loading.WEIGHTS), weights(reference))


def test_weights_survive_when_a_run_unfreezes_and_then_freezes_them(small, tmp_path):
    """In the end no phase trains the decoder's backbone, although the second step has changed it."""
    reference, run = tmp_path / "reference", tmp_path / "run"

    def train_step_by_step(folder):
        for steps, freeze_backbone in (1, True), (2, False), (3, True):
            phases = [joint_phase(steps, freeze_backbone=freeze_backbone)]
            with only_steps():
                train(lora_recipe(("joint", 1)).changed(phases=phases), small, folder)
        return load_file(export.folder(folder, 3) / "decoder" / loading.WEIGHTS)

    with saving_all_weights():
        expected = train_step_by_step(reference)

    assert_equal(train_step_by_step(run), expected)


def test_earlier_run_keeps_its_own_frozen_weights_if_its_unpinned_base_has_changed(small, tmp_path):
    base, run = save_base(tmp_path / "base", seed=1), tmp_path / "run"
    with saving_all_weights(), patch.object(pins, "pin_versions", lambda *_: {}), only_steps():
        train(lora_recipe(("generator", 1), base=base), small, run)
    original = load_file(base / "transformer" / loading.WEIGHTS)["transformer_blocks.0.ff.net.2.weight"].clone()

    save_base(base, seed=2)
    with only_steps():
        train(lora_recipe(("generator", 2), base=base), small, run)

    exported = load_file(export.folder(run, 2) / "transformer" / loading.WEIGHTS)
    assert torch.equal(exported["transformer_blocks.0.ff.net.2.weight"], original)


def assert_refused(message, small, run, base):
    """Expects that the run can neither resume nor export its checkpoint, but keeps its files and its model."""
    before = snapshot(run)
    with pytest.raises(InputError, match=message):
        train(lora_recipe(("generator", 2), base=base), small, run)
    with pytest.raises(InputError, match=message):
        export.folder(run, 1)

    assert snapshot(run) == before
    assert "is finished" in train(lora_recipe(("generator", 1), base=base), small, run).message
    loading.load(export.folder(run))


def test_run_is_refused_while_its_base_in_the_hub_cache_has_changed_or_is_gone(small, tmp_path, monkeypatch):
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)
    cached, run = tmp_path / "models--someone--base", tmp_path / "run"
    base = save_base(cached / "snapshots" / ("1" * 40), seed=1)
    (cached / "refs").mkdir()
    (cached / "refs" / "main").write_text(base.name)
    train(lora_recipe(("generator", 1), base="someone/base"), small, run)

    save_base(base, seed=2)
    assert_refused("frozen weights.*have changed.*Delete someone/base@1+ from the", small, run, "someone/base")
    shutil.rmtree(base)
    assert_refused("needs revision 1+ of someone/base.*HF_HOME", small, run, "someone/base")

    save_base(base, seed=1)
    assert train(lora_recipe(("generator", 2), base="someone/base"), small, run).step == 2


def test_run_is_refused_if_both_its_local_base_and_its_copy_are_gone(small, tmp_path):
    base, run = save_base(tmp_path / "base", seed=1), tmp_path / "run"
    train(lora_recipe(("generator", 1), base=base), small, run)
    shutil.rmtree(base)
    shutil.rmtree(run / pins.FOLDER)

    assert_refused("no longer holds that model. Restore one of the two folders", small, run, base)


def test_random_base_may_be_rounded_differently_but_not_drawn_differently(tmp_path):
    history = TrainingHistory(recipe=lora_recipe(("generator", 1)))
    models = loading.build(history.recipe.model)
    history.frozen_weights = frozen.identify(models, history, None)

    for weight in models.dit.parameters():
        weight.data *= 1 + 1e-6
    frozen.check_base(models, history, tmp_path)

    with pytest.raises(InputError, match="install the versions of worldreel and torch that started the run"):
        frozen.check_base(loading.build(history.recipe.model.changed(seed=1)), history, tmp_path)
