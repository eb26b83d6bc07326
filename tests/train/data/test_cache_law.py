"""A latent cache never changes the weights. The expected weights are those of the same run without a cache."""

import hashlib
from pathlib import Path

import pytest
import yaml

from tests.support.training import reimported, runs
from worldreel.pipelines import recipes

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]  # the first test trains for all

ROOT = Path(__file__).parents[3]
REDUNDANT = ("tiny", "rooms", "rooms-decoder")
"""With tiny networks, `small` has the stages, base and reader of the first, and `rooms-arms` those of the others."""
RECIPES = [name for name in (*recipes.TRAIN, recipes.FINETUNE) if name not in REDUNDANT]
CASES = [*(f"{name}+camera+key_activity" for name in RECIPES), "paper+activity", "paper+camera"]
"""Each case names a recipe, and the conditions that it inherits from its base model."""
PLUGIN = """
from activity_condition import Activity

class KeyActivity(Activity):
    needs_all_frames = False
"""
ENTRY_POINTS = """
[worldreel.conditions]
activity = activity_condition:Activity
key_activity = key_activity:KeyActivity
"""


@pytest.fixture(scope="module")
def trained_cases(tmp_path_factory):
    """Trains every case with and without a latent cache, in a process that has the condition plug-ins installed."""
    folder = tmp_path_factory.mktemp("cache_law")
    package = folder / "site" / "conditions-1.dist-info"
    package.mkdir(parents=True)
    (package / "METADATA").write_text("Name: conditions\nVersion: 1\n")
    (package / "entry_points.txt").write_text(ENTRY_POINTS)
    (folder / "site" / "key_activity.py").write_text(PLUGIN)

    path = folder / "site", ROOT / "examples" / "plugins"
    reimported.run("tests.support.training.cache_law", folder, CASES, path=path, folder=folder)
    return folder


def hash_last_checkpoint(run_folder):
    """Hashes the last checkpoint's weights. They have full precision, which an exported model may not have."""
    tensor_files = sorted(max((run_folder / "checkpoints").glob("0*")).glob("*.safetensors"))
    assert tensor_files
    return [hashlib.sha256(path.read_bytes()).hexdigest() for path in tensor_files]


@pytest.mark.parametrize("case", CASES)
def test_latent_cache_changes_neither_losses_nor_trained_weights(trained_cases, case):
    plain = trained_cases / case / "plain"
    cached = trained_cases / case / "cached"
    conditions = yaml.safe_load((cached / "recipe.yaml").read_text())["model"]["conditions"]

    assert {name for name, options in conditions.items() if options} == set(case.split("+")[1:])
    assert runs.losses(cached) == runs.losses(plain)
    assert hash_last_checkpoint(cached) == hash_last_checkpoint(plain)


def test_recipes_fill_the_latent_cache_unless_they_need_pixels(trained_cases):
    without_entries = {case.partition("+")[0] for case in CASES if not any((trained_cases / case).rglob("*.clip"))}

    assert without_entries == {"rooms-vae", "rooms-renderer"}
