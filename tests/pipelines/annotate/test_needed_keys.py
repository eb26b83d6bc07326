"""A cluster that labels videos gets only the keys that the recipe and the videos need."""

from pathlib import Path

import pytest

from worldreel.pipelines import recipes
from worldreel.pipelines.annotate import needed_keys, pools
from worldreel.pipelines.dataset import manifest
from worldreel.pipelines.dataset.batch import Folders
from worldreel.pipelines.engine import keys, ray_pool
from worldreel.pipelines.sources import Entry

SERVER = "caption={kind: server, url: 'http://127.0.0.1:9/v1', model: m}"


@pytest.mark.parametrize(
    ("name", "options", "expected"),
    [
        ("embedded", [], set()),
        ("embedded", [SERVER], {"OPENAI_API_KEY"}),
        ("embedded", ["depth={kind: external, command: [python, depth.py]}"], {"HF_TOKEN"}),
        ("open", [], {"HF_TOKEN"}),
    ],
)
def test_a_recipe_needs_the_keys_of_its_annotators(name: str, options: list[str], expected: set[str]) -> None:
    assert needed_keys.for_annotators(recipes.annotate_recipe(name, options)) == expected


@pytest.mark.parametrize(
    ("uris", "expected"),
    [(["/a.mp4"], keys.NONE), (["s3://bucket/a.mp4"], keys.S3), (["/a.mp4", "/b.mp4"], keys.S3)],
    ids=["on a disk", "in a bucket", "more rows may follow"],
)
def test_a_list_needs_the_keys_of_the_buckets_that_it_may_name(
    uris: list[str], expected: frozenset[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(manifest, "FILE_VIDEOS", 2)
    source = str(tmp_path / "list.csv")
    setup = manifest.LabelingSetup.of(source, {}, {}, {})
    manifest.write(str(tmp_path / "manifest" / "a-000000.jsonl"), setup, [(0, Entry(uri=uri)) for uri in uris])

    assert needed_keys.for_videos(str(tmp_path), source) == expected


def test_the_pool_of_a_cluster_gets_the_keys_of_the_recipe_and_of_the_scratch_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ray_pool, "connect", lambda address: (None, False))
    monkeypatch.setattr(ray_pool.RayPool, "machines", lambda pool: [{"CPU": 2.0}])
    recipe = recipes.annotate_recipe("embedded", [SERVER])

    for artifacts, storage_keys in ((str(tmp_path), keys.NONE), ("s3://bucket/scratch", keys.S3)):
        folders = Folders(out=str(tmp_path), artifacts=artifacts)
        start = pools.make_pool_factory(recipe, str(tmp_path), folders, None, {}, inline=False, address="auto")
        assert start().keys == {"OPENAI_API_KEY", *storage_keys}
