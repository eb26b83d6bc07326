"""What is made for others names no folder, host or bucket. Each of those has `MARKER` in its name here."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
import webdataset

import worldreel as api
from tests.support import commits, living, scene, shot
from tests.support.command import terminal_output, worldreel
from tests.support.training import ranks, reimported, runs, tiny_bases
from worldreel.curate.config import Splits
from worldreel.pipelines.export.deletion import VideoHashes
from worldreel.pipelines.export.publish import model_files
from worldreel.shared import config, output, shards
from worldreel.train.config import TrainRecipe
from worldreel.train.run.checkpoint.record import Ancestry, TrainingHistory
from worldreel.train.saved import loading

pytestmark = pytest.mark.slow

LICENCE = "https://example.org/terms"
RELEASE_WITH_PATHS = "7c6b4e7e"


@pytest.fixture
def out(tmp_path: Path) -> Path:
    """A dataset whose videos have the same name, and lie on a disk, in a bucket and on a server."""
    folder = tmp_path / "MARKER" / "out"
    clip = scene.tiny("orbit", frames=9)
    clip = clip.with_(
        depth=replace(clip.depth, source="transformers(/home/MARKER/depth)"),
        caption="either/or /this/too",
        licence=LICENCE,
        provenance={"caption": {"options": {"url": "http://MARKER.invalid/v1"}}},
    )
    sources = [f"{tmp_path}/MARKER/v.mp4", "s3://MARKER/v.mp4", "https://MARKER.invalid/MARKER/v.mp4?id=MARKER"]
    return shot.store([clip.with_(id=f"c{number}", source=source) for number, source in enumerate(sources)], folder)


def read_sources(export: Path) -> list[str]:
    return [json.loads(path.read_text())["sequences"][0]["source"] for path in sorted(export.glob("exported/*"))]


def test_publications_exports_and_pages_name_no_location(out: Path, tmp_path: Path) -> None:
    shared = tmp_path / "shared"
    (out.parent / "drop.txt").write_text("c2\n")
    worldreel("publish", out, shared / "set", "--workers=1")
    worldreel("export", out, "--format=realestate10k", "--size=stored", "--to", shared / "poses", "--workers=1")
    printed = terminal_output("export", out, "c0", "--format=npz", "--to", shared / "without-video")
    worldreel("look", out, "c2", "--to", shared / "look", "--beside", shutil.copytree(out, out.parent / "b" / "out"))
    options = ["min_frames=5", "duplicates=null", "report.previews=1", f"drop_list={out.parent}/drop.txt"]
    worldreel("curate", out, *(f"--set={option}" for option in options))
    shutil.copytree(out / "report", shared / "report")

    assert living.files_with("MARKER", shared) == set()
    assert "v.mp4: no such file" in printed
    published = list(shards.read_clips(shared / "set"))
    assert [clip.source for clip in published] == read_sources(shared / "poses")
    assert len({clip.source for clip in published}) == 3
    assert {(clip.caption, clip.licence) for clip in published} == {("either/or /this/too", LICENCE)}
    assert LICENCE in (shared / "look" / "index.html").read_text()


@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
def test_the_tars_of_a_publication_have_a_corrected_licence(out: Path, tmp_path: Path) -> None:
    worldreel("publish", out, tmp_path / "set", "--workers=1")
    living.correct_index(out, "a-00", {"c1": {"licence": "CC-BY-NC-4.0"}})
    worldreel("publish", out, tmp_path / "set", "--workers=1")

    samples = webdataset.WebDataset(list(map(str, tmp_path.glob("set/shards/*.tar"))), shardshuffle=False)
    assert [sample["worldreel.txt"]["licence"] for sample in samples.decode(api.decode)] == [
        LICENCE,
        "CC-BY-NC-4.0",
        LICENCE,
    ]


def test_an_earlier_export_loses_its_locations_even_where_its_clips_are_not_requested(
    out: Path, tmp_path: Path
) -> None:
    if not commits.has_commit(RELEASE_WITH_PATHS):
        pytest.skip(f"needs git and the commit {RELEASE_WITH_PATHS}")
    release = commits.extract(RELEASE_WITH_PATHS, tmp_path / "release")
    options = ["--format=realestate10k", "--size=stored", "--workers=1"]
    exports = {"poses": [str(out), *options]}
    reimported.run("tests.support.exporting", str(release), exports, path=[release], folder=tmp_path)
    assert len(living.files_with("MARKER", tmp_path / "poses")) == 3

    worldreel("export", out, "c0", *options, "--to", tmp_path / "poses")

    assert living.files_with("MARKER", tmp_path / "poses") == set()
    assert len(set(read_sources(tmp_path / "poses"))) == 3
    recorded_video = output.read(tmp_path / "poses").results["exported/c1.json"].facts["video"]
    assert VideoHashes(*recorded_video) == VideoHashes.of({"source": "s3://MARKER/v.mp4"})
    worldreel("export", out, *options, "--to", tmp_path / "poses")  # the record knows the rewritten files


@pytest.mark.filterwarnings("default")  # diffusers' own are not ours to fix
def test_a_published_model_names_no_folder_and_still_loads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.chdir(tmp_path)
    data = shot.store([scene.tiny("orbit", frames=9)], tmp_path / "MARKER" / "data")
    living.curate(data, min_frames=5, duplicates=None, splits=Splits(validation=0))
    base = tiny_bases.write("cogvideox", tmp_path / "MARKER" / "base")
    model = {"base": str(base), "text": {"kind": "t5", "dtype": "float32"}, "lora_rank": 2}
    first = ranks.quick(("generator", 1), model=model)
    runs.train(first, data, Path("MARKER/first"))
    second = ranks.quick(("generator", 1), model=model | {"base": "MARKER/first/model"})
    runs.train(second.changed(latent_cache=str(tmp_path / "MARKER" / "latents")), data, tmp_path / "run")

    worldreel("publish", "run", "shared/model")
    shutil.rmtree("MARKER")
    worldreel("publish", "shared/model", "shared/again")

    assert living.files_with("MARKER", tmp_path / "shared") == set()
    assert Path("shared/again/LICENSE").read_text() == "the terms of the base"
    assert loading.load(Path("shared/again")).config.base == "private:model"
    assert "changed after training" not in caplog.text


@pytest.mark.parametrize(("pin", "expected"), [("@abc", "someone/base"), ("abc", "private:base")])
def test_a_published_model_keeps_the_name_of_its_base_only_if_that_is_on_the_hub(pin: str, expected: str) -> None:
    recipe = config.load(TrainRecipe, ranks.quick(("generator", 1)), ["model.base=someone/base"])
    history = TrainingHistory(recipe=recipe, pins={"someone/base": pin})
    history.begin_span(recipe.phases[0], "out", "latent_cache was , is MARKER/latents; logging.every was 1, is 2")

    public = model_files.anonymize_history(history, Ancestry(first_base="THUDM/CogVideoX-5b-I2V", licence="other"))

    assert (public.recipe.model.base, public.pins) == (expected, {expected: pin})
    assert public.ancestry.first_base == "THUDM/CogVideoX-5b-I2V"
    assert public.spans[0].changes == "logging.every was 1, is 2"
