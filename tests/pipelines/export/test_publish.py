"""What `worldreel publish` writes into a folder. How others load it: test_hub.py."""

import json
import tarfile
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from curate import measure
from curate.config import CurateRecipe
from curate.select import curate as select
from pipelines.curate.kept import ClipFilter
from pipelines.export.publish import clips as publishing
from pipelines.export.publish import data_card
from shared import read_member, shards
from shared.errors import InputError
from shared.shards import codecs, members
from tests.support import scene


@pytest.fixture(scope="module")
def out(tmp_path_factory: pytest.TempPathFactory) -> str:
    """Three clips: two whole with different scores, one without depth whose licence is not known."""
    folder = tmp_path_factory.mktemp("run")
    clips = [scene.tiny(kind, frames=9) for kind in ("orbit", "dolly", "follow")]
    clips = [replace(clip, licence="CC0") for clip in clips[:2]] + [replace(clips[2], depth=None, licence="")]
    clips = [clip.with_(scores=measure.scores(clip) | {f"only_{clip.id}": 1.0}) for clip in clips]
    items = [(clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip, dataset="scene")) for clip in clips]
    shards.write_shard(str(folder / "shards"), "a-000000", items)
    return str(folder)


def test_clips_with_other_labels_are_a_table_of_their_own(out: str, tmp_path: Path) -> None:
    dest = str(tmp_path / "data")
    found = publishing.publish(out, dest)
    assert (found.clips, list(found.tables)) == (3, ["clips", "clips-2"])
    assert [len(shards.read_index(f"{dest}/shards/{name}-000000.tar")) for name in found.tables] == [2, 1]
    card = Path(dest, "README.md").read_text()
    assert "| CC0 | 2 |" in card
    assert Path(dest, "previews.jpg").stat().st_size > 1000


def test_the_metadata_says_which_model_wrote_a_caption(tmp_path: Path) -> None:
    clip = replace(scene.tiny("orbit"), caption_source="a captioner")
    shards.write_shard(
        tmp_path / "shards", "a-00", [(clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip))]
    )
    publishing.publish(str(tmp_path), str(tmp_path / "data"))
    with tarfile.open(tmp_path / "data" / "shards" / "clips-000000.tar") as tar:
        assert json.load(tar.extractfile(f"{clip.id}.facts.json"))["caption_source"] == "a captioner"


def test_licences_are_text_in_the_card() -> None:
    names = ("CC | BY\n\n# A heading", "<script>x</script>", "\x1b[31mred", "own, see [here](x)", "CC-BY-4.0")
    _, _, *rows = data_card.table("licence", "clips", dict.fromkeys(names, 1)).split("\n")
    assert rows == [
        "| CC \\| BY # A heading | 1 |",
        "| \\<script\\>x\\</script\\> | 1 |",
        "| \\\\x1b\\[31mred | 1 |",
        "| own, see \\[here\\](x) | 1 |",
        "| CC-BY-4.0 | 1 |",
    ]


def test_clips_are_chosen_by_verdict_and_by_commercial_licence(out: str, tmp_path: Path) -> None:
    with pytest.raises(InputError, match="run `worldreel curate"):
        publishing.publish(out, str(tmp_path / "a"), ClipFilter(kept=True))
    select(out, CurateRecipe())
    kept = {row["clip_id"] for row in shards.read_index(out).to_pylist() if row["licence"]}
    sold = publishing.publish(out, str(tmp_path / "b"), ClipFilter(kept=True, commercial=True))
    assert sold.clips == 2
    assert {clip.id for clip in shards.read_clips(str(tmp_path / "b"))} == kept
    assert sum(sold.left_out.values()) == 1


def test_it_resumes_and_refuses_a_folder_of_other_clips(out: str, tmp_path: Path) -> None:
    dest = str(tmp_path / "data")
    publishing.publish(out, dest)
    shard = Path(dest, "shards", "clips-000000.tar")
    before = shard.stat().st_mtime_ns
    publishing.publish(out, dest)
    assert shard.stat().st_mtime_ns == before
    shards.write_shard(str(Path(dest, "shards")), "clips-000000", [])
    with pytest.raises(InputError, match="holds other clips"):
        publishing.publish(out, dest)


def test_plain_arrays_open_with_numpy(out: str, tmp_path: Path) -> None:
    publishing.publish(out, str(tmp_path), codec="plain")
    with tarfile.open(tmp_path / "shards" / "clips-000000.tar") as tar:
        tar.extractall(tmp_path / "tar", filter="data")
    depth = np.load(next((tmp_path / "tar").glob("*.depth.npy")))
    assert depth.shape[0] == 9
    assert depth.max() > 0


def test_the_reader_of_one_file_agrees_with_the_codecs() -> None:
    random = np.random.default_rng(0)
    depth = np.exp(random.normal(0, 1, (3, 20, 30))).astype(np.float32)
    depth[0, :3] = 0
    smooth = random.normal(0, 0.1, (2, 20, 30, 3)).cumsum(1).cumsum(2).astype(np.float32)
    arrays = {
        "depth": depth,
        "flow": random.normal(0, 5, (2, 20, 30, 2)).astype(np.float32),
        "scene_flow": smooth,
        "points": smooth * 0.01,
        "tracks": random.normal(0, 3, (4, 7, 3)).astype(np.float32),
        "uncertainty": random.random((2, 20, 30)).astype(np.float32),
        "mask": random.random((3, 20, 31)) > 0.5,
        "instances": random.integers(0, 9, (3, 20, 30)).astype(np.int32),
    }
    decoders = dict(members._COMPACT.values())
    for kind, array in arrays.items():
        encode = getattr(codecs, f"encode_{kind}")
        data = encode(array)
        np.testing.assert_array_equal(read_member.read_member(data), decoders[encode](data), kind)
