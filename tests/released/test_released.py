"""Today's commands open everything that a release stored. `make release` adds this checkout to the releases."""

import json
import re
import shutil
import tarfile
from pathlib import Path

import numpy as np
import pytest
import yaml

from tests.support.command import KNOWN_FOCAL, worldreel
from worldreel.annotate.ingest.rules import FIRST_VERSIONS
from worldreel.pipelines import recipes
from worldreel.pipelines.annotate.options import resolve_recipe
from worldreel.pipelines.annotate.resuming import find_changed_options
from worldreel.pipelines.export import descriptions
from worldreel.shared import shards
from worldreel.shared.shards.selection import read_selection

pytestmark = pytest.mark.usefixtures("with_cached_work")  # all releases stored the same video

HERE = Path(__file__).parent
LOADERS = {"annotate": recipes.annotate_recipe, "curate": recipes.curate_recipe, "train": recipes.train_recipe}
OLDER = (
    "b531e8c",
    "71253f1",
    "4adf171",
    "aa97915",
    "53f2311",
    "2dfab80",
    "30c196c",
    "0aa322a",
    "27e8fa2",
    "808721d",
    "ff3c33c",
    "c9ccd00",
    "53de6f2",
    "5667d73",
    "a1270cd",
    "7c6b4e7",
)
"""The releases whose tests are all left to `make test-slow`."""
NEWEST = sorted({path.name.partition(".")[0] for path in HERE.glob("*.tar.xz")} - set(OLDER))


@pytest.fixture(scope="module", params=[*NEWEST, *(pytest.param(name, marks=pytest.mark.slow) for name in OLDER)])
def release(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Unpacks the files that an earlier release wrote, and points their video paths to the new location."""
    folder = tmp_path_factory.mktemp("released")
    with tarfile.open(HERE / f"{request.param}.tar.xz") as tar:
        tar.extractall(folder, filter="data")
    folder /= request.param
    for videos in (*folder.glob("out/plan/*"), *folder.glob("out/manifest/*")):
        source = videos.read_text().partition('"source": "')[2].partition('"')[0]
        videos.write_text(videos.read_text().replace(source, str(folder / "videos")))
    return folder


def test_recipes_of_earlier_releases_load_from_files(release: Path) -> None:
    for command, stored in yaml.load((release / "recipes.yaml").read_text(), yaml.CSafeLoader).items():
        for name, recipe in stored.items():
            saved = release / f"{command}-{name}.yaml"
            saved.write_text(yaml.dump(recipe, Dumper=yaml.CSafeDumper))
            LOADERS[command](str(saved), [])


@pytest.mark.parametrize("redo", [False, True])
def test_dataset_of_an_earlier_release_keeps_its_cutting_rules(release: Path, redo: bool) -> None:
    out = str(release / "out")
    stored = yaml.safe_load((release / "out" / "recipe.yaml").read_text())["cut"]

    recipe = resolve_recipe("embedded", [], str(release / "videos"), out, redo=redo)

    if "rules" in stored:
        assert recipe.cut.rules == stored["rules"]
    else:  # a release stored a switch for each rule that it had
        assert [rule for rule in FIRST_VERSIONS if recipe.cut.applies(rule) != (rule in stored)] == []
    assert not {"cut.rules", "cut.rules_off"} & find_changed_options(out, recipe).keys()


@pytest.mark.slow
def test_top_up_of_a_dataset_with_an_old_switch_keeps_its_shards_and_its_rules(tmp_path: Path) -> None:
    with tarfile.open(HERE / "e952f1f.tar.xz") as tar:
        tar.extractall(tmp_path, filter="data")
    out = tmp_path / "e952f1f" / "out"
    videos = tmp_path / "e952f1f" / "videos"
    for path in (out / "recipe.yaml", *out.glob("manifest/*.jsonl")):
        text = re.sub(r'(transitions"?): null', r"\1: false", path.read_text())
        source = text.partition('"source": "')[2].partition('"')[0]
        path.write_text(text.replace(source, str(videos)) if source else text)
    before = {tar: tar.read_bytes() for tar in out.glob("shards/*.tar")}
    (videos / "second.mp4").write_bytes(next(videos.iterdir()).read_bytes() + bytes(8))

    printed = worldreel("annotate", videos, out, "--inline", "--set=cut.rules_off=[transitions]")

    assert "Labeled 2 clips" in printed
    assert {tar: tar.read_bytes() for tar in before} == before
    cut = yaml.safe_load((out / "recipe.yaml").read_text())["cut"]
    assert (cut["rules"], cut["rules_off"]) == (6, ["transitions"])
    assert "cut.rules_off" in worldreel("annotate", videos, out, "--set=cut.rules_off=[]", code=1)


@pytest.mark.slow
def test_dataset_of_an_earlier_release_can_be_resumed_curated_and_published(release: Path, tmp_path: Path) -> None:
    dataset_folder = shutil.copytree(release / "out", tmp_path / "out")
    assert "1 labeled" in worldreel("status", dataset_folder)
    assert "Labeled 1 clip" in worldreel("annotate", release / "videos", dataset_folder)  # nothing is left to do
    assert "complete" in worldreel("status", dataset_folder)
    (clip,) = shards.read_clips(str(dataset_folder / "shards"))
    assert clip.id in worldreel("clips", dataset_folder)

    worldreel("curate", dataset_folder, "--recipe", dataset_folder / "selection.yaml")
    worldreel("look", dataset_folder, "--to", tmp_path / "look")
    worldreel("publish", dataset_folder, tmp_path / "published")
    assert [clip.id for clip in shards.read_clips(str(tmp_path / "published"))] == [clip.id]

    shutil.rmtree(dataset_folder / "shards")  # as if it had been stopped early
    assert "Labeled 1 clip" in worldreel("annotate", release / "videos", dataset_folder, "--inline")


@pytest.mark.slow
def test_model_of_an_earlier_release_still_generates_the_same_depth_and_cameras(release: Path, tmp_path: Path) -> None:
    run_folder = release / "run"
    generated_folder = tmp_path / "made"

    worldreel(
        "generate", run_folder, generated_folder, "--image", release / "first.png", "--prompt", "a room", "--steps", 2
    )

    (now,), (then,) = (
        shards.read_clips(str(folder / "shards")) for folder in (generated_folder, release / "generated")
    )
    assert now.depth is not None
    assert then.depth is not None
    np.testing.assert_allclose(now.depth.z[::4], then.depth.z[::4], rtol=2e-3)  # the frames of the decoder
    np.testing.assert_allclose(now.cameras.world_from_cam, then.cameras.world_from_cam, atol=1e-5)
    assert then.id in worldreel("evaluate", "model", release / "generated", KNOWN_FOCAL)


@pytest.mark.slow
@pytest.mark.usefixtures("without_plots")
def test_training_run_of_an_earlier_release_can_be_published_and_continued(release: Path, tmp_path: Path) -> None:
    run_folder = shutil.copytree(release / "run", tmp_path / "run")
    recipe = run_folder / "recipe.yaml"
    assert "finished" in worldreel("train", release / "out", run_folder, "--recipe", recipe)
    worldreel("publish", run_folder, tmp_path / "published")
    assert (tmp_path / "published" / "model_index.json").exists()

    output = worldreel("train", release / "out", run_folder, "--recipe", recipe, "--set", "phases.0.steps=3")
    assert "Trained 3 steps" in output
    steps = [yaml.safe_load(line)["step"] for line in (run_folder / "metrics.jsonl").read_text().splitlines()]
    assert steps[-1] == 3

    has_other_targets = release.name in OLDER[: OLDER.index("0aa322a")]
    assert (run_folder / "events.jsonl").read_text().count("resumes with corrected targets") == has_other_targets


@pytest.mark.slow
def test_renamed_video_is_recognized_and_can_be_removed_in_a_dataset_of_an_earlier_release(
    release: Path, tmp_path: Path
) -> None:
    dataset_folder = shutil.copytree(release / "out", tmp_path / "out")
    (video,) = (release / "videos").iterdir()
    renamed = shutil.copy(video, tmp_path / "renamed.mp4")

    assert "Labeled 1 clip" in worldreel("annotate", renamed, dataset_folder)
    assert [clip.source for clip in shards.read_clips(dataset_folder)] == [str(renamed)]

    assert "1 video and 1 clip removed" in worldreel("remove", dataset_folder, renamed)
    assert not list(shards.read_clips(dataset_folder))


def skip_without(release: Path, folder: str) -> None:
    if not (release / folder).exists():
        pytest.skip(f"the sample of this release has no {folder}")


@pytest.mark.slow
@pytest.mark.parametrize("folder", ["published", "repaired"])
def test_a_copy_that_an_earlier_release_made_has_the_labels_of_its_dataset(release: Path, folder: str) -> None:
    skip_without(release, folder)

    (original,), (copy,) = (shards.read_clips(release / name) for name in ("out", folder))

    assert copy.id == original.id
    np.testing.assert_array_equal(copy.cameras.world_from_cam, original.cameras.world_from_cam)


@pytest.mark.slow
def test_export_publication_and_audit_of_an_earlier_release_can_be_repeated(release: Path, tmp_path: Path) -> None:
    skip_without(release, "exported")
    for name in ("exported", "published", "published-model", "audit", "repaired"):
        shutil.copytree(release / name, tmp_path / name)
    dataset_folder = release / "out"
    (clip,) = shards.read_clips(dataset_folder)

    # An outdated export is left alone if it has the frames of the source video, which is not stored here.
    record = json.loads((tmp_path / f"exported/exported/{clip.id}.json").read_text())
    is_outdated = "focal_source" not in record["sequences"][0]
    code = int(is_outdated and descriptions.has_source_frames(record))
    worldreel("export", dataset_folder, "--format=npz", "--to", tmp_path / "exported", "--workers=1", code=code)
    worldreel("publish", dataset_folder, tmp_path / "published", "--workers=1")
    worldreel("publish", release / "run", tmp_path / "published-model")
    worldreel("evaluate", "audit", dataset_folder, tmp_path / "audit", "--repair", tmp_path / "repaired", "--workers=1")

    assert [path.stem for path in (tmp_path / "exported").glob("*.npz")] == [clip.id]
    for name in ("published", "repaired"):
        assert [copy.id for copy in shards.read_clips(tmp_path / name)] == [clip.id]
    assert (tmp_path / "published-model" / "model_index.json").exists()


@pytest.mark.slow
def test_reviews_of_an_earlier_release_still_hold(release: Path, tmp_path: Path) -> None:
    skip_without(release, "reviewed")
    dataset_folder = shutil.copytree(release / "reviewed", tmp_path / "reviewed")
    marks = json.loads((release / "reviews.json").read_text())

    worldreel("curate", dataset_folder, "--set=report.previews=0")

    verdicts = read_selection(dataset_folder).to_pylist()
    assert {row["clip_id"]: "keep" if row["keep"] else "drop" for row in verdicts} == marks
