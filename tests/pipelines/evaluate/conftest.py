from collections.abc import Callable, Iterator
from functools import partial

import pytest

from worldreel.pipelines.evaluate.experiments import ablation_report, seeds, sweep


@pytest.fixture
def draw_plot(monkeypatch: pytest.MonkeyPatch, without_plots: None) -> Iterator[Callable[[], None]]:
    """An experiment draws its plot again after each run, in half of its time. This draws the last one, at the latest at the end."""
    asked: list[Callable[[], None]] = []
    for experiment in (ablation_report, sweep):
        monkeypatch.setattr(experiment, "plot", lambda *given: asked.append(partial(seeds.plot, *given)))

    def draw() -> None:
        if asked:
            asked[-1]()
            asked.clear()

    yield draw
    draw()
