"""What the index knows of each dynamic instance, from exact labels."""

import numpy as np
import pytest
from pyarrow import parquet

from tests.support import scene
from worldreel.curate import measure
from worldreel.shared import shards
from worldreel.shared.labels import instances


def test_position_trajectory_and_size_are_the_worlds() -> None:
    """Boxes with edges of a meter sway, and rotate by 1.2 and 0.5 degrees a frame about two axes."""
    clip = scene.clip("many_moving", frames=9, height=96, width=128, focal=120.0)
    assert clip.motion is not None
    assert clip.motion.instances is not None
    found = instances.dynamic_instances(clip)
    assert sorted(instance.id for instance in found) == [1, 2, 3, 4]
    assert found[0].share == max(instance.share for instance in found)
    for instance in found:
        own = clip.motion.instances == instance.id
        assert instance.share == pytest.approx(own.mean((1, 2)).max())
        assert (instance.first, instance.last) == (0, 8)
        assert instance.rigid == pytest.approx(1, abs=1e-3)
        assert instance.rotation_deg == pytest.approx(8 * np.hypot(1.2, 0.5), rel=0.15)
        steps = [np.linalg.norm(clip.motion.scene_flow[t][own[t]].mean(0)) for t in range(8)]
        assert instance.path_length == pytest.approx(sum(steps), rel=0.15)
        assert instance.size is not None
        assert 0.8 < instance.size < 1.8
        assert len(instance.path) == 3
        left, top, right, bottom = instance.box
        assert 0 <= left < right <= 1
        assert 0 <= top < bottom <= 1


def test_the_index_and_curate_know_them(tmp_path) -> None:
    clip = scene.tiny("lateral")
    scores = measure.scores(clip)
    assert scores["num_dynamic_instances"] == scores["num_movers"] == 1
    assert scores["largest_dynamic_share"] == pytest.approx(instances.dynamic_instances(clip)[0].share)
    shards.write_shard(str(tmp_path), "a", [(clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip))])
    (row,) = next(iter(shards.iter_index(str(tmp_path)))).to_pylist()
    (found,) = row["instances"]
    (former,) = row["things"]
    assert (found["id"], len(found["path"])) == (1, 3)
    assert (former["number"], former["way"], former["turn_deg"]) == (1, found["path_length"], found["rotation_deg"])


def test_an_index_with_the_former_names_is_read_under_the_present_ones(tmp_path) -> None:
    clip = scene.tiny("lateral").with_(scores={"num_movers": 1.0})
    items = [(clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip)), ("x", {}, {"status": "failed"})]
    shards.write_shard(str(tmp_path), "a", items)
    names = ["instances", "score.num_dynamic_instances"]
    written = parquet.read_table(tmp_path / "a.parquet")
    assert written["instances"][0][0]["id"].as_py() == written[names[1]][0].as_py() == 1
    parquet.write_table(written.drop_columns(names), tmp_path / "a.parquet")
    (table,) = shards.iter_index(str(tmp_path), names)
    assert table.to_pylist() == written.select(names).to_pylist()


def test_a_shard_may_hold_clips_that_an_earlier_release_annotated(tmp_path) -> None:
    row = shards.index_row(scene.tiny("lateral"))
    earlier = {name: value for name, value in row.items() if name != "instances"} | {"things": [{"number": 7}]}
    shards.write_shard(str(tmp_path), "a", [("old", {}, earlier | {"clip_id": "old"}), (row["clip_id"], {}, row)])
    rows = parquet.read_table(tmp_path / "a.parquet").to_pylist()
    assert [(one["instances"][0]["id"], one["things"][0]["number"]) for one in rows] == [(7, 7), (1, 1)]
