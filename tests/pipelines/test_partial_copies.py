"""A partial copy of a dataset works: every reader uses the shards that exist, and warns about the missing ones."""

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

import worldreel as api
from tests.support import scene
from tests.support.command import refusal, worldreel
from worldreel.curate import measure
from worldreel.shared import output, shards
from worldreel.shared.errors import InputError
from worldreel.shared.output import kinds
from worldreel.shared.shards import absent
from worldreel.train.config import Size
from worldreel.train.config.recipes import PAPER
from worldreel.train.run.preflight import checks

pytestmark = pytest.mark.slow

HERE = {"a0", "a1"}
RECIPE = PAPER.changed(sizes=(Size(frames=9, height=32, width=48),), splits=("train", "validation", "test"))
CURATE = ("--set=report.previews=0", "--set=duplicates=null")
LEFT_OUT = {
    "a tar": ["shards/b.tar"],
    "a shard": ["shards/b.*"],
    "a tar and the record": ["shards/b.tar", ".worldreel"],
    "a shard and the record": ["shards/b.*", ".worldreel"],
    "all but one tar and the record": ["shards/b.*", "shards/a.parquet"],
    "all but one tar and the selection": ["shards/b.*", "shards/a.parquet", ".worldreel"],
}


@pytest.fixture(scope="module")
def whole(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A complete curated dataset with two shards: `a` has two clips, and `b` has three."""
    folder = tmp_path_factory.mktemp("partial") / "whole"
    clip = scene.tiny("orbit")
    clip = clip.with_(scores=measure.scores(clip), licence="mit")
    with output.write(folder, kinds.CLIPS) as target:
        for name, count in (("a", 2), ("b", 3)):
            clips = [clip.with_(id=f"{name}{number}", source=f"{name}{number}.mp4") for number in range(count)]
            items = [
                (stored_clip.id, shards.encode(stored_clip, shards.Store()), shards.index_row(stored_clip))
                for stored_clip in clips
            ]
            target.commit({f"shards/{name}": shards.add_shard(target, name, items, name)})
    worldreel("curate", folder, *CURATE)
    return folder


def copy(whole: Path, to: Path, left_out: list[str]) -> Path:
    shutil.copytree(whole, to)
    delete(to, left_out)
    return to


def delete(folder: Path, patterns: list[str]) -> None:
    for path in [path for pattern in patterns for path in folder.glob(pattern)]:
        shutil.rmtree(path) if path.is_dir() else path.unlink()


def sample_training_ids(out: Path) -> set[str]:
    stream = checks.open_stream(RECIPE, checks.open_selection(RECIPE, [str(out)]))
    return {stream[position].clip_id for position in range(10)}


def read_ids_with_every_reader(out: Path) -> Iterator[set[str]]:
    """Yields the clip IDs that each reader of a dataset gets: the API, `clips`, the trainer, `export` and `publish`."""
    yield {clip.id for clip in api.read_clips(out, kept=True, labels=[])}
    yield {item["id"] for item in api.ClipDataset(out, labels=["cameras"])}
    yield {item["id"] for item in api.stream_clips(out, labels=["cameras"])}
    yield {json.loads(line)["clip_id"] for line in worldreel("clips", out, "--json").splitlines()}
    yield sample_training_ids(out)
    worldreel("export", out, "--kept", "--format=realestate10k", "--size=stored", "--workers=1", "--to", out / "e")
    yield {path.stem for path in (out / "e" / "exported").iterdir()}
    worldreel("publish", out, out / "p", "--kept")
    yield {clip.id for clip in shards.read_clips(out / "p", ())}


@pytest.mark.parametrize("case", LEFT_OUT)
def test_all_readers_use_the_remaining_shards_and_warn_about_missing_ones(
    whole: Path, case: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    out = copy(whole, tmp_path / "part", LEFT_OUT[case])

    for ids in read_ids_with_every_reader(out):
        assert ids == HERE
        assert "lacks 1 of 2 shards with 3 clips, such as b.tar" in caplog.text
        caplog.clear()
        absent.warn_once.cache_clear()

    assert {clip.id for clip in api.read_clips(out, labels=[])} == HERE
    assert "Kept 2 of 2" in worldreel("curate", out)
    assert sample_training_ids(out) == HERE


@pytest.mark.parametrize("place", ["shards", "."])
def test_single_downloaded_shard_can_be_read_and_curated_without_its_index(
    whole: Path, place: str, tmp_path: Path
) -> None:
    worldreel("publish", whole, tmp_path / "published")
    tar = next((tmp_path / "published" / "shards").glob("*.tar"))
    expected = shards.read_index(tar)
    ids = set(expected["clip_id"].to_pylist())
    out = tmp_path / "download"
    (out / place).mkdir(parents=True)

    assert {clip.id for clip in api.read_clips(shutil.copy(tar, out / place))} == ids
    columns = ["split", "licence", "annotator_licences", "parts"]
    assert shards.read_index(out).select(columns) == expected.select(columns)

    worldreel("curate", out, *CURATE)
    assert all(read_ids == ids for read_ids in read_ids_with_every_reader(out))


def test_readers_and_commands_fail_if_all_shards_are_missing(whole: Path, tmp_path: Path) -> None:
    out = copy(whole, tmp_path / "part", ["shards/*.tar"])
    message = "lacks 2 of 2 shards with 5 clips"

    for read in (api.read_clips, api.ClipDataset, api.stream_clips, sample_training_ids):
        with pytest.raises(InputError, match=message):
            read(out)
    for command in (["curate"], ["clips"], ["look", "--to", out / "l"], ["publish", out / "p"]):
        assert message in refusal(command[0], out, *command[1:])

    (tmp_path / "empty").mkdir()
    assert "holds no clips" in refusal("clips", tmp_path / "empty")


def test_viewer_chooses_its_default_clip_from_a_shard_that_exists(whole: Path, tmp_path: Path) -> None:
    from worldreel.pipelines.export.look import find_clip

    for gone in "ab":
        out = copy(whole, tmp_path / gone, [f"shards/{gone}.tar"])
        assert not find_clip(str(out), None)[1].id.startswith(gone)


def test_missing_shard_does_not_delete_clips_that_were_already_exported_or_published(
    whole: Path, tmp_path: Path
) -> None:
    out = copy(whole, tmp_path / "part", [])
    export = ("export", out, "--format=realestate10k", "--size=stored", "--workers=1", "--to", tmp_path / "e")
    worldreel(*export)
    worldreel("publish", out, tmp_path / "p")

    delete(out, ["shards/b.*"])

    assert "a shard or its index is missing" in refusal(*export)
    assert len(list((tmp_path / "e" / "exported").iterdir())) == 5
    assert "a shard or its index is missing" in refusal("publish", out, tmp_path / "p")
    assert "would replace all clips" in refusal("publish", out, "hf://datasets/a/b")
    assert "such as b.tar" in refusal("tools", "score", out)


def test_status_counts_the_absent_clips(annotated: Path, tmp_path: Path) -> None:
    out = copy(annotated / "data", tmp_path / "part", ["shards/*.tar"])
    assert "with 2 clips" in worldreel("status", out)


def test_remove_keeps_a_tar_whose_index_is_absent(annotated: Path, tmp_path: Path) -> None:
    out = copy(annotated / "data", tmp_path / "part", ["shards/*.parquet"])
    tars = set(out.glob("shards/*.tar"))
    message = refusal("remove", out, annotated / "videos" / "good.mp4", "--dry-run")
    assert set(out.glob("shards/*.tar")) == tars
    assert "fetch or restore" in message
