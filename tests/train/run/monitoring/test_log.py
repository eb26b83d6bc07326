"""What a run leaves for people."""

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
from worldreel.train.step.sums import Sums

QUIET = Logging(bar=False, tensorboard=False)


def lines(path):
    return [json.loads(line) for line in path.read_text().splitlines()]


def test_a_line_for_every_record_and_event(tmp_path):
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


def test_only_the_first_rank_writes(tmp_path):
    log = Log(tmp_path / "run", QUIET, first_step=0, last_step=3, writes=False)
    log.metrics(1, {"loss.total": 1.0})
    log.event("anything")
    log.show_progress(1, "text")
    log.close()
    assert not (tmp_path / "run").exists()


def test_no_step_is_logged_twice_after_a_resume(tmp_path):
    """A run was killed at step 5 and its last line cut short; its checkpoint is of step 3."""
    path = tmp_path / "metrics.jsonl"
    path.write_text(
        "".join(json.dumps({"step": step, "loss.total": 1.0}) + "\n" for step in range(1, 6)) + '{"step": 6, "lo'
    )
    log = Log(tmp_path, QUIET, first_step=3, last_step=9, writes=True)
    log.metrics(4, {"loss.total": 2.0})
    log.close()
    assert [(record["step"], record["loss.total"]) for record in read(path)] == [(1, 1.0), (2, 1.0), (3, 1.0), (4, 2.0)]


def test_a_missing_file_is_nothing_to_drop(tmp_path):
    drop_after(tmp_path / "metrics.jsonl", 3)
    assert list(tmp_path.iterdir()) == []


def test_the_plot_shows_every_term(tmp_path):
    """From the second step on; a term that is 0 has no place on a logarithmic axis."""
    metrics = tmp_path / "metrics.jsonl"
    png = tmp_path / "loss.png"
    records = [{"step": s, "phase": "joint", "loss.a": 2.0 / s, "loss.b": 1.0 / s, "loss.c": 0.0} for s in range(1, 30)]
    for known in ([], records[:1]):
        metrics.write_text("".join(json.dumps(record) + "\n" for record in known))
        plot(metrics, png)
        assert not png.exists()
    metrics.write_text("".join(json.dumps(record) + "\n" for record in records))
    plot(metrics, png)
    hue, saturation, _ = cv2.split(cv2.cvtColor(cv2.imread(str(png)), cv2.COLOR_BGR2HSV))
    assert (np.bincount(hue[saturation > 150], minlength=180) > 500).sum() == 2


def test_sums_stay_on_their_device_until_taken():
    sums = Sums()
    for value in (1.0, 2.5):
        sums.add({"a": torch.tensor(value, requires_grad=True)}, {"a": torch.tensor(1)})
    sums.add({"without weight": torch.tensor(0)}, {"without weight": torch.tensor(0)})
    with parallel.join() as world:
        assert sums.take_means(world) == {"a": 1.75}
        assert sums.take_means(world) == {}


def twice(folder, config):
    """A run that was killed at step 5, whose checkpoint is of step 3, and that resumes; each process shows a clip."""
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


def test_tensorboard_shows_one_run_with_clips(tmp_path):
    accumulator = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    twice(tmp_path, Logging(bar=False))
    found = accumulator.EventAccumulator(str(tmp_path / "run" / "tensorboard")).Reload()
    assert [(event.step, event.value) for event in found.Scalars("loss/total")] == [
        *((step, 5.0) for step in (1, 2, 3)),
        *((step, 6.0) for step in (4, 5, 6)),
    ]
    (clip,) = found.Images("clips/0")
    assert (clip.step, clip.width, clip.height) == (6, 48, 32)
    assert Image.open(io.BytesIO(clip.encoded_image_string)).n_frames == 3


def test_wandb_continues_with_the_same_run(tmp_path, monkeypatch):
    pytest.importorskip("wandb")
    monkeypatch.setenv("WANDB_MODE", "offline")
    check(Logging(wandb="project"))
    twice(tmp_path, Logging(bar=False, tensorboard=False, wandb="project"))
    name = (tmp_path / "run" / "wandb-run").read_text()
    sessions = list((tmp_path / "run" / "wandb").glob(f"offline-run-*/run-{name}.wandb"))
    assert len(sessions) == 2
    assert len(list(sessions[0].parent.rglob("*.mp4"))) == 1


def test_wandb_takes_steps_that_are_done_again(tmp_path, monkeypatch):
    """As after a crash, when training resumes from an earlier checkpoint."""
    wandb = pytest.importorskip("wandb")
    monkeypatch.setenv("WANDB_MODE", "offline")
    config = Logging(bar=False, tensorboard=False, wandb="project")
    with closing(Log(tmp_path, config, first_step=0, last_step=9, writes=True)) as log:
        for step, loss in ((5, 2.0), (6, 1.5), (3, 1.0)):
            log.metrics(step, {"loss.total": loss})
        assert (wandb.run.summary["step"], wandb.run.summary["loss.total"]) == (3, 1.0)


def test_wandb_that_cannot_be_is_one_sentence(monkeypatch):
    found = find_spec("wandb")
    monkeypatch.setattr("worldreel.train.run.monitoring.log.find_spec", lambda _: None)
    with pytest.raises(InputError, match="pip install wandb"):
        check(Logging(wandb="project"))
    if found:
        monkeypatch.undo()
        for name in "WANDB_API_KEY", "WANDB_MODE":
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setenv("WANDB_BASE_URL", "http://127.0.0.1:9")  # nobody there, and nobody has a key for it
        with pytest.raises(InputError, match="not logged in to W&B: run `wandb login`"):
            check(Logging(wandb="project"))


def test_a_smoothed_curve_does_not_hang_on_its_first_value():
    assert _smooth((9.0, 1.0, 2.0)) == [9.0, 1.0, 2.0]  # too short to smooth
    falling = (100.0, *[1.0] * 60)
    assert _smooth(falling)[20] < 1.01 * 100 / 20
    assert _smooth((3.0,) * 500) == pytest.approx([3.0] * 500)
    ripple = tuple(1.0 + (-1) ** i * 0.5 for i in range(500))
    assert _smooth(ripple)[-1] == pytest.approx(1, abs=0.05)


@pytest.mark.parametrize(
    ("bar", "writes", "expected"), [(True, True, "Step 3 of 9: decoder\n"), (False, True, ""), (True, False, "")]
)
def test_a_log_file_gets_plain_progress_lines_from_the_first_rank(tmp_path, capsys, bar, writes, expected):
    with closing(Log(tmp_path, QUIET.changed(bar=bar), first_step=0, last_step=9, writes=writes)) as log:
        log.show_progress(3, "decoder")
    assert capsys.readouterr().err == expected
