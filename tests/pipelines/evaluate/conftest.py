from collections.abc import Callable, Iterator
from functools import partial

import pytest

from worldreel.pipelines.evaluate.experiments import ablation_report, seeds, sweep


@pytest.fixture
def draw_plot(monkeypatch: pytest.MonkeyPatch, without_plots: None) -> Iterator[Callable[[], None]]:
    """Defers an experiment's plots, which would take half of its time, and yields a function that draws the last.

    If the test does not call that function, the last plot is drawn at teardown.
    """
    pending: list[Callable[[], None]] = []
    for experiment in (ablation_report, sweep):
        monkeypatch.setattr(experiment, "plot", lambda *args: pending.append(partial(seeds.plot, *args)))

    def draw() -> None:
        if pending:
            pending[-1]()
            pending.clear()

    yield draw
    draw()
