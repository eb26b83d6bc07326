"""Tests the training log: its JSON Lines files, the loss plot, TensorBoard and W&B."""

import io
import json
from contextlib import closing
from importlib.util import find_spec

import cv2
import numpy as np
import pytest
import torch
from PIL import Image

from worldreel.shared.errors import InputError
from worldreel.shared.shards import codecs
from worldreel.train.config import Logging
from worldreel.train.run.monitoring.log import Log, _smooth, check, drop_after, plot, read
from worldreel.train.step import parallel
from worldreel.train.step.sums import WeightedMeans

QUIET = Logging(bar=False, tensorboard=False)


def lines(path):
    return [json.loads(line) for line in path.read_text().splitlines()]


def test_log_writes_one_json_line_for_each_step_and_event(tmp_path):
    log = Log(tmp_path, QUIET, first_step=0, last_step=3, writes=True)

    for step in (1, 2, 3):
        log.metrics(step, {"phase": "generator", "loss.total": 1 / step})
    log.event("corrupt", clip="a", position=7, reason="torn")
    log.close()

    assert [(r["step"], r["loss.total"]) for r in lines(tmp_path / "metrics.jsonl")] == [(1, 1.0), (2, 0.5), (3, 1 / 3)]
    (event,) = lines(tmp_path / "events.jsonl")
    assert {name: event[name] for name in ("event", "clip", "position")} == {
        "event": "corrupt",
        "clip": "a",
        "position": 7,
    }


def test_log_writes_nothing_on_ranks_other_than_the_first(tmp_path):
    log = Log(tmp_path / "run", QUIET, first_step=0, last_step=3, writes=False)
    log.metrics(1, {"loss.total": 1.0})
    log.event("anything")
    log.show_progress(1, "text")
    log.close()
    assert not (tmp_path / "run").exists()


def test_no_step_is_logged_twice_after_a_resume(tmp_path):
    """The run was killed while it logged step 6, and resumes from the checkpoint of step 3."""
    path = tmp_path / "metrics.jsonl"
    path.write_text(
        "".join(json.dumps({"step": step, "loss.total": 1.0}) + "\n" for step in range(1, 6)) + '{"step": 6, "lo'
    )

    log = Log(tmp_path, QUIET, first_step=3, last_step=9, writes=True)
    log.metrics(4, {"loss.total": 2.0})
    log.close()

    assert [(record["step"], record["loss.total"]) for record in read(path)] == [(1, 1.0), (2, 1.0), (3, 1.0), (4, 2.0)]


def test_truncating_a_missing_log_creates_no_file(tmp_path):
    drop_after(tmp_path / "metrics.jsonl", 3)
    assert list(tmp_path.iterdir()) == []


def plot_losses(folder, num_steps):
    """Plots two falling losses and one that is always 0, and returns the path of the image."""
    records = [
        {"step": step, "phase": "joint", "loss.a": 2.0 / step, "loss.b": 1.0 / step, "loss.c": 0.0}
        for step in range(1, num_steps + 1)
    ]
    (folder / "metrics.jsonl").write_text("".join(json.dumps(record) + "\n" for record in records))
    plot(folder / "metrics.jsonl", folder / "loss.png")
    return folder / "loss.png"


@pytest.mark.parametrize("num_steps", [0, 1])
def test_loss_plot_needs_at_least_two_steps(tmp_path, num_steps):
    assert not plot_losses(tmp_path, num_steps).exists()


def test_loss_plot_has_a_colored_curve_for_each_nonzero_loss(tmp_path):
    png = plot_losses(tmp_path, 29)

    hue, saturation, _ = cv2.split(cv2.cvtColor(cv2.imread(str(png)), cv2.COLOR_BGR2HSV))
    assert (np.bincount(hue[saturation > 150], minlength=180) > 500).sum() == 2


def test_loss_accumulator_returns_the_means_of_weighted_terms_and_resets():
    sums = WeightedMeans()
    for value in (1.0, 2.5):
        sums.add({"a": torch.tensor(value, requires_grad=True)}, {"a": torch.tensor(1)})
    sums.add({"without weight": torch.tensor(0)}, {"without weight": torch.tensor(0)})

    with parallel.join() as world:
        assert sums.take_means(world) == {"a": 1.75}
        assert sums.take_means(world) == {}


def log_resumed_run(folder, config):
    """Logs a run that is killed at step 5 and resumes from step 3. Each of the two sessions logs a video."""
    video = folder / "made.mp4"
    video.write_bytes(
        codecs.encode_rgb(np.arange(3, dtype=np.uint8)[:, None, None, None] + np.zeros((32, 48, 3), np.uint8), 8.0)
    )
    for first, last in ((0, 5), (3, 6)):
        log = Log(folder / "run", config, first_step=first, last_step=6, writes=True)
        for step in range(first + 1, last + 1):
            log.metrics(step, {"phase": "joint", "loss.total": float(last)})
        log.videos(last, [("a red ball", video)])
        log.close()


def test_tensorboard_shows_a_resumed_run_without_the_discarded_losses_and_videos(tmp_path):
    accumulator = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    log_resumed_run(tmp_path, Logging(bar=False))

    logged = accumulator.EventAccumulator(str(tmp_path / "run" / "tensorboard")).Reload()
    assert [(event.step, event.value) for event in logged.Scalars("loss/total")] == [
        *((step, 5.0) for step in (1, 2, 3)),
        *((step, 6.0) for step in (4, 5, 6)),
    ]
    (clip,) = logged.Images("clips/0")
    assert (clip.step, clip.width, clip.height) == (6, 48, 32)
    assert Image.open(io.BytesIO(clip.encoded_image_string)).n_frames == 3


def test_resumed_training_continues_the_same_wandb_run(tmp_path, monkeypatch):
    pytest.importorskip("wandb")
    monkeypatch.setenv("WANDB_MODE", "offline")
    check(Logging(wandb="project"))
    log_resumed_run(tmp_path, Logging(bar=False, tensorboard=False, wandb="project"))

    run_id = (tmp_path / "run" / "wandb-run").read_text()
    sessions = list((tmp_path / "run" / "wandb").glob(f"offline-run-*/run-{run_id}.wandb"))
    assert len(sessions) == 2
    assert len(list(sessions[0].parent.rglob("*.mp4"))) == 1


def test_wandb_accepts_metrics_of_an_earlier_step(tmp_path, monkeypatch):
    """This happens when training resumes from a checkpoint after a crash."""
    wandb = pytest.importorskip("wandb")
    monkeypatch.setenv("WANDB_MODE", "offline")
    config = Logging(bar=False, tensorboard=False, wandb="project")
    with closing(Log(tmp_path, config, first_step=0, last_step=9, writes=True)) as log:
        for step, loss in ((5, 2.0), (6, 1.5), (3, 1.0)):
            log.metrics(step, {"loss.total": loss})
        assert (wandb.run.summary["step"], wandb.run.summary["loss.total"]) == (3, 1.0)


def test_wandb_check_explains_a_missing_package_or_login(monkeypatch):
    installed_wandb = find_spec("wandb")
    monkeypatch.setattr("worldreel.train.run.monitoring.log.find_spec", lambda _: None)
    with pytest.raises(InputError, match="pip install wandb"):
        check(Logging(wandb="project"))

    if installed_wandb:
        monkeypatch.undo()
        for name in "WANDB_API_KEY", "WANDB_MODE":
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setenv("WANDB_BASE_URL", "http://127.0.0.1:9")  # nobody there, and nobody has a key for it
        with pytest.raises(InputError, match="not logged in to W&B: run `wandb login`"):
            check(Logging(wandb="project"))


def test_smoothing_leaves_short_and_constant_curves_unchanged():
    assert _smooth((9.0, 1.0, 2.0)) == [9.0, 1.0, 2.0]
    assert _smooth((3.0,) * 500) == pytest.approx([3.0] * 500)


def test_smoothing_soon_forgets_a_large_first_value():
    falling = (100.0, *[1.0] * 60)
    assert _smooth(falling)[20] < 1.01 * 100 / 20


def test_smoothing_removes_oscillation():
    ripple = tuple(1.0 + (-1) ** i * 0.5 for i in range(500))
    assert _smooth(ripple)[-1] == pytest.approx(1, abs=0.05)


@pytest.mark.parametrize(
    ("bar", "writes", "expected"), [(True, True, "Step 3 of 9: decoder\n"), (False, True, ""), (True, False, "")]
)
def test_a_log_file_gets_plain_progress_lines_from_the_first_rank(tmp_path, capsys, bar, writes, expected):
    with closing(Log(tmp_path, QUIET.changed(bar=bar), first_step=0, last_step=9, writes=writes)) as log:
        log.show_progress(3, "decoder")
    assert capsys.readouterr().err == expected
