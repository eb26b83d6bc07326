"""What the trainer's tests share: small annotated folders on disk, and ways to spend less time on a run."""

from pathlib import Path

import pytest

from tests.support.training import built_once, corpus, shortcuts
from worldreel.train import loop
from worldreel.train.run.callbacks.images import TargetsImage

shortcuts.install()
built_once.install()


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


@pytest.fixture(autouse=True)
def no_repeated_targets_image(request, monkeypatch):
    """Turns off `targets.png` for plain local runs on `root` and `small`, where it takes a sixth of the time.

    The runs of module fixtures still draw these clips, and so does every run with other data or in a bucket.
    """
    shared = {str(request.getfixturevalue(name)) for name in ("root", "small") if name in request.fixturenames}
    draw = TargetsImage.on_run_start

    def draw_unless_repeated(callback):
        is_plain = isinstance(callback.state.folder, Path) and not callback.state.record.recipe.unlabeled
        if not (is_plain and shared.issuperset(callback.data.folders)):
            draw(callback)

    monkeypatch.setattr(TargetsImage, "on_run_start", draw_unless_repeated)


@pytest.fixture(autouse=True)
def no_count_of_decoder_flops(request, monkeypatch):
    """Skips a count that takes a second for each size, except in the tests of base models, forecasts and reports."""
    if request.path.parent.name not in ("bases", "forecast", "preflight", "monitoring"):
        monkeypatch.setattr("worldreel.train.forecast.flops.decoder_forward", lambda *_: 1.0)
