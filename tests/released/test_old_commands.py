"""Every command of a release keeps working under its spelling, though `--help` shows most of them in a group."""

import re

import pytest
import typer

from tests.support.command import refusal, worldreel
from worldreel.pipelines import cli

GROUPS = {
    "tools": (
        "caption",
        "embed",
        "score",
        "datasets",
        "check-cluster",
        "cache-text",
        "weights list",
        "weights fetch",
        "weights check",
    ),
    "evaluate": ("audit", "calibrate", "ablate", "sweep"),
}


@pytest.fixture(scope="module")
def root():
    return typer.main.get_command(cli.app)


def find(command, words: str):
    for word in words.split():
        command = command.commands[word]
    return command


@pytest.mark.parametrize(("group", "old"), [(group, old) for group, names in GROUPS.items() for old in names])
def test_old_command_names_are_hidden_aliases_of_the_grouped_commands(root, group: str, old: str):
    released = find(root, old)
    grouped = find(root, f"{group} {old}")
    assert (released.help, [option.opts for option in released.params]) == (
        grouped.help,
        [option.opts for option in grouped.params],
    )
    assert find(root, old.split()[0]).hidden
    assert not find(root, f"{group} {old.split()[0]}").hidden


def test_old_command_names_still_run():
    assert worldreel("datasets", "sintel") == worldreel("tools", "datasets", "sintel") != ""
    assert "OUT is empty" in refusal("score", "")


def test_help_lists_annotate_curate_and_train_in_its_first_panel():
    panels = re.sub(r"\x1b\[[\d;]*m", "", worldreel("--help")).split("╭")[2:]  # after the usage and the options
    names = [re.findall(r"^│ (\w\S*)", panel, re.MULTILINE) for panel in panels]
    assert names[0] == ["annotate", "curate", "train"]
    assert sum(map(len, names)) <= 14
