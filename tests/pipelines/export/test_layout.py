"""An update of a publication leaves its clips in their shards, and readers never mix two of its versions."""

import functools
import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from tests.support import living, scene
from tests.support.command import refusal, worldreel
from tests.support.curation import row, write
from worldreel.curate.config import Splits
from worldreel.pipelines.export.origin import SourceDataset
from worldreel.pipelines.export.publish import layout
from worldreel.pipelines.export.publish.data_card import PublicationSummary
from worldreel.pipelines.maintain.rewriting import ShardChange, ShardRewriter
from worldreel.shared import output, shards
from worldreel.shared.errors import InputError
from worldreel.shared.output import kinds


@pytest.fixture(autouse=True)
def small_shards(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(layout, "CLIPS_PER_SHARD", 2)


@functools.cache
def encode(clip_id: str) -> tuple:
    """A clip whose ID begins with `flat` has no depth, and so belongs in another table."""
    clip = scene.tiny("orbit", frames=9).with_(id=clip_id, source=f"{clip_id}.mp4")
    clip = clip.with_(depth=None) if clip_id.startswith("flat") else clip
    return clip_id, shards.encode(clip, shards.Store()), shards.index_row(clip)


def add(name: str, *clip_ids: str) -> None:
    shards.write_shard("out/shards", name, map(encode, clip_ids))


def publish(*dropped_ids: str) -> dict[str, list[str]]:
    """Curates and publishes the dataset, and returns the IDs of the clips in each tar."""
    Path("drop.txt").write_text("\n".join(dropped_ids))
    drop_list = "drop.txt" if dropped_ids else None
    living.curate("out", duplicates=None, splits=Splits(validation=0, test=0), drop_list=drop_list)
    worldreel("publish", "out", "to", "--workers=1")

    tars = sorted(Path("to/shards").glob("*.tar"))
    assert list_in_card() == tars
    return {tar.name: shards.read_index(tar)["clip_id"].to_pylist() for tar in tars}


def list_in_card() -> list[Path]:
    card = yaml.safe_load(Path("to/README.md").read_text().split("\n---\n")[0])
    splits = (split for table in card["configs"] for split in table["data_files"])
    return sorted(Path("to", path) for split in splits for path in split["path"])


def list_written(before: dict[str, list[str]], after: dict[str, list[str]]) -> list[list[str]]:
    return [clip_ids for tar, clip_ids in after.items() if tar not in before]


def download(*ignored: str) -> None:
    shutil.copytree("to", "downloaded", dirs_exist_ok=True, ignore=shutil.ignore_patterns(".worldreel", *ignored))


def test_an_update_writes_only_the_shards_whose_clips_have_changed() -> None:
    add("m-0", "flat", "c0", "c1")
    add("m-1", "c2", "c3", "c4")
    first = publish()

    second = publish("flat", "c0")
    assert list_written(first, second) == [["c1"]]

    add("a-0", "c5", "c6")
    third = publish("flat", "c0")
    assert list_written(second, third) == [["c5", "c4"], ["c6"]]
    assert publish("flat", "c0") == third


def test_a_removal_rewrites_only_the_shard_that_held_the_clip() -> None:
    with output.write("out", kinds.ANNOTATION) as target:
        items = [encode(f"c{number}") for number in range(6)]
        items[0] = (*items[0][:2], items[0][2] | {"score.only_here": 1.0})
        result = shards.add_shard(target, "m-0", items, "")
        target.commit({"shards/m-0": replace(result, fingerprint=shards.tar_sha256("out/shards", "m-0")[:16])})
    first = publish()

    with output.write("out", kinds.ANNOTATION) as target:
        change = ShardChange("shards/m-0", target.results["shards/m-0"], {"c0"}, {})
        target.commit(ShardRewriter(target, is_resumable=False).rewrite([change]))
    Path("out/removed.jsonl").write_text(json.dumps({"video": "c0.mp4", "clip": "c0"}))

    assert list_written(first, publish()) == [["c1"]]


def test_other_labels_with_the_same_index_rows_are_published_again() -> None:
    clip = scene.tiny("orbit", frames=9).with_(id="c0", source="c0.mp4")
    tars = []
    for factor in (1, 2):
        scaled = clip.with_(depth=replace(clip.depth, z=clip.depth.z * factor))
        members = shards.encode(scaled, shards.Store(codec="plain"))
        members["json"] = members["json"].ljust(10_000)  # the lengths of its checksums vary
        shards.write_shard("out/shards", "m-0", [("c0", members, shards.index_row(clip))])
        tars.append(publish().keys())

    assert tars[0] != tars[1]


def test_shards_with_the_fingerprint_of_earlier_releases_stay(monkeypatch: pytest.MonkeyPatch) -> None:
    add("m-0", "c0", "c1", "c2", "c3")
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(SourceDataset, "fingerprint_clips", SourceDataset.fingerprint)
        first = publish()

    assert publish() == first
    assert list_written(first, publish("c0")) == [["c1"]]


def test_a_clip_moves_with_its_split_and_finished_shards_are_not_held_back() -> None:
    write(Path("out"), [row("a"), row("b")], [row("c"), row("d")], [row("e")])
    stems = {"a": "clips-000000", "b": "clips-000000", "c": "clips-000001", "d": "clips-000001", "e": "clips-000002"}
    rows = shards.read_index("out").to_pylist()
    rows[1]["split"] = "test"
    summary = PublicationSummary(dest="to", codec="compact")

    groups = layout.Layout(layout.read_stored_clips("out"), stems).group_rows(rows, summary)

    assert [(stem, [clip["clip_id"] for clip in group], summary.clips) for stem, group in groups] == [
        ("clips-000000", ["a"], 3),
        ("clips-000001", ["c", "d"], 5),
        ("clips-test-000000", ["b"], 5),
        ("clips-000002", ["e"], 5),
    ]


@pytest.mark.parametrize(
    ("dropped_id", "ignored", "problem"), [("c2", (), "is not among the shards"), ("c0", ("*.md",), "two versions")]
)
def test_a_folder_with_two_downloaded_versions_is_refused(dropped_id: str, ignored: tuple, problem: str) -> None:
    add("m-0", "c0", "c1", "c2")
    publish()
    download(*ignored)
    publish(dropped_id)
    download(*ignored)

    with pytest.raises(InputError, match=f"{problem}.*into a new folder"):
        shards.read_index("downloaded")

    shutil.rmtree("downloaded")
    download(*ignored)
    assert len(shards.read_index("downloaded")) == 2


def test_the_card_lists_the_shards_that_a_refused_update_has_written_without_removed_clips() -> None:
    add("m-0", "c0", "c1", "c2")
    publish()
    removals = (json.dumps({"video": f"{clip_id}.mp4", "clip": clip_id}) for clip_id in ("c0", "c2"))
    Path("out/removed.jsonl").write_text("\n".join(removals))
    Path("out/selection.parquet").unlink()

    assert "is missing" in refusal("publish", "out", "to")

    assert list_in_card() == list(Path("to/shards").glob("*.tar"))
    download()
    assert shards.read_index("downloaded")["clip_id"].to_pylist() == ["c1"]
