"""What the index knows of each dynamic instance, from exact labels."""

import numpy as np
import pytest

from tests.support import scene
from worldreel.curate import measure
from worldreel.shared import shards
from worldreel.shared.labels import instances


def test_object_summaries_match_the_true_size_path_and_rotation() -> None:
    """The scene has four swaying boxes with edges of 1 m, which rotate by 1.2° and 0.5° per frame about two axes."""
    clip = scene.clip("many_moving", frames=9, height=96, width=128, focal=120.0)
    assert clip.motion is not None
    assert clip.motion.instances is not None

    summaries = instances.dynamic_instances(clip)

    assert sorted(instance.id for instance in summaries) == [1, 2, 3, 4]
    assert summaries[0].share == max(instance.share for instance in summaries)
    for instance in summaries:
        mask = clip.motion.instances == instance.id
        assert instance.share == pytest.approx(mask.mean((1, 2)).max())
        assert (instance.first, instance.last) == (0, 8)
        assert instance.rigid == pytest.approx(1, abs=1e-3)
        assert instance.rotation_deg == pytest.approx(8 * np.hypot(1.2, 0.5), rel=0.15)
        steps = [np.linalg.norm(clip.motion.scene_flow[t][mask[t]].mean(0)) for t in range(8)]
        assert instance.path_length == pytest.approx(sum(steps), rel=0.15)
        assert instance.size is not None
        assert 0.8 < instance.size < 1.8
        assert len(instance.path) == 3
        left, top, right, bottom = instance.box
        assert 0 <= left < right <= 1
        assert 0 <= top < bottom <= 1


def test_curation_scores_report_the_number_and_size_of_moving_objects() -> None:
    clip = scene.tiny("lateral")
    scores = measure.scores(clip)
    assert scores["num_dynamic_instances"] == 1
    assert scores["largest_dynamic_share"] == pytest.approx(instances.dynamic_instances(clip)[0].share)


def test_shard_index_lists_moving_objects(tmp_path) -> None:
    clip = scene.tiny("lateral")

    shards.write_shard(str(tmp_path), "a", [(clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip))])

    (row,) = next(iter(shards.iter_index(str(tmp_path)))).to_pylist()
    (instance,) = row["instances"]
    assert (instance["id"], len(instance["path"])) == (1, 3)
