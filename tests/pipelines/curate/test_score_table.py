"""All scores of a dataset load in one call, although its indexes have different columns."""

import pandas
import pytest

from tests.support import scene
from tests.support.command import worldreel
from worldreel.curate import measure
from worldreel.curate.report import gallery
from worldreel.shared import shards
from worldreel.shared.shards import selection

pytestmark = pytest.mark.slow


def add_shard(out, name, **scores):
    clip = scene.tiny(name)
    clip = clip.with_(scores=measure.scores(clip) | scores)
    items = [(clip.id, shards.encode(clip, shards.Store(codec="plain")), shards.index_row(clip))]
    shards.write_shard(out / "shards", name, items)
    return clip


def curate_and_load(out):
    worldreel("curate", out, "--set", "report.previews=0")
    return pandas.read_parquet(out / "report" / "scores.parquet").set_index("clip_id")


def test_table_has_the_scores_of_every_shard_and_follows_the_dataset(tmp_path):
    first = add_shard(tmp_path, "dolly", only_first=1.0)
    assert list(curate_and_load(tmp_path).index) == [first.id]
    second = add_shard(tmp_path, "orbit", only_second=2.0)

    table = curate_and_load(tmp_path)

    assert set(table) == {f"score.{name}" for name in (*first.scores, *second.scores)}
    for clip in (first, second):
        expected = {f"score.{name}": value for name, value in clip.scores.items()}
        assert table.loc[clip.id].dropna().to_dict() == pytest.approx(expected)


def test_scores_of_a_removed_clip_are_deleted(tmp_path):
    clip = add_shard(tmp_path, "dolly")
    curate_and_load(tmp_path)

    with selection.write(tmp_path) as target:
        gallery.withdraw(target, {clip.id})

    assert not (tmp_path / "report" / "scores.parquet").exists()
