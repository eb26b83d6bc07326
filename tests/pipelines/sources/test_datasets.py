"""Datasets through the same command as videos: every kind end to end, from disk and from a bucket."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
import yaml

from tests.support.miniatures import (
    bedlam,
    capture,
    drawing,
    dynamic_replica,
    extras,
    omniworld,
    point_odyssey,
    spatialvid,
)
from tests.support.miniatures.independent import movi
from tests.support.miniatures.independent.world import World
from tests.support.workers import quick
from tests.support.workers.threads import run_annotate
from worldreel.pipelines import sources
from worldreel.pipelines.annotate import run as annotation
from worldreel.pipelines.annotate import worker
from worldreel.pipelines.engine.workers.pool import InlinePool
from worldreel.pipelines.recipes import AnnotateRecipe
from worldreel.pipelines.sources import datasets
from worldreel.pipelines.sources.datasets import DATASETS
from worldreel.shared import config, files, shards
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.errors import InputError

WRITERS: dict[str, Callable[[Path], object]] = {
    "pointodyssey": point_odyssey.write,
    "bedlam": bedlam.write,
    "bedlam2": bedlam.write2,
    "dynamic_replica": dynamic_replica.write,
    "omniworld": omniworld.write,
    "spatialvid": spatialvid.write,
    "panda70m": lambda root: spatialvid.panda(root, "0000001_00002"),
    "virtual_kitti2": extras.kitti,
    "spring": extras.spring,
    "sintel": extras.sintel,
    "tartanair": extras.tartanair,
    "tartanair_v2": extras.tartanair_v2,
    "kubric": extras.kubric,
    "realestate10k": extras.realestate10k,
    "capture": capture.write,
}
FPS = {"omniworld": 24.0, "virtual_kitti2": 10.0, "sintel": 24.0, "kubric": 12.0}


def _recipe(kind: str) -> AnnotateRecipe:
    size = [f"cut.frames={drawing.FRAMES}", "cut.height=48", "cut.width=64", f"cut.fps={FPS.get(kind, 30.0)}"]
    return config.load(AnnotateRecipe, AnnotateRecipe(), size)


def test_every_dataset_reader_has_a_test_data_writer() -> None:
    assert set(WRITERS) == {kind for kind in DATASETS if not datasets.is_generated(kind)} - {"vipe", "npz"}


@pytest.mark.slow
@pytest.mark.parametrize("kind", WRITERS)
def test_clip_of_each_dataset_keeps_its_licence_and_label_sources_through_shard_encoding(
    tmp_path: Path, kind: str
) -> None:
    """A worker cuts, loads and encodes the clip. Each decoded label must name the dataset as its source."""
    WRITERS[kind](tmp_path / "data")
    recipe = _recipe(kind)
    source = worker.create_clip_source(kind, recipe)
    entry = next(iter(sources.entries(f"{kind}:{tmp_path}/data")))
    cut_list = str(tmp_path / "a.cut.json")

    source.cut(entry, cut_list, lambda span: True)
    clip = source.load(cut_list, 0)
    decoded = shards.decode(clip.id, shards.encode(clip, recipe.store))

    assert decoded.shape == (drawing.FRAMES, 48, 64)
    assert decoded.licence == DATASETS[kind].licence
    provided_labels = [label for label in ("depth", "cameras", "motion", "flow") if getattr(decoded, label) is not None]
    assert all(getattr(decoded, label).source == kind for label in provided_labels)
    assert bool(provided_labels) == (kind != "panda70m")


def test_annotate_imports_point_odyssey_ground_truth_and_estimates_the_missing_flow(tmp_path: Path) -> None:
    point_odyssey.write(tmp_path / "data")
    point_odyssey.write(tmp_path / "data", "gso_in_big")
    dataset_folder = str(tmp_path / "out")

    summary = annotation.annotate(
        f"point_odyssey:{tmp_path}/data", dataset_folder, _recipe("pointodyssey"), inline=True
    )

    assert (summary.annotated, summary.failed) == (1, 1)
    (clip,) = shards.read_clips(f"{dataset_folder}/shards")
    ground_truth = drawing.true().clip
    assert clip.depth.source == clip.cameras.source == "pointodyssey"
    assert clip.flow.source == "dis", "what the dataset lacks, annotators fill"
    np.testing.assert_array_equal(clip.motion.dynamic, ground_truth.motion.dynamic)
    assert clip.scores["selfcheck_tracks"] < 0.005

    rows = {row["status"]: row for row in shards.read_index(f"{dataset_folder}/shards").to_pylist()}
    assert "its tracks are missing" in rows["failed"]["reason"]
    assert rows["annotated"]["dataset"] == "pointodyssey"
    assert rows["annotated"]["metric"]


@pytest.mark.slow
def test_a_dataset_that_was_moved_keeps_its_clips(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    extras.sintel(tmp_path / "data")
    recipe = _recipe("sintel")
    dataset_folder = str(tmp_path / "out")

    def run(root: Path) -> list[str]:
        pool = InlinePool(quick.quick_worker(recipe))
        annotation.annotate(f"sintel:{root}", dataset_folder, recipe, start_pool=lambda: pool)
        return shards.read_index(dataset_folder)["clip_id"].to_pylist()

    before = run(tmp_path / "data")
    (tmp_path / "data").rename(tmp_path / "elsewhere")
    assert run(tmp_path / "elsewhere") == before
    assert f"moved here from {tmp_path}/data; their clips are kept" in capsys.readouterr().err


@pytest.mark.slow
def test_dataset_scene_is_relabeled_when_an_image_changes_but_not_when_it_is_moved(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def run(root: str) -> tuple[bool, str]:
        run_annotate(f"spring:{tmp_path / root}", tmp_path / "out", _recipe("spring"), changed="replace")
        (row,) = shards.read_index(tmp_path / "out").to_pylist()
        return "changed since labeling" in capsys.readouterr().err, row["work_key"]

    extras.spring(tmp_path / "data")
    _, key = run("data")

    shutil.copytree(tmp_path / "data", tmp_path / "moved")
    shutil.rmtree(tmp_path / "data")
    assert run("moved") == (False, key)

    with open(min((tmp_path / "moved").rglob("frame_left/*.png")), "ab") as image:
        image.write(b"other bytes")
    is_changed, new_key = run("moved")
    assert (is_changed, new_key != key) == (True, True)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["pointodyssey", "dynamic_replica", "spatialvid", "spring", "realestate10k"])
def test_dataset_in_a_bucket_gives_the_same_clip_as_on_disk(tmp_path: Path, bucket: str, kind: str) -> None:
    """The datasets cover images, streamed npz, gzip, torch files, video, zip, HDF5 and text."""
    WRITERS[kind](tmp_path / "data")
    for path in sorted((tmp_path / "data").rglob("*")):
        if path.is_file():
            files.write_whole(f"{bucket}/{path.relative_to(tmp_path)}", path.read_bytes())

    loaded: list[AnnotatedClip] = []
    for root in (str(tmp_path / "data"), f"{bucket}/data"):
        entry = next(iter(sources.entries(f"{kind}:{root}")))
        source = worker.create_clip_source(kind, _recipe(kind))
        source.cut(entry, f"{tmp_path}/a.json", lambda span: True)
        loaded.append(source.load(f"{tmp_path}/a.json", 0))

    from_disk, from_bucket = loaded
    np.testing.assert_array_equal(from_disk.rgb, from_bucket.rgb)
    np.testing.assert_array_equal(from_disk.cameras.world_from_cam, from_bucket.cameras.world_from_cam)
    if kind != "realestate10k":
        np.testing.assert_array_equal(from_disk.depth.z, from_bucket.depth.z)
        np.testing.assert_array_equal(from_disk.motion.scene_flow, from_bucket.motion.scene_flow)
        np.testing.assert_array_equal(from_disk.motion.dynamic, from_bucket.motion.dynamic)


@pytest.mark.slow
def test_movi_tfrecords_in_a_bucket_give_the_same_labels_as_on_disk(tmp_path: Path, bucket: str) -> None:
    world = World(num_frames=drawing.FRAMES, width=64, height=48, focal=56.0, ceiling=True)
    shard = movi.write(tmp_path / "data", world, records=2)
    files.write_whole(f"{bucket}/{shard.relative_to(tmp_path)}", shard.read_bytes())

    loaded: list[AnnotatedClip] = []
    for root in (str(tmp_path / "data"), f"{bucket}/data"):
        entries = list(sources.entries(f"movi:{root}"))
        assert [entry.uri[-8:] for entry in entries] == ["-00001/0", "-00001/1"]
        source = worker.create_clip_source("kubric", _recipe("kubric"))
        source.cut(entries[1], f"{tmp_path}/a.json", lambda span: True)
        loaded.append(source.load(f"{tmp_path}/a.json", 0))

    from_disk, from_bucket = loaded
    for label, name in (("depth", "z"), ("motion", "scene_flow"), ("flow", "forward"), ("cameras", "world_from_cam")):
        np.testing.assert_array_equal(
            getattr(getattr(from_disk, label), name), getattr(getattr(from_bucket, label), name)
        )
    np.testing.assert_array_equal(from_disk.motion.dynamic, world.dynamic)


@pytest.mark.slow
def test_generated_test_datasets_take_less_than_2_mb(tmp_path: Path) -> None:
    for kind, write in WRITERS.items():
        write(tmp_path / kind)
    sizes = {kind: sum(p.stat().st_size for p in (tmp_path / kind).rglob("*") if p.is_file()) for kind in WRITERS}
    assert min(sizes.values()) > 5_000
    assert sum(sizes.values()) < 2_000_000, sizes


def test_dataset_prefix_of_a_source_is_parsed_and_normalized(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert sources.parse_dataset("Point_Odyssey:data") == ("pointodyssey", "data")
    assert sources.parse_dataset("vkitti2:s3://b/x") == ("virtual_kitti2", "s3://b/x")
    assert sources.parse_dataset("s3://bucket/videos") is None
    assert sources.parse_dataset("/data/a:b.mp4") is None
    assert sources.canonical("pointodyssey:data") == f"pointodyssey:{tmp_path}/data"


def test_unknown_dataset_prefix_is_rejected() -> None:
    with pytest.raises(InputError, match=r"there is no dataset 'odyssey'; `worldreel tools datasets` lists them"):
        sources.entries("odyssey:/data")


def test_empty_dataset_is_rejected_with_the_expected_layout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "empty").mkdir()
    with pytest.raises(InputError, match=r"holds no scene of PointOdyssey v1.2, expected \{train,val,test\}"):
        sources.entries("pointodyssey:empty")


def test_dataset_overview_prints_the_command_licence_and_layout_of_each(capsys: pytest.CaptureFixture[str]) -> None:
    datasets.show()
    stdout = capsys.readouterr().out
    for dataset in DATASETS.values():
        assert f"worldreel annotate {dataset.kind}:" in stdout
        assert (dataset.licence or "") in stdout
        assert dataset.about.layout in stdout


def test_dataset_options_survive_a_json_round_trip() -> None:
    for dataset in DATASETS.values():
        decoded = type(dataset).model_validate(json.loads(dataset.model_dump_json()))
        assert decoded == dataset


def test_only_and_exclude_options_select_dataset_scenes_and_are_saved_with_the_recipe(tmp_path: Path) -> None:
    from tests.support.miniatures import point_odyssey
    from worldreel.pipelines import recipes, sources
    from worldreel.pipelines.annotate import worker
    from worldreel.pipelines.sources import datasets

    for split_, name in (("train", "a"), ("train", "b"), ("val", "a")):
        point_odyssey.write(tmp_path / "po", name, split=split_)
    source = f"pointodyssey:{tmp_path / 'po'}"
    overrides = ["source.only=[train]", "source.exclude=[{scenes: [b], why: blurred}]", "source.fps=24"]
    recipe = recipes.annotate_recipe("embedded", overrides, source)

    saved = config.load(AnnotateRecipe, yaml.safe_load(config.dump(recipe)))
    assert saved == recipe
    assert recipes.with_source_defaults(saved, source) is saved

    # `only` filters the listing, whereas an excluded scene fails with its reason.
    assert [entry.uri[-7:] for entry in sources.entries(source, recipe.source)] == ["train/a", "train/b"]
    scenes = worker.create_clip_source("pointodyssey", saved)
    with pytest.raises(InputError, match=r"train/b: excluded \(b: blurred\)"):
        scenes.cut(sources.Entry(uri=f"{tmp_path}/po/train/b"), str(tmp_path / "cut"), lambda span: True)
    assert datasets.DATASETS["pointodyssey"].open(f"{tmp_path}/po/train/b")

    # Options that select nothing, or do not apply, are rejected.
    empty_recipe = recipes.annotate_recipe("embedded", ["source.only=[test]"], source)
    with pytest.raises(InputError, match=r"holds no scene of PointOdyssey v1.2 that `only` names \(test\)"):
        sources.entries(source, empty_recipe.source)
    with pytest.raises(InputError, match="SOURCE names no dataset"):
        recipes.annotate_recipe("embedded", ["source.only=[test]"], "videos/")
    with pytest.raises(InputError, match=r"unknown option source\.onyl, did you mean source\.only"):
        recipes.annotate_recipe("embedded", ["source.onyl=[test]"], source)
    assert recipes.with_source_defaults(recipe, "videos/").source is None


def test_show_prints_the_options_of_a_named_dataset(capsys: pytest.CaptureFixture[str]) -> None:
    datasets.show("BEDLAM")
    stdout = capsys.readouterr().out
    for name in ("only", "exclude", "exclude_list", "edge_px", "max_range_m", "fps"):
        assert f"--set source.{name}=" in stdout


def test_show_rejects_an_unknown_dataset() -> None:
    with pytest.raises(InputError, match="there is no dataset"):
        datasets.show("nosuch")
