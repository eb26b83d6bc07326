"""All annotators of a recipe, and the trial that each worker makes before it takes a clip."""

from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from tests.support.command import refusal
from worldreel.annotate.flow.dis import Dis
from worldreel.annotate.flow.sea_raft import SeaRaft
from worldreel.pipelines.annotate import labeler, pools, preflight
from worldreel.pipelines.engine.tasks import Failure
from worldreel.pipelines.engine.workers.pool import InlinePool
from worldreel.pipelines.recipes import AnnotateRecipe, annotate_recipe
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.errors import InputError


@pytest.fixture(autouse=True)
def _needs_a_trial(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Dis, "skip_smoke_test", False)


def labeled_in_trial(recipe: AnnotateRecipe) -> list[AnnotatedClip]:
    """Runs a recipe's smoke test, and returns the clips that it labeled."""
    clips = []

    class Recording(labeler.Labeler):
        def __call__(self, *arguments: Any) -> AnnotatedClip:
            clips.append(super().__call__(*arguments))
            return clips[-1]

    Recording(recipe, 1).trial()
    return clips


@pytest.mark.slow
def test_smoke_test_computes_every_label_of_the_default_recipe() -> None:
    (clip,) = labeled_in_trial(AnnotateRecipe())
    assert all(label is not None for label in (clip.cameras, clip.depth, clip.motion, clip.flow))
    assert np.median(clip.flow.forward[..., 0]) == pytest.approx(-2, abs=0.2)  # the wall's speed
    assert clip.scores


@pytest.mark.slow
def test_smoke_test_is_skipped_for_a_recipe_without_weights_or_gpus(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()
    assert not labeled_in_trial(AnnotateRecipe())
    assert len(labeled_in_trial(AnnotateRecipe(flow=Dis(gpus=0.5)))) == 1


def test_worker_fails_to_start_if_its_flow_model_raises_in_the_smoke_test(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def load(self: Dis) -> Any:
        class Broken:
            source = "broken"

            def __call__(self, rgb: np.ndarray, pairs: np.ndarray) -> Any:
                raise RuntimeError("no kernel image is available for execution on the device")

        return Broken()

    monkeypatch.setattr(Dis, "load", load)

    outcome = InlinePool(pools.worker(AnnotateRecipe(), annotates=True)).start(0).result()

    assert isinstance(outcome, Failure)
    assert outcome.message == (
        "flow (dis): fails on a trial of 5 frames: RuntimeError: "
        "no kernel image is available for execution on the device"
    )


def test_smoke_test_runs_a_camera_estimator_only_if_the_estimator_supports_it(monkeypatch: pytest.MonkeyPatch) -> None:
    recipe = AnnotateRecipe()
    monkeypatch.setattr(type(recipe.cameras), "supports_smoke_test", False)
    monkeypatch.setattr(type(recipe.cameras), "load", lambda self: lambda clip, flow: 1 / 0)
    labeler.Labeler(recipe, 1).trial()

    monkeypatch.setattr(type(recipe.cameras), "supports_smoke_test", True)
    with pytest.raises(InputError, match=r"cameras \(flow_ba\): fails on a trial"):
        labeler.Labeler(recipe, 1).trial()


def test_smoke_test_is_repeated_only_after_a_failure_or_a_change_of_weights(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    label = Mock(side_effect=[RuntimeError("broken"), None, None])
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(SeaRaft, "load", lambda self: Dis().load())
    monkeypatch.setattr(labeler.Labeler, "__call__", label)
    weights = tmp_path / "flow.safetensors"
    weights.write_bytes(b"1")
    recipe = AnnotateRecipe(flow=SeaRaft(weights=str(weights), gpus=0))

    with pytest.raises(InputError, match="broken"):
        labeler.Labeler(recipe, 1).trial()
    for _ in range(2):
        labeler.Labeler(recipe, 1).trial()
    assert label.call_count == 2

    weights.write_bytes(b"22")
    labeler.Labeler(recipe, 1).trial()
    assert label.call_count == 3


@pytest.mark.parametrize(
    ("options", "skipped", "device"),
    [([], [], "cpu"), (["fleet.geometry=gpu"], [], "cuda"), (["fleet.geometry=gpu"], ["cameras"], "cpu")],
)
def test_geometry_gets_the_gpu_only_on_request_and_in_a_worker_that_has_one(options, skipped, device, monkeypatch):
    recipe = annotate_recipe("embedded", ["cameras.gpus=1", *options])
    monkeypatch.setattr(type(recipe.cameras), "load", lambda self: None)

    assert labeler.Labeler(recipe, 1, skipped)._runner.device == device
    assert recipe.plan.keys() == annotate_recipe("embedded", ["cameras.gpus=1"]).plan.keys()


@pytest.mark.parametrize("flags", [[], ["--dry-run"]])
def test_geometry_on_a_gpu_is_refused_for_a_recipe_without_one(flags, tmp_path) -> None:
    options = ["--recipe=embedded", "--set=fleet.geometry=gpu", *flags]
    assert "runs none on a GPU" in refusal("annotate", "rooms:1", tmp_path / "out", *options)

    preflight.check_device(annotate_recipe("open", ["fleet.geometry=gpu"]), on_cluster=True)
