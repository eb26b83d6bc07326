"""`worldreel config` without a command: the short form."""

import os
import re
import subprocess
import sys

import pytest

from tests.support.command import refusal, worldreel
from worldreel.pipelines import recipes

LOAD = {"annotate": recipes.annotate_recipe, "curate": recipes.curate_recipe, "train": recipes.train_recipe}


def test_config_summary_lists_valid_options_with_their_default_values_and_descriptions():
    _, *sections = worldreel("config").split("\n\n")

    count = 0
    for section in sections:
        command, recipe = re.match(r"(\w+), with the values of the recipe (\w+):", section).groups()
        settings = re.findall(r"^  (\S+=.+?)  +[A-Z]", section, re.M)
        assert len(settings) == len(re.findall(r"^  \S", section, re.M))
        assert LOAD[command](recipe, settings) == LOAD[command](recipe, [])
        count += len(settings)

    assert len(sections) == len(LOAD)
    assert 15 <= count <= 25


def test_the_full_listing_needs_a_command():
    assert "recycle_after" in worldreel("config", "annotate")
    assert "need a command" in refusal("config", "--recipe=open")


@pytest.mark.slow
def test_printed_config_preserves_non_ascii_values_on_an_ascii_terminal(tmp_path):
    command = [sys.executable, "-m", "worldreel.pipelines.cli", "config", "curate", "--set=keep_list=é.txt"]
    done = subprocess.run(command, env=os.environ | {"PYTHONIOENCODING": "ascii"}, capture_output=True, check=True)
    (tmp_path / "MY.YAML").write_text(done.stdout.decode("ascii"))
    assert recipes.curate_recipe(str(tmp_path / "MY.YAML"), []).keep_list == "é.txt"
