"""Small annotated folders on disk, shared by the trainer's tests."""

from pathlib import Path

import pytest

from tests.support.training import corpus
from worldreel.train import loop


@pytest.fixture(scope="session")
def root(once) -> Path:
    """Six clips of 17 frames at 48x64 in two datasets, `a` and `b`; the fourth is for validation."""
    split = lambda number: "validation" if number == 3 else "train"  # noqa: E731
    return once("corpus", lambda folder: corpus.write(folder, frames=17, height=48, width=64, split=split))


@pytest.fixture(scope="session")
def small(once) -> Path:
    """The same scenes in 9 frames of 16x32, for tests that take many steps."""
    return once("small-corpus", lambda folder: corpus.write(folder, height=16, width=32))


@pytest.fixture
def before_step(monkeypatch):
    """Lets a test run code before a training step: `before_step[n] = f` calls `f(trainer, stop_event)` once."""
    hooks = {}
    accumulate_gradient = loop.accumulate_gradient

    def call(trainer, step, batch):
        hooks.pop(step.number, lambda *_: None)(trainer, trainer.state.stop)
        accumulate_gradient(trainer, step, batch)

    monkeypatch.setattr(loop, "accumulate_gradient", call)
    return hooks


@pytest.fixture(autouse=True)
def no_plots(request):
    if request.path.stem != "test_log":
        request.getfixturevalue("without_plots")
