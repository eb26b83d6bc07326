"""`worldreel status RUN`, from the files that a run has written so far."""

import json
from pathlib import Path

import pytest

from tests.support.command import worldreel
from worldreel.pipelines.train import status
from worldreel.shared import config
from worldreel.shared.output import kinds, write
from worldreel.train.experiments.recipes import TINY

SPEED = {"phase": "generator", "samples_per_second": 2.0}


def told(
    run: Path, *records: dict[str, object], checkpoint: int | None = None, events: tuple[str, ...] = ("start",)
) -> list[str]:
    (run / "recipe.yaml").write_bytes(config.save(TINY))
    (run / "events.jsonl").write_text("".join(f"{json.dumps({'event': kind})}\n" for kind in events))
    (run / "metrics.jsonl").write_text("".join(f"{json.dumps(record)}\n" for record in records))
    if checkpoint is not None:
        folder = run / "checkpoints" / f"{checkpoint:08d}"
        folder.mkdir(parents=True)
        (folder / "state.json.sha256").touch()
    return status.lines(run, status.facts(run))


def test_steps_whose_samples_could_not_be_read_have_no_loss(tmp_path: Path) -> None:
    assert told(tmp_path, {"step": 1, **SPEED})[0] == "1 of 50 steps"
    measured = {"step": 1, "loss.total": 0.5, **SPEED}
    assert told(tmp_path, measured, {"step": 2, **SPEED})[0] == "2 of 50 steps, generator loss 0.5"


@pytest.mark.parametrize("locked", [True, False])
def test_a_run_can_be_saved_before_it_is_measured(
    tmp_path: Path, locked: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(status, "is_busy", lambda *_: locked)
    found = told(tmp_path, checkpoint=3)
    assert found[:2] == [
        "3 of 50 steps",
        "running" if locked else "stopped before its end: run the same command again to resume",
    ]


def test_what_was_unusual_is_counted(tmp_path: Path) -> None:
    found = told(tmp_path, {"step": 1, **SPEED}, events=("start", "corrupt", "corrupt", "no_captions"))
    assert "unusual: corrupt (2 times), no captions; see" in found[-1]


def test_a_run_that_still_loads_its_model_is_a_training(tmp_path: Path) -> None:
    (tmp_path / "checkpoints").mkdir()
    with write(tmp_path, kinds.TRAINING):
        assert worldreel("status", tmp_path) == "running: it is loading the model and checking the setup\n"
    assert worldreel("status", tmp_path) == "stopped before its first step\n"
