"""Indexes, waiting clips and clip metadata of earlier releases are read in today's format."""

from dataclasses import replace

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import parquet

import worldreel
from tests.support import scene
from tests.support.old_clips import encode_without_origins
from worldreel.shared import shards
from worldreel.shared.errors import InputError
from worldreel.shared.shards import upgrade

ADDRESS = "https://example.org/walk.mp4"
OLD_TEXTS = {"source": f"{ADDRESS}?X-Amz-Signature=secret", "licence": "['MIT', 'CC0-1.0']"}
TEXTS = {"source": ADDRESS, "licence": "MIT AND CC0-1.0"}
OLD_FIELDS = {"id": "number", "path_length": "way", "rotation_deg": "turn_deg"}


def write_shard(folder, clip):
    items = [(clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip)), ("x", {}, {"status": "failed"})]
    shards.write_shard(str(folder), "a", items)


@pytest.mark.parametrize("has_both_names", [False, True])
@pytest.mark.parametrize("columns", [None, ["instances", "licence", "score.num_dynamic_instances"]])
def test_an_old_index_is_read_like_a_new_one(tmp_path, has_both_names, columns):
    write_shard(tmp_path, scene.tiny("lateral").with_(scores={"num_dynamic_instances": 1.0}, **TEXTS))
    (expected,) = shards.iter_index(str(tmp_path), columns)
    assert expected["instances"][0][0]["id"].as_py() == 1

    table = parquet.read_table(tmp_path / "a.parquet")
    fields = [(OLD_FIELDS.get(field.name, field.name), field.type) for field in table["instances"].type.value_type]
    table = table.append_column("things", table["instances"].combine_chunks().view(pa.list_(pa.struct(fields))))
    table = table.append_column("score.num_movers", table["score.num_dynamic_instances"])
    for name, text in OLD_TEXTS.items():
        table = table.set_column(table.column_names.index(name), name, [[text, None]])
    if not has_both_names:
        table = table.drop_columns(["instances", "score.num_dynamic_instances", "sketch"])
    parquet.write_table(table, tmp_path / "a.parquet")

    (upgraded,) = shards.iter_index(str(tmp_path), columns)
    assert upgraded.to_pylist() == expected.to_pylist()


def test_a_clip_that_an_earlier_release_left_unpacked_gets_a_row_of_today(tmp_path):
    uri = str(tmp_path / "a.clip")
    shards.write_artifact(uri, "a", {}, {"things": [{"number": 7, "first": 0}], "score.num_movers": 1.0, **OLD_TEXTS})

    expected = {"instances": [{"id": 7, "first": 0}], "score.num_dynamic_instances": 1.0, **TEXTS}
    assert shards.read_artifact(uri)[2] == shards.read_artifact_row(uri) == expected


def test_every_reader_converts_the_metadata_of_an_old_clip(tmp_path):
    clip = scene.tiny("lateral").with_(scores={"num_movers": 1.0}, **OLD_TEXTS)
    members = shards.encode(clip, shards.Store())
    write_shard(tmp_path, clip)
    (tmp_path / "a.parquet").unlink()

    expected = {"scores": {"num_dynamic_instances": 1.0}, **TEXTS}
    for metadata in vars(shards.decode(clip.id, members)), worldreel.decode(".json", members["json"]):
        assert {name: metadata[name] for name in expected} == expected
    (row,) = shards.read_index(tmp_path / "a.tar").to_pylist()
    assert row.items() >= {"score.num_dynamic_instances": 1.0, **TEXTS}.items()


def test_damaged_metadata_is_refused_instead_of_converted():
    data = shards.encode(scene.tiny("lateral").with_(**OLD_TEXTS), shards.Store())["json"]

    with pytest.raises(InputError, match="does not match its checksum"):
        worldreel.decode(".json", data.replace(b"CC0-1.0", b"CC0-1.1"))


IMPORTED = {"scores": {"has_imported_cameras": 1.0}}
PLUG_IN = {"provenance": {"mine": {"labels": ["cameras", "raw_depth"]}}}


@pytest.mark.parametrize(
    ("source", "records", "expected"),
    [
        ("kubric", {}, "measured measured given"),
        ("flow_ba(dis)", {"scores": {"luminance": 90.0}}, "estimated estimated given"),
        ("vipe", {}, "estimated measured given"),
        ("mine", PLUG_IN, "estimated estimated network"),
        ("mine", PLUG_IN | {"known_intrinsics": np.ones(4)}, "estimated estimated given"),
        ("worldreel", {"provenance": {"generate": {}}}, "estimated estimated network"),
        ("worldreel", IMPORTED, "imported imported given"),
        ("spatialvid", IMPORTED, "imported imported network"),
        ("omniworld", {}, "imported measured network"),
        ("capture", IMPORTED, "imported imported network"),
        ("capture", {}, "measured measured given"),
    ],
)
def test_origins_of_an_old_clip_are_inferred_from_its_records(source, records, expected):
    clip = scene.tiny("lateral")
    clip = clip.with_(cameras=replace(clip.cameras, source=source), depth=replace(clip.depth, source=source), **records)

    stored = shards.decode(clip.id, encode_without_origins(clip)).cut(1, 3)

    assert f"{stored.origins.cameras} {stored.origins.depth} {stored.cameras.focal_source}" == expected


def test_stored_origins_count_whatever_the_names_and_scores():
    clip = scene.tiny("lateral")
    clip = clip.with_(cameras=replace(clip.cameras, source="flow_ba(dis)"), scores={"luminance": 90.0})

    stored = shards.decode(clip.id, shards.encode(clip, shards.Store()))

    assert stored.origins.cameras == stored.origins.depth == "measured"


def test_reasons_of_an_old_selection_name_the_checks_of_today():
    old = [["picture: luminance is 12, below 20", "review: a picture: blurred"], ["things: x"], [], None]

    upgraded = upgrade.upgrade_selection(pa.table({"reasons": old}))

    expected = [["image: luminance is 12, below 20", "review: a picture: blurred"], ["instances: x"], [], None]
    assert upgraded["reasons"].to_pylist() == expected
