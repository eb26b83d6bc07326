"""`score`, `caption` and `embed` write their values through `IndexUpdates`."""

from contextlib import closing
from pathlib import Path

import pytest

from worldreel.shared import shards
from worldreel.shared.shards import current

NEVER = float("inf")


def write_dataset(folder: Path, names: list[str]) -> Path:
    """Writes a shard for each name, with one clip of that name."""
    for name in names:
        shards.write_shard(folder / "shards", name, [(name, {}, {"status": "failed", "caption": ""})])
    return folder


def read_captions(dataset: Path) -> list[str]:
    return shards.read_index(dataset)["caption"].to_pylist()


@pytest.fixture
def dataset(tmp_path: Path) -> Path:
    return write_dataset(tmp_path, ["a", "b", "c"])


def test_changes_to_several_shards_wait_for_one_commit(dataset):
    seen_before_commits = []

    with shards.amend(dataset) as target:
        updates = shards.IndexUpdates(
            target, min_interval_s=NEVER, before_commit=lambda: seen_before_commits.append(read_captions(dataset))
        )
        with closing(updates):
            updates.add("a", {"a": {"caption": "a cat"}})
            updates.add("c", {"c": {"caption": "a cow"}})

    assert seen_before_commits == [["", "", ""]]
    assert read_captions(dataset) == ["a cat", "", "a cow"]


def test_changes_are_committed_early_if_many_shards_wait(dataset, monkeypatch):
    monkeypatch.setattr("worldreel.shared.shards.index_updates._MAX_SHARDS_PER_COMMIT", 2)

    with shards.amend(dataset) as target:
        updates = shards.IndexUpdates(target, min_interval_s=NEVER)
        for name in "abc":
            updates.add(name, {name: {"caption": "new"}})

    assert read_captions(dataset) == ["new", "new", ""]


def test_only_shards_with_new_values_get_a_new_version(dataset):
    with shards.amend(dataset) as target, closing(shards.IndexUpdates(target)) as updates:
        updates.add("a", {"a": {"caption": "a cat"}})
        updates.add("b", {}, {"tried": "yes"})

    listed = current.list_current(str(dataset / "shards"))
    assert [name for name, shard in listed.items() if current.CORRECTED in shard.version] == ["a"]


def test_facts_stay_in_the_record_until_they_are_set_to_none(dataset):
    for facts in ({"kept": 1, "deleted": 2}, {"deleted": None}):
        with shards.amend(dataset) as target, closing(shards.IndexUpdates(target)) as updates:
            updates.add("a", {}, facts)

    with shards.amend(dataset) as target:
        assert dict(shards.IndexUpdates(target).read_facts("a")) == {"kept": 1}
