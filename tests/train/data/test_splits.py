"""Training uses the validation and test splits only if the recipe lists them, and then it warns."""

import pyarrow.parquet as pq
import pytest
import yaml

from tests.support.command import ONE_STEP_EACH, worldreel
from tests.support.training import runs
from worldreel.pipelines import recipes


def test_no_built_in_or_printed_recipe_lists_a_held_out_split():
    assert {recipe.splits for recipe in recipes.TRAIN.values()} == {("train",)}
    assert yaml.safe_load(worldreel("config", "train"))["splits"] == ["train"]


@pytest.mark.slow
@pytest.mark.parametrize("splits", [["train"], ["train", "validation"]])
def test_training_records_its_splits_and_their_clips_and_warns_about_held_out_ones(root, tmp_path, splits):
    size = "--set=sizes=[{frames: 9, height: 16, width: 32}]"

    worldreel("train", root, tmp_path, *ONE_STEP_EACH, size, f"--set=splits={splits}")

    rows = pq.read_table(root / "selection.parquet").to_pylist()
    trained_on = pq.read_table(tmp_path / "trained-on.parquet")["clip_id"].to_pylist()
    assert trained_on == [row["clip_id"] for row in rows if row["split"] in splits]
    assert bool(runs.events(tmp_path, "held_out_splits")) == ("validation" in splits)
    assert list(recipes.recipe_of_run(str(tmp_path), "tiny", []).splits) == splits
