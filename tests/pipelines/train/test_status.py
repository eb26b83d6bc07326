"""`worldreel status RUN`, from the files that a run has written so far."""

import json
from pathlib import Path

import pytest

from tests.support.command import terminal_output, worldreel
from worldreel.pipelines.train import status
from worldreel.pipelines.train.status import warn_about_decoder
from worldreel.shared import config
from worldreel.shared.output import kinds, write
from worldreel.shared.process import messages
from worldreel.train.experiments.recipes import TINY
from worldreel.train.run.monitoring import baseline

SPEED = {"phase": "generator", "samples_per_second": 2.0}


def status_lines(
    run: Path, *records: dict[str, object], checkpoint: int | None = None, events: tuple[str, ...] = ("start",)
) -> list[str]:
    """Fakes a run folder with these metrics and events, and returns the lines that `worldreel status` prints."""
    (run / "checkpoints").mkdir(exist_ok=True)
    (run / "recipe.yaml").write_bytes(config.save(TINY))
    (run / "events.jsonl").write_text("".join(f"{json.dumps({'event': kind})}\n" for kind in events))
    (run / "metrics.jsonl").write_text("".join(f"{json.dumps(record)}\n" for record in records))
    if checkpoint is not None:
        folder = run / "checkpoints" / f"{checkpoint:08d}"
        folder.mkdir(parents=True)
        (folder / "state.json.sha256").touch()
    return terminal_output("status", run).splitlines()


def test_steps_whose_samples_could_not_be_read_have_no_loss(tmp_path: Path) -> None:
    assert status_lines(tmp_path, {"step": 1, **SPEED})[:-1] == ["Training stopped after 1 of 50 steps."]
    measured = {"step": 1, "loss.total": 0.5, **SPEED}
    assert status_lines(tmp_path, measured, {"step": 2, **SPEED})[1] == "  Loss  0.5 in the generator phase"


@pytest.mark.parametrize("locked", [True, False])
def test_training_status_takes_the_step_from_a_checkpoint_if_no_metrics_were_logged(
    tmp_path: Path, locked: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(status, "is_busy", lambda *_: locked)
    lines = status_lines(tmp_path, checkpoint=3)

    assert lines[0] == (
        "Training is running: 3 of 50 steps are done." if locked else "Training stopped after 3 of 50 steps."
    )
    assert lines[-1].startswith("Next: repeat") != locked


def test_training_status_counts_unreadable_clips(tmp_path: Path) -> None:
    lines = status_lines(tmp_path, {"step": 1, **SPEED}, events=("start", "corrupt", "corrupt", "no_captions"))
    assert lines[1].startswith("warning: ")
    assert lines[2:-1] == ["  Clips that could not be read: 2"]


def test_training_status_recognizes_a_run_that_is_still_loading_its_model(tmp_path: Path) -> None:
    (tmp_path / "checkpoints").mkdir()
    with write(tmp_path, kinds.TRAINING):
        assert worldreel("status", tmp_path) == "Training is loading the model and checking the setup.\n"
    assert worldreel("status", tmp_path) == "Training stopped before its first step.\n"


@pytest.mark.parametrize("num_steps", [50, 5000])
def test_an_untrained_decoder_is_a_reason_to_act_only_after_more_than_a_trial(num_steps, capsys):
    messages.show()
    warn_about_decoder(baseline.describe({"depth": 1.1}, "training"), num_steps)

    printed = "".join(capsys.readouterr())
    assert "no better than a trivial prediction" in printed
    assert printed.startswith("warning: ") == (num_steps > 50)
