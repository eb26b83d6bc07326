"""Commands that load a run's model say which step it has, and whether the run has a newer one."""

import shutil
from unittest.mock import patch

import pytest

from tests.support.command import terminal_output, worldreel
from worldreel.shared.errors import InputError
from worldreel.train.config.model import SHIPPED
from worldreel.train.run.checkpoint import export

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def extended(trained, tmp_path_factory):
    """A run that finished at step 3, and whose extension has a checkpoint of step 4 but no model yet."""
    run = shutil.copytree(trained / "run", tmp_path_factory.mktemp("extended") / "run")
    with patch.object(export, "save", side_effect=InputError("stopped before the model is exported")):
        worldreel("train", trained / "data", run, "--set=phases.2.steps=2", code=1)
    return run


def use_model(command, model, out, *options) -> str:
    if command == "generate":
        options = (*options, "--image", SHIPPED / "room.png", "--prompt=a", "--steps=1")
    return " ".join(terminal_output(command, model, out, *options).split())


@pytest.mark.parametrize(("command", "folder"), [("generate", ""), ("publish", ""), ("publish", "model")])
def test_model_of_an_extended_run_is_reported_as_older_than_its_checkpoint(extended, tmp_path, command, folder):
    printed = use_model(command, extended / folder, tmp_path / "out")

    assert "Model: step 3" in printed
    assert "--step 4" in printed


def test_chosen_step_is_named_without_a_warning(extended, tmp_path):
    printed = use_model("publish", extended, tmp_path / "out", "--step=3", "--dry-run")

    assert "Model: step 3" in printed
    assert "--step 4" not in printed


def test_model_of_a_finished_run_is_named_without_a_warning(trained, tmp_path):
    printed = use_model("publish", trained / "run", tmp_path / "out", "--dry-run")

    assert "Model: step 3" in printed
    assert "newer" not in printed


def test_model_card_does_not_render_the_name_of_its_folder_as_markup(trained, tmp_path):
    printed = use_model("publish", trained / "run", tmp_path / "<img src=x> [a](b)", "--dry-run")

    assert r"# \<img src=x\> \[a\](b)" in printed
