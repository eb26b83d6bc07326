"""`train` and `status` warn when the devices mostly wait for data."""

import pytest

from tests.support.command import terminal_output
from tests.support.training import ranks
from tests.support.training.runs import events, train
from worldreel.train.forecast.flops import ThroughputMeter
from worldreel.train.run.monitoring import waiting

RECIPE = ranks.quick(("generator", 100))


def metrics(*shares, phase="generator", step_seconds=20.0):
    return [
        {"step": step, "phase": phase, "samples_per_second": 1 / step_seconds, "data_wait": share}
        for step, share in enumerate(shares, 1)
    ]


def test_persistently_slow_data_loading_causes_a_warning():
    assert "waits for data 80% of the time" in waiting.describe(metrics(0, 0, 0, 0, 0.7, 0.8, 0.9), RECIPE)


@pytest.mark.parametrize(
    "lines",
    [
        pytest.param(metrics(0.4, 0.4, 0.4, 0.4), id="less than half"),
        pytest.param(metrics(0.1, 0.1, 0.1, 1.0), id="one slow request"),
        pytest.param(metrics(0.9, 0.9, 0.9, 0.9, 0.1, 0.1), id="recovered"),
        pytest.param(metrics(0.9, 0.9, 0.9, 0.9, step_seconds=1.0), id="a few seconds"),
        pytest.param(metrics(0.9, 0.9, phase="decoder") + metrics(0, 0, 0.9, 0.9)[2:], id="a new phase"),
        pytest.param([], id="no step yet"),
    ],
)
def test_brief_or_small_data_loading_stalls_cause_no_warning(lines):
    assert waiting.describe(lines, RECIPE) == ""


@pytest.mark.slow
@pytest.mark.parametrize(("share", "num_warnings"), [(0.9, 1), (0.1, 0)])
def test_train_and_status_advise_more_workers_only_if_data_loading_is_slow(
    small, tmp_path, monkeypatch, before_step, share, num_warnings
):
    monkeypatch.setattr(ThroughputMeter, "read", lambda _: {"samples_per_second": 0.01, "data_wait": share})
    before_step[5] = lambda _, stop: stop.set()

    train(ranks.quick(("generator", 8)), small, tmp_path)

    warnings = " ".join(event["message"] for event in events(tmp_path, "waiting_for_data"))
    for text in warnings, terminal_output("status", tmp_path):
        assert text.count("of the time. Start more loader workers with `--set reading.workers=") == num_warnings
