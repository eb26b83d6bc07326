"""A run survives what people do with its folder and with the spelling of its paths."""

import json
import os
import shutil
from pathlib import Path

import pytest

from tests.support.training import ranks
from tests.support.training.runs import events, saved_steps, train
from worldreel.pipelines import path_options
from worldreel.pipelines.api.clips import read_clips
from worldreel.shared import files
from worldreel.shared.files import paths
from worldreel.train import loop
from worldreel.train.run.checkpoint import export
from worldreel.train.run.request import Command

ONE_STEP = ranks.quick(("generator", 1))


@pytest.mark.slow
def test_checkpoints_may_link_to_another_disk(small, tmp_path):
    for name in ("run", "disk"):
        (tmp_path / name).mkdir()
    (tmp_path / "run" / "checkpoints").symlink_to(tmp_path / "disk")
    train(ONE_STEP, small, tmp_path / "run")
    assert os.listdir(tmp_path / "disk") == ["00000001"]


@pytest.mark.slow
@pytest.mark.parametrize("is_of_earlier_release", [False, True])
def test_user_file_in_a_model_subfolder_is_backed_up_when_the_model_is_replaced(small, tmp_path, is_of_earlier_release):
    train(ONE_STEP, small, tmp_path)
    record = tmp_path / "model" / "training.json"
    if is_of_earlier_release:
        delete_json_key(record, "files")
        delete_json_key(record, "checksums")
    added = tmp_path / "model" / "transformer" / "fp16.safetensors"
    added.write_bytes(b"mine")
    os.utime(added, (0, record.stat().st_mtime + 1))

    train(ranks.quick(("generator", 2)), small, tmp_path)

    assert [path.read_bytes() for path in (tmp_path / "from-model-1").rglob("*.*")] == [b"mine"]


@pytest.mark.slow
def test_repeated_back_to_command_rewinds_only_once_even_with_differently_spelled_paths(
    small, tmp_path, monkeypatch, caplog
):
    monkeypatch.chdir(small.parent)
    loop.train(ONE_STEP, small.name, str(tmp_path), back_to=0)

    monkeypatch.chdir(tmp_path)
    loop.train(ONE_STEP, f"{small}/", ".", back_to=0)

    assert len(events(tmp_path, "went_back")) == 1
    assert [record.levelname for record in caplog.records if "were discarded" in record.message] == ["WARNING"]


@pytest.mark.slow
@pytest.mark.parametrize("is_of_earlier_release", [False, True])
def test_edited_model_file_is_backed_up_when_the_model_is_replaced(small, tmp_path, is_of_earlier_release):
    train(ONE_STEP, small, tmp_path)
    record = tmp_path / "model" / "training.json"
    edited = tmp_path / "model" / "pipeline.py"
    edited.write_bytes(b"mine")
    if is_of_earlier_release:
        delete_json_key(record, "checksums")
    os.utime(edited, (0, record.stat().st_mtime + (1 if is_of_earlier_release else -1)))

    train(ranks.quick(("generator", 2)), small, tmp_path)

    assert [path.read_bytes() for path in (tmp_path / "from-model-1").rglob("*.*")] == [b"mine"]


@pytest.mark.slow
def test_backup_of_a_rewound_run_ignores_the_discarded_checkpoint_and_model(small, tmp_path, before_step):
    """The backup deletes nothing, so it still has step 4 after the run went back to step 2 and trained to step 3."""
    run, mirror = tmp_path / "run", tmp_path / "mirror"
    recipe = ranks.quick(("generator", 4), checkpoints={"every": 1})
    train(recipe, small, run)
    shutil.copytree(run, mirror)

    before_step[2] = lambda _, stop: stop.set()
    loop.train(recipe, str(small), str(run), back_to=2)
    shutil.copytree(run, mirror, dirs_exist_ok=True)
    assert export.folder(mirror).name == "model-3"

    before_step.clear()
    assert "Trained 4 steps" in train(recipe, small, mirror).message
    assert events(mirror, "start")[-1]["step"] == 3
    assert saved_steps(mirror) == [2, 3, 4]
    assert export.folder(mirror).name == "model"


@pytest.mark.slow
def test_tilde_expands_to_the_home_folder_in_training_paths_and_options(small, tmp_path, monkeypatch):
    home = tmp_path / "home"
    shutil.copytree(small, home / "out")
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.chdir(tmp_path)

    loop.train(
        ONE_STEP.changed(latent_cache="~/latents", reading={"workers": 0, "cache": "~/fetched"}), "~/out", "~/run"
    )
    loop.train(ONE_STEP.changed(model={"base": "~/run/model"}), "~/out", "~/second")

    assert {"run", "second", "latents", "fetched"} <= set(os.listdir(home))
    assert not list(tmp_path.rglob("~"))
    for kept in (False, True):
        assert list(read_clips("~/out", kept=kept, labels=[]))


def test_a_folder_that_is_named_with_a_tilde_is_not_the_home_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    files.write_whole(paths.of("./~") / "a.txt", b"here")
    assert os.listdir(tmp_path) == ["~"]
    assert [files.read_bytes(uri) for uri in files.list_files("*/a.txt")] == [b"here"]


def test_commands_are_equal_if_their_paths_resolve_to_the_same_files():
    first = Command.from_arguments(["out"], "run", "run/recipe.yaml", ["model.base=a"], 2)
    assert Command.from_arguments(["out"], "run", "./run/recipe.yaml", [f"model.base={Path.cwd()}/a"], 2).repeats(first)
    assert not Command.from_arguments(["out"], "run", "run/recipe.yaml", ["model.base=b"], 2).repeats(first)
    assert not Command.from_arguments(["other/out"], "run", "run/recipe.yaml", ["model.base=a"], 2).repeats(first)


def test_resumed_run_keeps_the_saved_spelling_of_its_base_model_path():
    saved, same, other = (ONE_STEP.changed(model=ONE_STEP.model.changed(base=base)) for base in ("a", "./a/", "b"))
    assert path_options.with_saved_path_spelling(saved, same) == saved
    assert path_options.with_saved_path_spelling(saved, other) == other


def delete_json_key(path, key):
    content = json.loads(path.read_text())
    del content[key]
    path.write_text(json.dumps(content))
