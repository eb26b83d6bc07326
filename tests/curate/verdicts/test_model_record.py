"""A 4-D model's untested vectors get the weight that the same model has earned, and every reader applies it."""

from dataclasses import replace

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.support import curation, jointed
from worldreel.curate.select import curate
from worldreel.shared.labels.pixel_filter import PixelFilter
from worldreel.shared.labels.weights import UNTESTED_CONFIDENCE, LabelWeights
from worldreel.shared.shards import exclusion_columns, kept


def model_row(clip_id, model="good", **scores):
    """Builds the index row of a clip with a model's vectors. They are tested if `scores` has their `error`."""
    scores = {"tested": 0.5 if "error" in scores else 0.0} | scores
    annotators = {"depth": model, "cameras": model, "flow": "flow", "motion": "motion"}
    return curation.row(clip_id, annotators=annotators, **{f"score_sf_model_{name}": x for name, x in scores.items()})


def select(folder, *shards, recipe=curation.ALL):
    curate(curation.write(folder, *shards), recipe)
    return {row["clip_id"]: row for row in pq.read_table(folder / "selection.parquet").to_pylist()}


@pytest.mark.parametrize(
    ("tested", "weight"),
    [
        ([], 0),
        ([{"error": 0.01}], 0.5),
        ([{"error": 0.45}], 0.25),
        ([{"error": 0.2, "bias": 0.5}], 0),
        ([{"error": 0.1}, {"error": 0.1}, {"error": 0.9}], 0.5),
        ([{"error": 0.1}, {"error": 0.9}, {"error": 0.9}], 0),
    ],
    ids=str,
)
def test_untested_clip_gets_the_weight_of_the_models_median_clip(tested, weight, tmp_path):
    others = ([model_row(f"tested{n}", **scores)] for n, scores in enumerate(tested))

    row = select(tmp_path, [model_row("plain")], *others)["plain"]

    assert row["untested_weight"] == weight
    assert row["keep"]
    assert ("scene_flow" in row["trusted"]) == (weight > 0)


def test_model_earns_nothing_for_another_model_or_for_its_own_worse_clip(tmp_path):
    good = [model_row(f"good{n}", error=0.01) for n in range(2)]

    rows = select(tmp_path, [*good, model_row("worse", error=0.5), model_row("other", "new"), curation.row("own")])

    assert [rows[name]["untested_weight"] for name in ("good0", "worse", "other", "own")] == [0.5, 0.25, 0, None]


def test_imported_vectors_earn_nothing_for_another_dataset(tmp_path):
    rows = select(tmp_path, [model_row("good", error=0.01), model_row("plain") | {"dataset": "other"}])

    assert rows["plain"]["untested_weight"] == 0


def test_resumed_run_notices_another_weight():
    rows = pa.RecordBatch.from_pylist([{"keep": True, "untested_weight": weight} for weight in (None, 0.25, 0.5)])

    assert len(set(exclusion_columns.further_fingerprints(rows, soft_weights=True, partial_clips=False))) == 3


def test_record_follows_the_users_thresholds(tmp_path):
    recipe = curation.curate_recipe(curation.ALL, ["checks.model_motion.sf_model_bias.exclude_above=0.6"])

    rows = select(tmp_path, [model_row("plain"), model_row("tested", error=0.2, bias=0.5)], recipe=recipe)

    assert rows["plain"]["untested_weight"] == 0.5


@pytest.mark.parametrize("weight", [0.0, 0.25])
def test_weights_and_the_masks_of_exports_follow_the_selection(weight):
    truth = jointed.scene(0, frames=9).clip
    confidence = np.where(truth.motion.dynamic, np.float32(UNTESTED_CONFIDENCE), np.float32(1))
    motion = replace(truth.motion, scene_flow_confidence=confidence[:-1], key_scene_flow_confidence=confidence[:-4:4])
    clip = truth.with_(motion=motion)
    row = {"num_frames": 9, "untested_weight": weight}
    exported = kept.apply_kept(clip, {"num_frames": 9} | exclusion_columns.for_index_row(row, all_instances=False))

    for stride in (1, 4):
        moving = motion.dynamic[:-stride:stride] & motion.steps(stride)[1]
        soft = kept.kept_exclusions(row)
        hard = replace(soft, pixels=PixelFilter(soft_weights=False))
        assert np.all(LabelWeights(clip, soft).scene_flow(stride).across[moving] == weight)
        assert np.all(LabelWeights(clip, hard).scene_flow(stride).across[moving] == (weight > 0))
        assert np.all(exported.motion.steps(stride)[1][moving] == (weight > 0))
