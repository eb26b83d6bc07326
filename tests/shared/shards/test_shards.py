"""Shards come back as they went in, are the same bytes every time, and say in one sentence what is wrong with them."""

import dataclasses
import hashlib
import json
import re
import runpy
import subprocess
import sys
import tarfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import parquet

from tests.support.tars import matches_its_index
from worldreel.annotate.datasets.synthetic import rooms
from worldreel.shared import files, shards
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.errors import InputError
from worldreel.shared.shards import lone_tars
from worldreel.shared.shards.index import INDEX
from worldreel.shared.shards.members import seal, unseal

GOLDEN = Path(__file__).parents[2] / "golden"
COMPACT = shards.Store()
PLAIN = shards.Store(codec="plain")
SLOTS = ("depth", "points", "cameras", "flow", "key_flow", "motion", "tracks")

MakeClip = Callable[..., AnnotatedClip]


def item(clip: AnnotatedClip, store: shards.Store = COMPACT) -> tuple[str, dict[str, bytes], dict[str, Any]]:
    return clip.id, shards.encode(clip, store), shards.index_row(clip)


def arrays(part: Any) -> dict[str, np.ndarray]:
    return {name: value for name, value in vars(part).items() if isinstance(value, np.ndarray)}


def assert_equal(decoded: AnnotatedClip, clip: AnnotatedClip, exact: bool) -> None:
    """Asserts that a decoded clip equals the original, either exactly or within the errors of the lossy codecs."""
    for name in ("id", "fps", "source", "caption", "licence", "scores", "shape"):
        assert getattr(decoded, name) == getattr(clip, name), name
    assert (decoded.frames == clip.frames).all()
    assert (decoded.rgb == clip.rgb).all() or not exact
    for slot in SLOTS:
        part = getattr(decoded, slot)
        expected = getattr(clip, slot)
        assert (part is None) == (expected is None), slot
        if part is None:
            continue
        for field in dataclasses.fields(part):
            value = getattr(part, field.name)
            wanted = getattr(expected, field.name)
            if not isinstance(wanted, np.ndarray):
                assert value == wanted, f"{slot}.{field.name}"
            else:
                assert (value.dtype, value.shape) == (wanted.dtype, wanted.shape), f"{slot}.{field.name}"
                np.testing.assert_allclose(value, wanted, rtol=0 if exact else 5.1e-3, atol=0 if exact else 1 / 128)


@pytest.mark.parametrize("store", [COMPACT, PLAIN])
@pytest.mark.parametrize("frames", [1, 2, 4, 5, 9])
def test_clip_survives_an_encode_decode_round_trip(make_clip: MakeClip, store: shards.Store, frames: int) -> None:
    clip = make_clip(frames=frames, height=15, width=21)
    assert_equal(shards.decode(clip.id, shards.encode(clip, store)), clip, exact=store is PLAIN)


@pytest.mark.parametrize("store", [COMPACT, PLAIN])
@pytest.mark.parametrize("slot", SLOTS)
def test_clip_with_missing_labels_survives_an_encode_decode_round_trip(
    make_clip: MakeClip, store: shards.Store, slot: str
) -> None:
    clip = dataclasses.replace(make_clip(), **{slot: None})
    assert_equal(shards.decode(clip.id, shards.encode(clip, store)), clip, exact=store is PLAIN)

    bare = dataclasses.replace(clip, **dict.fromkeys(SLOTS))
    assert list(shards.encode(bare, store)) == ["json", "rgb.mp4"]
    assert_equal(shards.decode(bare.id, shards.encode(bare, store)), bare, exact=store is PLAIN)


def test_stored_pointmaps_are_derived_from_depth_on_request_or_kept_as_given(make_clip: MakeClip) -> None:
    clip = make_clip()
    dense = shards.decode(clip.id, shards.encode(clip, shards.Store(codec="plain", pointmaps="dense")))
    assert dense.points is not None
    np.testing.assert_allclose(dense.pointmap(), clip.pointmap(), atol=1e-5)

    bent = dataclasses.replace(dense.points, p_cam=dense.points.p_cam + 1, source="fisheye")
    assert_equal(
        shards.decode(clip.id, shards.encode(clip.with_(points=bent), PLAIN)), clip.with_(points=bent), exact=True
    )


def test_invalid_depth_is_stored_as_zero(make_clip: MakeClip) -> None:
    clip = make_clip()
    assert clip.depth is not None
    dirty = dataclasses.replace(clip.depth, z=np.where(clip.depth.valid, clip.depth.z, np.float32(-5)))

    decoded = shards.decode(clip.id, shards.encode(clip.with_(depth=dirty), COMPACT)).depth

    assert decoded is not None
    assert (decoded.valid == clip.depth.valid).all()
    assert (decoded.z[~decoded.valid] == 0).all()


def test_encoding_rejects_a_nan_score_and_names_the_clip(make_clip: MakeClip) -> None:
    clip = make_clip()
    with pytest.raises(InputError, match=r"a1b2c3d4: {'bad': nan} is not finite"):
        shards.encode(clip.with_(scores={"bad": float("nan")}), COMPACT)


def test_read_clip_reads_only_the_bytes_of_the_requested_labels(
    make_clip: MakeClip, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clip = make_clip()
    shards.write_shard(tmp_path, "s-000000", [item(clip, PLAIN)])
    (row,) = shards.read_index(tmp_path).to_pylist()
    reads: list[tuple[int, int]] = []
    read = files.read_up_to
    monkeypatch.setattr(files, "read_up_to", lambda uri, at, n: reads.append((at, n)) or read(uri, at, n))
    monkeypatch.setattr(shards.reading, "LOCAL_GAP_BYTES", 0)

    decoded = shards.read_clip(tmp_path, row, ["motion.dynamic", "depth"])

    sizes = {part["name"]: part["size"] for part in row["parts"]}
    padded = sum(-(-sizes[name] // 512) * 512 + 512 for name in ("json", "depth.npy", "motion.dynamic.npy"))
    assert sum(n for _, n in reads) <= padded
    assert decoded.motion is not None
    assert clip.motion is not None
    assert (decoded.motion.dynamic == clip.motion.dynamic).all()
    assert not decoded.motion.scene_flow_valid.any()
    assert decoded.flow is None
    assert decoded.shape == clip.shape
    assert not decoded.rgb.any()


def test_labels_needed_for_training_are_fetched_from_the_tar_in_a_single_read(
    make_clip: MakeClip, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shards.write_shard(tmp_path, "s-000000", [item(make_clip(), PLAIN)])
    (row,) = shards.read_index(tmp_path).to_pylist()
    reads: list[int] = []
    read = files.read_up_to
    monkeypatch.setattr(files, "read_up_to", lambda uri, at, n: reads.append(n) or read(uri, at, n))
    monkeypatch.setattr(shards.reading, "LOCAL_GAP_BYTES", 512 + 511)  # a header and the padding before it

    for parts in (
        ("rgb", "flow.forward", "depth", "cameras"),
        ("rgb", "flow.forward", "depth", "cameras", "motion.dynamic", "motion.key_scene_flow"),
        None,
    ):
        reads.clear()
        shards.read_members(tmp_path, row, parts)
        assert len(reads) == 1, parts


def digests(folder: Path) -> dict[str, str]:
    return {path.name: hashlib.sha256(path.read_bytes()).hexdigest() for path in folder.iterdir()}


@pytest.mark.slow
def test_shards_are_byte_identical_across_processes_and_dictionary_orders(make_clip: MakeClip, tmp_path: Path) -> None:
    code = (
        "import sys, runpy; from worldreel.shared import shards;"
        f"golden = runpy.run_path({str(GOLDEN / 'make.py')!r});"
        "shards.write_shard(sys.argv[1], 'golden-000000', golden['items']())"
    )
    subprocess.run([sys.executable, "-c", code, str(tmp_path / "a")], check=True)
    shards.write_shard(tmp_path / "b", "golden-000000", runpy.run_path(str(GOLDEN / "make.py"))["items"]())
    assert digests(tmp_path / "a") == digests(tmp_path / "b")

    shuffled = [(i, dict(reversed(m.items())), dict(reversed(r.items()))) for i, m, r in [item(make_clip())]]
    shards.write_shard(tmp_path / "c", "s", shuffled)
    shards.write_shard(tmp_path / "d", "s", [item(make_clip())])
    assert digests(tmp_path / "c") == digests(tmp_path / "d")


def test_shard_is_a_ustar_archive_without_timestamps_or_owners(make_clip: MakeClip, tmp_path: Path) -> None:
    shards.write_shard(tmp_path, "s-000000", [item(make_clip("b0")), item(make_clip("a0"), PLAIN)])
    with tarfile.open(tmp_path / "s-000000.tar") as tar:
        members = tar.getmembers()
    for info in members:
        assert (info.mtime, info.uid, info.gid, info.mode) == (0, 0, 0, 0o644)
        assert (info.uname, info.gname, info.pax_headers) == ("", "", {})
    assert (tmp_path / "s-000000.tar").read_bytes()[257:265] == b"ustar\x0000"
    assert [info.name for info in members if info.name.endswith(".json")] == ["b0.json", "a0.json"]


@pytest.mark.slow
def test_webdataset_library_reads_shards_without_worldreel(make_clip: MakeClip, tmp_path: Path) -> None:
    shards.write_shard(tmp_path, "s-000000", [item(make_clip("b0")), item(make_clip("a0"))])
    code = (
        "import sys, webdataset, json\n"
        "found = [(s['__key__'], sorted(k for k in s if k[0] != '_'), json.loads(s['json'])['caption'])"
        " for s in webdataset.WebDataset(sys.argv[1], shardshuffle=False)]\n"
        "assert not {'shared', 'torch.distributed.run'} & set(sys.modules)\n"
        "print(json.dumps(found))"
    )

    process = subprocess.run(
        [sys.executable, "-c", code, str(tmp_path / "s-000000.tar")], check=True, capture_output=True, cwd=tmp_path
    )

    samples = json.loads(process.stdout)
    expected = sorted(shards.encode(make_clip("b0"), COMPACT))
    assert samples == [["b0", expected, "A disc passes by."], ["a0", expected, "A disc passes by."]]


def test_shard_index_lists_failed_clips_but_only_labeled_clips_can_be_read(make_clip: MakeClip, tmp_path: Path) -> None:
    failed = {"status": "failed", "reason": "decode: damaged at frame 9", "source": "s3://b/v.mp4", "score.blur": 2.0}
    shards.write_shard(tmp_path / "shards", "s-000000", [item(make_clip()), ("f00", {}, failed)])
    shards.write_shard(tmp_path / "shards", "s-000001", [item(make_clip("b0"))])

    table = shards.read_index(tmp_path)
    assert table.schema.names[: len(INDEX)] == INDEX.names
    assert table.column("clip_id").to_pylist() == ["a1b2c3d4", "f00", "b0"]
    assert table.column("score.blur").to_pylist() == [None, 2.0, None]

    good, bad, _ = table.to_pylist()
    assert (bad["status"], bad["reason"], bad["parts"]) == ("failed", "decode: damaged at frame 9", [])
    assert dict(good["annotators"])["depth"] == "formula"
    assert (good["first_frame"], good["last_frame"], good["num_frames"]) == (10, 34, 9)

    assert [clip.id for clip in shards.read_clips(tmp_path)] == ["a1b2c3d4", "b0"]
    assert [clip.id for clip in shards.read_clips(tmp_path / "shards" / "s-000001.tar")] == ["b0"]
    with pytest.raises(InputError, match="f00: has no frames or labels, because its status is failed"):
        shards.read_clip(tmp_path / "shards", bad)


def test_columns_missing_from_an_older_index_are_read_as_null(make_clip: MakeClip, tmp_path: Path) -> None:
    shards.write_shard(tmp_path, "s-000000", [item(make_clip())])
    index = tmp_path / "s-000000.parquet"
    parquet.write_table(parquet.read_table(index).drop_columns(["licence", "degenerate"]), index)
    table = shards.read_index(tmp_path)
    assert table.schema.names[: len(INDEX)] == INDEX.names
    assert table.column("licence").to_pylist() == [None]


def test_read_clip_accepts_a_shard_path_relative_to_the_dataset_folder(make_clip: MakeClip, tmp_path: Path) -> None:
    shards.write_shard(tmp_path / "shards", "s-000000", [item(make_clip())])
    (row,) = shards.read_index(tmp_path).to_pylist()
    selected = {"clip_id": row["clip_id"], "shard": "shards/" + row["shard"], "parts": row["parts"]}
    assert shards.read_clip(tmp_path, selected).id == "a1b2c3d4"


def test_index_rows_are_rebuilt_from_the_tar_when_the_parquet_index_is_missing(
    make_clip: MakeClip, tmp_path: Path
) -> None:
    shards.write_shard(tmp_path, "s-000000", [item(make_clip())])
    shards.write_shard(tmp_path, "s-000001", [item(make_clip("b0"))])
    (tmp_path / "of-the-user.tar").write_bytes(b"no shard")
    before = shards.read_index(tmp_path).to_pylist()[0]

    (tmp_path / "s-000000.parquet").unlink()

    assert [clip.id for clip in shards.read_clips(tmp_path)] == ["a1b2c3d4", "b0"]
    (row,) = shards.read_index(tmp_path / "s-000000.tar").to_pylist()
    assert dict(row.pop("annotators")) == dict(before.pop("annotators"))
    only_in_index = {"camera_motion", "object_motion", "instances", "work_key", "annotator_licences"}
    assert {name for name in before if row[name] != before[name]} <= only_in_index
    assert row["annotator_licences"] == [lone_tars.UNKNOWN_LICENCE]


def test_interrupted_shard_write_leaves_no_files(make_clip: MakeClip, tmp_path: Path) -> None:
    good = item(make_clip())

    def items():
        yield good
        raise RuntimeError("the source went away")

    with pytest.raises(RuntimeError):
        shards.write_shard(tmp_path, "s-000000", items())
    assert list(tmp_path.iterdir()) == []


def test_write_shard_rejects_duplicate_clips_and_invalid_index_columns(make_clip: MakeClip, tmp_path: Path) -> None:
    good = item(make_clip())

    with pytest.raises(InputError, match="clip id 'a1b2c3d4' appears twice"):
        shards.write_shard(tmp_path, "s-000000", [good, good])
    with pytest.raises(InputError, match="unknown index columns colour"):
        shards.write_shard(tmp_path, "s-000000", [(good[0], good[1], {"colour": 1})])
    with pytest.raises(InputError, match="index column height"):
        shards.write_shard(tmp_path, "s-000000", [(good[0], good[1], {"height": "tall"})])
    assert not list(tmp_path.glob("*.parquet"))


def test_shard_index_with_a_newer_format_version_is_rejected(make_clip: MakeClip, tmp_path: Path) -> None:
    clip = make_clip()
    shards.write_shard(tmp_path, "s-000000", [item(clip)])
    index = tmp_path / "s-000000.parquet"
    schema = parquet.read_schema(index)
    table = parquet.read_table(index)
    parquet.write_table(table.replace_schema_metadata({**schema.metadata, b"worldreel.format": b"7"}), index)

    with pytest.raises(InputError, match=r"s-000000.parquet: written in format 7, this worldreel reads up to 1"):
        shards.read_index(tmp_path)
    with pytest.raises(InputError, match="written in format 7"):
        next(shards.read_clips(tmp_path))


def test_clip_with_a_newer_format_version_is_rejected(make_clip: MakeClip) -> None:
    clip = make_clip()
    members = shards.encode(clip, COMPACT)
    metadata = unseal(members["json"]) | {"format": 7}
    with pytest.raises(InputError, match="clip a1b2c3d4: written in format 7, this worldreel reads up to 1: update it"):
        shards.decode(clip.id, members | {"json": seal(metadata)})


def test_decoding_rejects_a_video_from_another_clip(make_clip: MakeClip) -> None:
    """A clip's JSON metadata holds the checksums of its video and of every label."""
    mine = shards.encode(make_clip(), COMPACT)
    others = shards.encode(make_clip().with_(rgb=255 - make_clip().rgb), COMPACT)
    with pytest.raises(InputError, match=r"a1b2c3d4: rgb\.mp4 is corrupt or belongs to another clip"):
        shards.decode("a1b2c3d4", mine | {"rgb.mp4": others["rgb.mp4"]})


def test_reading_a_damaged_shard_names_the_corrupt_truncated_or_missing_file(
    make_clip: MakeClip, tmp_path: Path
) -> None:
    shards.write_shard(tmp_path, "s-000000", [item(make_clip())])
    tar = tmp_path / "s-000000.tar"
    (row,) = shards.read_index(tmp_path).to_pylist()
    whole = tar.read_bytes()
    assert matches_its_index(tmp_path, "s-000000")

    for part in row["parts"]:
        damaged = bytearray(whole)
        damaged[part["offset"] + part["size"] // 2] ^= 1
        tar.write_bytes(damaged)
        with pytest.raises(InputError, match=rf"s-000000.tar: clip a1b2c3d4: {part['name']} is .*corrupt"):
            shards.read_clip(tmp_path, row)
        assert not matches_its_index(tmp_path, "s-000000")

        tar.write_bytes(whole[: part["offset"] + part["size"] // 2])
        with pytest.raises(InputError, match=rf"s-000000.tar: clip a1b2c3d4: {part['name']} is truncated"):
            shards.read_clip(tmp_path, row)

    tar.unlink()
    with pytest.raises(InputError, match=r"s-000000.tar: no such file"):
        shards.read_clip(tmp_path, row)


@pytest.mark.parametrize(
    ("column", "value", "words"),
    [
        ("clip_id", "/tmp/planted", "clip_id '/tmp/planted' leads out of the folder"),
        ("clip_id", "a/../../planted", "clip_id 'a/../../planted' leads out of the folder"),
        ("shard", "../../secret.tar", "shard '../../secret.tar' leads out of the folder"),
        ("shard", "file:///etc/passwd", "shard 'file:///etc/passwd' leads out of the folder"),
        (
            "parts",
            [{"name": "json", "offset": 512, "size": 2**45}],
            f"{2**45} bytes at the offset 512, but its tar has",
        ),
        ("parts", [{"name": "json", "offset": 2**63 - 1, "size": 9}], "lists 9 bytes at the offset"),
        ("parts", [{"name": "json", "offset": -1, "size": 9}], "lists 9 bytes at the offset -1"),
    ],
)
def test_shard_index_with_path_traversal_or_out_of_range_offsets_is_rejected(
    make_clip: MakeClip, tmp_path: Path, column: str, value: Any, words: str
) -> None:
    shards.write_shard(tmp_path, "s-000000", [item(make_clip())])
    index = tmp_path / "s-000000.parquet"
    table = parquet.read_table(index)
    place = table.column_names.index(column)
    forged = table.set_column(place, column, pa.array([value], table.schema.field(column).type))
    parquet.write_table(forged, index)

    with pytest.raises(InputError, match=re.escape(words)):
        next(shards.read_clips(tmp_path))


def test_reading_far_beyond_the_end_of_a_file_allocates_no_huge_buffer(tmp_path: Path) -> None:
    (tmp_path / "short").write_bytes(b"abc")
    assert files.read_up_to(tmp_path / "short", 1, 2**45) == b"bc"


def test_read_clip_rejects_a_stale_index_row_after_the_tar_was_replaced(make_clip: MakeClip, tmp_path: Path) -> None:
    shards.write_shard(tmp_path, "s-000000", [item(make_clip())])
    (row,) = shards.read_index(tmp_path).to_pylist()
    shards.write_shard(tmp_path, "s-000000", [item(make_clip("b1b2c3d4"))])
    with pytest.raises(
        InputError, match=r"s-000000.tar: clip a1b2c3d4: its json metadata belongs to the clip b1b2c3d4"
    ):
        shards.read_clip(tmp_path, row)


@pytest.mark.parametrize("content", [b"", b"PAR1", b"PAR1" + bytes(99) + b"PAR1"])
def test_corrupt_or_unrelated_parquet_file_is_rejected_as_a_shard_index(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "s-000000.parquet").write_bytes(content)
    with pytest.raises(InputError, match=r"s-000000.parquet: a truncated or corrupt index"):
        shards.read_index(tmp_path)
    parquet.write_table(pa.table({"a": [1]}), tmp_path / "s-000000.parquet")
    with pytest.raises(InputError, match=r"s-000000.parquet: is not the index of a shard"):
        shards.read_index(tmp_path)


def test_read_clips_ignores_shards_in_unrelated_subfolders(make_clip: MakeClip, tmp_path: Path) -> None:
    shards.write_shard(tmp_path / "old", "s-000000", [item(make_clip("b0"))])
    shards.write_shard(tmp_path, "s-000000", [item(make_clip())])
    for folder in (tmp_path, tmp_path.as_uri(), f"{tmp_path}/", str(tmp_path / "s-000000.tar")):
        assert [clip.id for clip in shards.read_clips(folder)] == ["a1b2c3d4"]


def test_empty_or_missing_folder_is_an_error_but_an_empty_shard_is_not(tmp_path: Path) -> None:
    with pytest.raises(InputError, match="holds no clips"):
        list(shards.read_clips(tmp_path))
    with pytest.raises(InputError, match="nowhere: no such folder of shards"):
        shards.read_index(tmp_path / "nowhere")
    shards.write_shard(tmp_path, "s-000000", [])
    assert shards.read_index(tmp_path).num_rows == 0


def test_third_party_webdataset_tar_can_be_indexed_and_read(tmp_path: Path) -> None:
    members = {"a/one.jpg": b"j" * 700, "a/one.seg.png": b"p", "a/two.jpg": b"", "three.cls": b"5"}
    with tarfile.open(tmp_path / "foreign.tar", "w", format=tarfile.PAX_FORMAT) as tar:
        for name, data in members.items():
            (tmp_path / "member").write_bytes(data)
            tar.add(tmp_path / "member", name)

    rows = shards.index_plain_tar(tmp_path / "foreign.tar")

    assert [row["clip_id"] for row in rows] == ["a/one", "a/two", "three"]
    assert [part["name"] for part in rows[0]["parts"]] == ["jpg", "seg.png"]
    contents = {f"{r['clip_id']}.{s}": d for r in rows for s, d in shards.read_members(tmp_path, r).items()}
    assert contents == members


def test_byte_ranges_from_tar_headers_match_the_shard_index(make_clip: MakeClip, tmp_path: Path) -> None:
    shards.write_shard(tmp_path, "ours", [item(make_clip("b0")), item(make_clip("a0"))])
    index = shards.read_index(tmp_path / "ours.tar")
    assert [row["parts"] for row in shards.index_plain_tar(tmp_path / "ours.tar")] == index.column("parts").to_pylist()


def test_indexing_rejects_a_truncated_or_corrupt_tar(make_clip: MakeClip, tmp_path: Path) -> None:
    shards.write_shard(tmp_path, "s", [item(make_clip("b0")), item(make_clip("a0"))])
    whole = (tmp_path / "s.tar").read_bytes()
    second = [row["parts"][0]["offset"] for row in shards.read_index(tmp_path).to_pylist()][1] - 512
    smashed = bytearray(whole)
    smashed[second : second + 512] = b"\xff" * 512

    for content, why in (
        (whole[: second + 600], "is truncated, because the tar file ends too early"),
        (whole[: second + 100], "not a complete tar|corrupt"),
        (bytes(smashed), f"corrupt: no tar header at byte {second}"),
        (b"not a tar at all" * 100, "not a complete tar"),
    ):
        (tmp_path / "t.tar").write_bytes(content)
        with pytest.raises(InputError, match=why):
            shards.index_plain_tar(tmp_path / "t.tar")


def test_single_clip_tar_survives_a_write_read_round_trip(make_clip: MakeClip, tmp_path: Path) -> None:
    clip_id, members, row = item(make_clip())
    shards.write_artifact(tmp_path / "artifacts" / "a1b2c3d4.tar", clip_id, members, row)
    assert shards.read_artifact(tmp_path / "artifacts" / "a1b2c3d4.tar") == (clip_id, members, row)


def test_single_clip_tar_rejects_a_nan_score_but_stores_a_failed_clip(tmp_path: Path) -> None:
    with pytest.raises(InputError, match=r"x: {'score.a': nan} is not finite"):
        shards.write_artifact(tmp_path / "bad", "x", {}, {"score.a": float("nan")})
    shards.write_artifact(tmp_path / "bad", "f00", {}, {"status": "failed", "reason": "café"})
    assert shards.read_artifact(tmp_path / "bad") == ("f00", {}, {"status": "failed", "reason": "café"})


def test_truncated_corrupt_or_missing_single_clip_tar_is_rejected(make_clip: MakeClip, tmp_path: Path) -> None:
    path = tmp_path / "a.tar"
    shards.write_artifact(path, *item(make_clip()))
    whole = path.read_bytes()
    with tarfile.open(path) as tar:
        spans = [(info.offset_data, info.size) for info in tar]

    for offset, size in spans:
        damaged = bytearray(whole)
        damaged[offset + size // 2] ^= 4
        for content in (whole[: offset + size // 2], whole[: offset - 512], bytes(damaged)):
            path.write_bytes(content)
            with pytest.raises(InputError, match=r"a\.tar: "):
                shards.read_artifact(path)
    with pytest.raises(InputError, match="no such file"):
        shards.read_artifact(tmp_path / "missing.tar")


def test_checked_in_golden_shard_still_decodes_to_its_original_clips(golden: dict) -> None:
    compact, plain = shards.read_clips(GOLDEN)
    expected = golden["clip"](frames=5, height=20, width=24)
    exact = golden["clip"]("e5f6a7b8", frames=5, height=7, width=5)

    assert compact.points is not None
    np.testing.assert_allclose(compact.pointmap(), expected.pointmap(), rtol=2e-3, atol=2e-3)
    assert_equal(dataclasses.replace(compact, points=None), expected, exact=False)
    assert_equal(plain, exact.with_(key_flow=None), exact=True)

    assert matches_its_index(GOLDEN, golden["NAME"])
    rows = shards.read_index(GOLDEN).to_pylist()
    assert [(row["clip_id"], row["status"], row["reason"]) for row in rows][1] == ("c9d0", "screened", "too dark")
    assert sum(path.stat().st_size for path in GOLDEN.glob("golden-*")) < 62_000


@pytest.mark.parametrize(
    ("is_estimated", "truth", "error_px"), [(True, "", 1 / 32), (False, "", 1 / 128), (False, "rooms", 1 / 2048)]
)
def test_estimated_flow_is_quantized_more_coarsely_than_imported_or_ground_truth_flow(
    is_estimated: bool, truth: str, error_px: float
) -> None:
    room = rooms.clip(0, frames=5, height=16, width=24)
    room = room.with_(provenance={"flow": {"labels": ["flow", "key_flow"]}} if is_estimated else {})
    stored = shards.decode(room.id, shards.encode(room, shards.Store(), truth=truth))
    assert np.abs(stored.flow.forward - room.flow.forward).max() == pytest.approx(error_px, rel=0.1)
    assert np.abs(stored.flow.backward - room.flow.backward).max() == pytest.approx(error_px, rel=0.1)
