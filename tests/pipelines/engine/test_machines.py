"""A question that is put to every machine of a cluster."""

import os

import pytest

from worldreel.pipelines.engine import ray_pool
from worldreel.pipelines.engine.cluster import machines

pytestmark = pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # Ray leaves its logs open


@pytest.mark.slow
def test_function_run_on_each_ray_node_sees_its_gpus_even_with_old_ray_defaults(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO", "1")  # the default of older versions
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)

    ray, must_shut_down = ray_pool.connect(None)
    try:
        answers = machines.ask("auto", lambda *_: [os.environ.get("CUDA_VISIBLE_DEVICES", "all")])
    finally:
        if must_shut_down:
            ray.shutdown()

    assert [answer.lines for answer in answers.values()] == [["all"]]
