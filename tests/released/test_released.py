"""Today's commands open everything that a release stored. `make release` adds this checkout to the releases."""

import shutil
import tarfile
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import yaml

from tests.support.command import KNOWN_FOCAL, worldreel
from worldreel.pipelines import recipes
from worldreel.shared import shards

HERE = Path(__file__).parent
LOADERS = {"annotate": recipes.annotate_recipe, "curate": recipes.curate_recipe, "train": recipes.train_recipe}
OLDER = ("b531e8c", "71253f1", "4adf171", "aa97915", "53f2311", "2dfab80", "30c196c", "0aa322a", "27e8fa2", "808721d")
"""The releases that are left to `make test-slow`."""
NEWEST = sorted({path.name.partition(".")[0] for path in HERE.glob("*.tar.xz")} - set(OLDER))


@pytest.fixture(scope="module", params=[*NEWEST, *(pytest.param(name, marks=pytest.mark.slow) for name in OLDER)])
def release(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """What the release stored, as if it had been stored here."""
    folder = tmp_path_factory.mktemp("released")
    with tarfile.open(HERE / f"{request.param}.tar.xz") as tar:
        tar.extractall(folder, filter="data")
    folder /= request.param
    for videos in (*folder.glob("out/plan/*"), *folder.glob("out/manifest/*")):
        source = videos.read_text().partition('"source": "')[2].partition('"')[0]
        videos.write_text(videos.read_text().replace(source, str(folder / "videos")))
    return folder


def test_every_option_is_accepted(release: Path) -> None:
    for command, stored in yaml.safe_load((release / "recipes.yaml").read_text()).items():
        for name, recipe in stored.items():
            saved = release / f"{command}-{name}.yaml"
            saved.write_text(yaml.safe_dump(recipe))
            LOADERS[command](str(saved), [])
            LOADERS[command](
                name, [f"{path}={yaml.safe_dump(value, default_flow_style=True)}" for path, value in _options(recipe)]
            )


def _options(recipe: Any, path: str = "") -> list[tuple[str, Any]]:
    """Every option of a recipe as people write it, `kind` first, because it resets the others."""
    if not isinstance(recipe, dict) or not recipe or path in ("mixture", "per_source"):
        return [(path, recipe)]
    names = sorted(recipe, key=lambda name: name != "kind")
    return [option for name in names for option in _options(recipe[name], f"{path}.{name}".lstrip("."))]


def test_a_run_resumes(release: Path, tmp_path: Path) -> None:
    out = shutil.copytree(release / "out", tmp_path / "out")
    assert "1 labeled" in worldreel("status", out)
    assert "Labeled 1 clip" in worldreel("annotate", release / "videos", out)  # nothing is left to do
    assert "complete" in worldreel("status", out)
    (clip,) = shards.read_clips(str(out / "shards"))
    assert clip.id in worldreel("clips", out)
    worldreel("curate", out, "--recipe", out / "selection.yaml")
    worldreel("look", out, "--to", tmp_path / "look")
    worldreel("publish", out, tmp_path / "published")
    assert [clip.id for clip in shards.read_clips(str(tmp_path / "published"))] == [clip.id]

    shutil.rmtree(out / "shards")  # as if it had been stopped early
    assert "Labeled 1 clip" in worldreel("annotate", release / "videos", out, "--inline")


def test_a_model_generates_what_it_generated_then(release: Path, tmp_path: Path) -> None:
    run = release / "run"
    made = tmp_path / "made"
    worldreel("generate", run, made, "--image", release / "first.png", "--prompt", "a room", "--steps", 2)
    (now,), (then,) = (shards.read_clips(str(folder / "shards")) for folder in (made, release / "generated"))
    assert now.depth is not None
    assert then.depth is not None
    np.testing.assert_allclose(now.depth.z[::4], then.depth.z[::4], rtol=2e-3)  # the frames of the decoder
    np.testing.assert_allclose(now.cameras.world_from_cam, then.cameras.world_from_cam, atol=1e-5)
    assert then.id in worldreel("evaluate", "model", release / "generated", KNOWN_FOCAL)


@pytest.mark.usefixtures("without_plots")
def test_a_training_resumes(release: Path, tmp_path: Path) -> None:
    run = shutil.copytree(release / "run", tmp_path / "run")
    recipe = run / "recipe.yaml"
    assert "finished" in worldreel("train", release / "out", run, "--recipe", recipe)
    worldreel("publish", run, tmp_path / "published")
    assert (tmp_path / "published" / "model_index.json").exists()
    said = worldreel("train", release / "out", run, "--recipe", recipe, "--set", "phases.0.steps=3")
    assert "Trained 3 steps" in said
    steps = [yaml.safe_load(line)["step"] for line in (run / "metrics.jsonl").read_text().splitlines()]
    assert steps[-1] == 3
    has_other_targets = release.name in OLDER[: OLDER.index("0aa322a")]
    assert (run / "events.jsonl").read_text().count("resumes with corrected targets") == has_other_targets


def test_a_video_is_known_by_its_clips_and_can_be_removed(release: Path, tmp_path: Path) -> None:
    out = shutil.copytree(release / "out", tmp_path / "out")
    (video,) = (release / "videos").iterdir()
    renamed = shutil.copy(video, tmp_path / "renamed.mp4")
    assert "Labeled 1 clip" in worldreel("annotate", renamed, out)
    assert [clip.source for clip in shards.read_clips(out)] == [str(renamed)]
    assert "1 video and 1 clip removed" in worldreel("remove", out, renamed)
    assert not list(shards.read_clips(out))
