"""The manual's examples keep every GPU busy, and options that do not are reported with a remedy that works."""

import re
from collections import Counter

import pytest

from tests.hosts import example
from worldreel.pipelines import recipes
from worldreel.pipelines.annotate import pools
from worldreel.pipelines.engine.workers.sizing import Machine

LARGE = [{"CPU": 128.0, "GPU": 8.0, "memory": 2.0**40}] * 4
MODEST = [{"CPU": 32.0, "GPU": 8.0, "memory": 2.0**38}] * 4
ONLY_A_HEAD = [{"CPU": 0.0}]


def count_workers_per_gpu(command: str, machines: list[Machine]) -> list[int]:
    """The number of workers of each GPU, for the options of a command."""
    (name,) = re.findall(r"--recipe (\S+)", command)
    workers = pools.workers(recipes.annotate_recipe(name, re.findall(r"--set (\S+)", command)), machines)
    return list(Counter(worker.group for worker in workers if worker.networks).values())


@pytest.mark.parametrize("machines", [LARGE, MODEST], ids=["large", "modest"])
@pytest.mark.parametrize("heading", [example.RAY, example.SLURM, "Other kinds of cluster"])
def test_cluster_commands_in_the_manual_give_each_of_32_gpus_at_least_four_workers(heading, machines, capsys):
    commands = [command for command in example.read_commands(heading) if re.search(r"annotate|slurm\.sh s3", command)]
    assert commands
    for command in commands:
        per_gpu = count_workers_per_gpu(command, machines)
        assert len(per_gpu) == 32
        assert min(per_gpu) >= 4
    assert capsys.readouterr().err == ""


def test_the_manual_states_the_number_of_workers():
    trial = next(command for command in example.read_commands(example.RAY) if "--limit" in command)
    assert f"that is {sum(count_workers_per_gpu(trial, LARGE))} workers" in example.PAGE.read_text()


@pytest.mark.parametrize(
    ("option", "machines", "problem"),
    [
        ("workers=3", LARGE, "Only 3 of 32 GPUs get workers"),
        ("workers=32", LARGE, "Each GPU gets only 1 worker,"),
        ("workers=576", LARGE, "Each GPU gets only 2 workers"),  # the others wait for GPUs that do not exist
        ("workers_per_gpu=1", MODEST, "Each GPU gets only 1 worker,"),
        ("share_networks=false", LARGE, "Each GPU gets only 2 workers"),
        ("cpus=64", LARGE, "Only 8 of 32 GPUs get workers"),
        ("workers=64", ONLY_A_HEAD, "Each GPU gets only 2 workers"),
    ],
)
def test_options_that_underuse_gpus_get_a_warning_whose_advice_fixes_them(option, machines, problem, capsys):
    command = f"--recipe open --set fleet.{option}"
    count_workers_per_gpu(command, machines)
    warning = capsys.readouterr().err
    assert warning.startswith(f"warning: {problem}")

    per_gpu = count_workers_per_gpu(f"{command} {warning.split('`')[1]}", machines)
    assert len(per_gpu) == 32
    assert min(per_gpu) >= 4
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(
    ("command", "machines"),
    [
        ("--recipe open --set fleet.workers_per_gpu=4", LARGE),
        ("--recipe open --set fleet.workers=1", [{"CPU": 16.0, "GPU": 1.0, "memory": 2.0**33}]),
        ("--recipe open", ONLY_A_HEAD),
        ("--recipe light --set fleet.workers=1", LARGE),
    ],
)
def test_no_idle_gpu_warning_is_printed_if_more_workers_would_not_help_or_fit(command, machines, capsys):
    count_workers_per_gpu(command, machines)
    assert capsys.readouterr().err == ""
