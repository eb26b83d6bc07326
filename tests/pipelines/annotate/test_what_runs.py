"""A cluster runs what the user meant: on its GPUs, with one revision of each network, after an honest check."""

import re

import pytest

from tests.support.workers import quick
from tests.support.workers.threads import run_annotate
from worldreel.annotate.flow.sea_raft import SeaRaft
from worldreel.annotate.networks import weights
from worldreel.pipelines import recipes
from worldreel.pipelines.annotate import cluster_check, pools, preflight
from worldreel.pipelines.engine.cluster.machines import Answer
from worldreel.shared import config, files
from worldreel.shared.errors import InputError

OPEN = recipes.ANNOTATE["open"]


def test_idle_gpu_warning_suggests_options_that_turn_a_cpu_recipe_into_the_gpu_recipe(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "-1")
    cpu_recipe = recipes.annotate_recipe("open", recipes.cpu_fallback_overrides("open"))
    (tmp_path / "recipe.yaml").write_text(config.dump(cpu_recipe))
    saved_overrides = recipes.cpu_fallback_overrides("open", str(tmp_path), on_cluster=True)

    preflight.check_device(recipes.annotate_recipe("open", saved_overrides), on_cluster=True)

    (advice,) = re.findall(r"GPU stays idle; .*`--redo --set (.*)`", capsys.readouterr().err)
    assert recipes.annotate_recipe("open", [*saved_overrides, *advice.split(" --set ")]) == OPEN


@pytest.mark.parametrize(("cpus", "needs_gpus"), [(0.0, False), (4.0, True)])
def test_a_cluster_without_workers_is_not_ready(cpus, needs_gpus, capsys):
    with pytest.raises(InputError, match="no worker was checked"):
        cluster_check.report({"head": Answer(cpus, 0.0, [])}, needs_gpus=needs_gpus)
    assert "ready" not in capsys.readouterr().out


@pytest.mark.slow
def test_dataset_keeps_its_first_hub_revision_of_the_weights_until_the_user_sets_another(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(pools, "_WORKER", "tests.support.workers.quick:QuickWorker")
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    recipe = quick.recipe().changed(flow=SeaRaft(gpus=0))
    (network,) = recipe.flow.networks()
    cache = tmp_path / f"models--{network.source.replace('/', '--')}"

    for seed, revision in enumerate(("a" * 40, "b" * 40)):
        monkeypatch.setattr(weights, "_pinned", {})  # as in a new process
        files.write_whole(cache / "snapshots" / revision / network.file, b"")
        files.write_whole(cache / "refs" / "main", revision.encode())
        video = quick.video(tmp_path / "in" / f"{seed}.mp4", seed)
        run_annotate(video.parent, tmp_path / "out", recipe, inline=True, start_pool=None)
        assert weights.get(network).parent.name == "a" * 40

    run_annotate(video.parent, tmp_path / "out", recipe, inline=True, start_pool=None, redo=True)
    warnings = capsys.readouterr().err
    assert f"keeps the revision {'a' * 40}" in warnings
    assert "--set flow.revision=" in warnings

    updated_recipe = recipe.changed(flow=recipe.flow.changed(revision="b" * 40))
    run_annotate(video.parent, tmp_path / "out", updated_recipe, inline=True, start_pool=None, redo=True)
    assert weights.get(updated_recipe.flow.networks()[0]).parent.name == "b" * 40
    assert updated_recipe.plan.keys()["flow"] != recipe.plan.keys()["flow"]
