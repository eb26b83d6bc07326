"""All scores of a dataset load in one call, although its indexes have different columns."""

import shutil

import pandas
import pytest

from tests.support import scene
from tests.support.command import worldreel
from worldreel.curate import measure
from worldreel.curate.report import gallery
from worldreel.shared import shards
from worldreel.shared.shards import selection

pytestmark = pytest.mark.slow


def add_shard(out, name, without=None, **scores):
    clip = scene.tiny(name)
    clip = clip.with_(scores={key: value for key, value in measure.scores(clip).items() if key != without} | scores)
    items = [(clip.id, shards.encode(clip, shards.Store(codec="plain")), shards.index_row(clip))]
    shards.write_shard(out / "shards", name, items)
    return clip


def load(out):
    return pandas.read_parquet(out / "report" / "scores.parquet").set_index("clip_id")


def curate_and_load(out):
    worldreel("curate", out, "--set", "report.previews=0")
    return load(out)


def test_table_has_the_scores_of_every_shard_and_follows_the_dataset(tmp_path):
    first = add_shard(tmp_path, "dolly", only_first=1.0)
    assert list(curate_and_load(tmp_path).index) == [first.id]
    second = add_shard(tmp_path, "orbit", only_second=2.0)

    table = curate_and_load(tmp_path)

    assert set(table) == {f"score.{name}" for name in (*first.scores, *second.scores)}
    for clip in (first, second):
        expected = {f"score.{name}": value for name, value in clip.scores.items()}
        assert table.loc[clip.id].dropna().to_dict() == pytest.approx(expected)


def test_only_the_scores_of_a_removed_clip_are_deleted(tmp_path):
    removed, other = add_shard(tmp_path, "dolly"), add_shard(tmp_path, "orbit")
    before = curate_and_load(tmp_path)

    with selection.write(tmp_path) as target:
        gallery.withdraw(target, {removed.id})

    pandas.testing.assert_frame_equal(load(tmp_path), before.loc[[other.id]])

    table = tmp_path / "report" / "scores.parquet"
    table.write_bytes(table.read_bytes()[:-9])
    with selection.write(tmp_path) as target:
        gallery.withdraw(target, {other.id})
    assert not table.exists()


def test_table_gets_the_scores_that_are_added_later(tmp_path):
    clip = add_shard(tmp_path, "dolly", without="fb_ok")
    assert "score.fb_ok" not in curate_and_load(tmp_path)

    worldreel("tools", "score", tmp_path)

    assert load(tmp_path).loc[clip.id, "score.fb_ok"] == pytest.approx(measure.scores(clip)["fb_ok"])


def test_copy_without_the_hidden_record_keeps_its_table_current(tmp_path):
    removed, other = add_shard(tmp_path, "dolly"), add_shard(tmp_path, "orbit")
    curate_and_load(tmp_path)
    shutil.rmtree(tmp_path / ".worldreel")

    with selection.write(tmp_path) as target:
        gallery.withdraw(target, {removed.id})

    assert list(load(tmp_path).index) == [other.id]


def test_scores_are_added_while_curate_is_at_work(tmp_path):
    clip = add_shard(tmp_path, "dolly", without="fb_ok")
    curate_and_load(tmp_path)

    with selection.write(tmp_path):
        worldreel("tools", "score", tmp_path)

    assert curate_and_load(tmp_path).loc[clip.id, "score.fb_ok"] > 0
