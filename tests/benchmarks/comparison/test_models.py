"""Plants faults in generation, the experimental stages and the dry run. Each must show, and only where it acts."""

import re

import pytest

from tests.benchmarks.comparison import record
from tests.benchmarks.comparison.planting import find, list_names, run_compare
from worldreel.shared.version import COMMIT_FILE

pytestmark = [pytest.mark.slow, pytest.mark.release, pytest.mark.timeout(3600)]  # the first test compares for all

FAULTS = {
    COMMIT_FILE: ("$Format:%ct %H$", f"1800000000 {40 * 'a'}"),  # another version, which is no difference
    "train/experiments/warping.py": """
_sharpen = sharpen
def sharpen(clip, image):
    return _sharpen(clip, image // 2)
""",
    "train/experiments/matching.py": """
def move_resting_objects(labels):
    return labels
""",
    "train/loop.py": """
_accumulate_gradient = accumulate_gradient
def accumulate_gradient(trainer, step, batch):
    _accumulate_gradient(trainer, step, batch)
    stage = step.phase.stage
    if stage.kind != "renderer" or stage.latent_weight:
        return
    for weight in trainer.models.renderer.parameters():
        if weight.grad is not None:
            weight.grad.neg_()
""",
    "pipelines/train/forecast.py": ("without `--dry-run` to train", "to train"),
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("compare")


@pytest.fixture(scope="module")
def faulty(folder):
    result = run_compare(folder, FAULTS, "--parts", "experiments", "forecast", "generation")
    assert result.status == 1, result.printed
    return result


def test_a_changed_video_is_listed_only_for_the_clips_that_are_warped(faulty):
    assert list_names(faulty.differences["[generation] included model: clip"]) == ["rgb"]
    assert "rgb" in list_names(faulty.differences["[generation] included model, long: clip"])
    assert find(faulty, r"\[generation\] (plain model|model with a renderer|.*--no-render)") == {}


def test_a_change_to_the_matching_of_objects_is_listed(faulty):
    assert "motion.scene_flow" in list_names(faulty.differences["[generation] included model, --match-objects: clip"])


def test_changed_training_is_listed_only_for_its_stage(faulty):
    assert list(find(faulty, r"\[experiments")) == [
        "[experiments] renderer: losses",
        "[experiments] renderer: weights of the renderer",
        "[experiments] renderer: files of the model",
    ]


def test_changed_files_of_a_model_are_listed_without_its_version(faulty):
    changed_files = list_names(faulty.differences["[experiments] renderer: files of the model"])
    assert changed_files == ["renderer/diffusion_pytorch_model.safetensors", "training.json"]


def test_a_changed_line_of_the_dry_run_is_listed(faulty):
    dry_runs = find(faulty, r"\[forecast")
    assert len(dry_runs) == 6
    for lines in dry_runs.values():
        assert re.fullmatch(r" +line \d+: differs\n +was Next: .*\n +is  Next: repeat the command to train.\n", lines)


def test_every_loss_contributes_to_its_stage(faulty, folder):
    """A loss without labels is 0 in both versions, whatever has changed in it."""
    seen = record.load(next(folder.glob("cache/observe_experiments-*")))
    losses = {
        (heading, name): values for heading in seen if "losses" in heading for name, values in seen[heading].items()
    }
    assert ("renderer with latent_weight: losses", "renderer.latent") in losses
    assert [key for key, values in losses.items() if not values.sample.any()] == []


def test_every_generated_clip_has_scene_flow_and_each_long_one_has_several_windows(faulty, folder):
    seen = record.load(next(folder.glob("cache/observe_generation-*")))
    names = [heading.removesuffix(": clip") for heading in seen if heading.endswith(": clip")]
    without_scene_flow = [name for name in names if not seen[f"{name}: clip"]["motion.scene_flow"].sample.any()]
    assert without_scene_flow == []
    assert [name for name in names if "drift_scale" in seen[f"{name}: scores"]] == [
        "included model, long",
        "plain model, long",
        "model with a renderer, long",
    ]
