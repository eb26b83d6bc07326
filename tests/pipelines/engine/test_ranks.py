"""Training on several ranks, here and on Ray, and an audit on Ray, against the same in one process."""

import os
import shutil
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.support.processes import forked
from tests.support.servers import ray_cluster
from tests.support.training import corpus, runs
from tests.support.wrong_labels import ERRORS, true_clip
from worldreel.pipelines.engine import ray_pool
from worldreel.pipelines.engine.cluster import ranks
from worldreel.pipelines.evaluate.audit.run import audit
from worldreel.pipelines.train import run as training
from worldreel.shared import files, shards
from worldreel.shared.errors import InputError
from worldreel.train import loop
from worldreel.train.config import Adam, Generator, Logging, Parallel, Phase, Reading, Saving, Size, TrainRecipe

pytestmark = pytest.mark.usefixtures("without_plots")

RECIPE = TrainRecipe(
    batch=2,
    sizes=(Size(frames=9, height=16, width=48),),
    phases=(Phase(stage=Generator(), steps=3, learning_rate=1e-2),),
    adam=Adam(warmup_steps=0),
    reading=Reading(workers=0, threads=1, ahead=1),
    parallel=Parallel(activation_checkpointing="none"),
    checkpoints=Saving(every=100),
    logging=Logging(every=1, validate_every=0, tensorboard=False, bar=False),
    preflight=False,
)


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> str:
    return str(corpus.write(tmp_path_factory.mktemp("root"), frames=9, height=32, width=48))


@pytest.fixture(scope="module")
def cluster() -> Iterator[str]:
    """The address of a Ray cluster with room for two ranks.

    Only forked processes connect to it, because a driver of Ray has crashed pytest's long-lived process.
    """
    with ray_cluster.serve(include_log_monitor=True) as address:
        yield address


def with_steps(steps: int) -> TrainRecipe:
    return RECIPE.changed(phases=(RECIPE.phases[0].changed(steps=steps),))


def drive(address: str | None, root: str, run: Path) -> None:
    """Trains on two ranks until it is stopped, and checks that Ray's CPUs are freed or that Ray was never imported."""
    with open(run.with_suffix(".log"), "w") as log:
        os.dup2(log.fileno(), 2)
    ray = ray_pool.connect(address, shows_output=True)[0] if address else None
    try:
        training.train(root, str(run), with_steps(10_000), address=address, ranks=2)
    finally:
        # before the driver ends, which would free the actors anyway
        assert _wait_for_free_cpus(ray) if address else "ray" not in sys.modules


@pytest.fixture(scope="module", params=["here", "cluster"])
def stopped(root: str, request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A run of two ranks, whose command got SIGTERM after at least three steps."""
    run = tmp_path_factory.mktemp("ranks")
    metrics = run / "metrics.jsonl"
    address = request.getfixturevalue("cluster") if request.param == "cluster" else None
    with forked.started(drive, address, root, run) as driver:
        while not metrics.exists() or metrics.read_text().count("\n") < 3:
            assert driver.is_alive(), run.with_suffix(".log").read_text()
            time.sleep(0.1)
        driver.terminate()
        driver.join()
    assert driver.exitcode == training.STOPPED_STATUS
    return run


@pytest.mark.slow
def test_two_ranks_give_the_same_losses_as_one_process(root: str, stopped: Path, tmp_path: Path) -> None:
    runs.train(RECIPE, root, tmp_path)
    assert [event["ranks"] for event in runs.events(stopped, "start")] == [2]
    assert dict(runs.losses(stopped)[:3]) == pytest.approx(dict(runs.losses(tmp_path)), rel=2e-5)


@pytest.mark.slow
def test_a_signal_saves_the_last_step_on_every_rank(stopped: Path) -> None:
    last_step, _ = runs.losses(stopped)[-1]
    assert runs.saved_steps(stopped) == [last_step]
    assert len(list(stopped.glob("checkpoints/*/*.safetensors"))) == 2


@pytest.mark.slow
def test_a_run_that_began_on_two_ranks_resumes_on_one(root: str, stopped: Path, tmp_path: Path) -> None:
    run = shutil.copytree(stopped, tmp_path / "run")
    (saved,) = runs.saved_steps(run)
    assert runs.train(with_steps(saved + 1), root, run).finished
    assert [step for step, _ in runs.losses(run)] == list(range(1, saved + 2))


@pytest.mark.slow
def test_notes_and_warnings_of_the_first_rank_are_shown_once(stopped: Path) -> None:
    shown = stopped.with_suffix(".log").read_text()
    assert (shown.count("Device: CPU"), shown.count("Training from random weights")) == (1, 1), shown


@pytest.mark.slow
@pytest.mark.parametrize(
    ("train", "sentence"),
    [(partial(files.size, "/not/there"), "^/not/there: no such file$"), (partial(os._exit, 3), "a rank died .*code 3")],
)
def test_input_error_or_death_of_a_local_training_rank_raises_a_short_error(train: Any, sentence: str) -> None:
    with pytest.raises(InputError, match=sentence):
        ranks.run_here(train, 1)


def _wait_for_free_cpus(cluster: Any) -> bool:
    """Returns whether the cluster's CPUs become free within ten seconds."""
    for _ in range(100):
        if cluster.available_resources().get("CPU") == 2:
            return True
        time.sleep(0.1)
    return False


def train_without_data(address: str, folder: Path) -> None:
    train = partial(loop.train, RECIPE, str(folder), str(folder / "run"))
    with ray_pool.connected(address) as ray:
        with pytest.raises(InputError, match="the cluster has 2 CPUs and 0 GPUs, too few for 3 ranks"):
            ranks.run_on_cluster(train, address, 3)

        answer = ray.put(ranks._Rank().train({}, os.getcwd(), train))
        with pytest.raises(InputError, match="run `worldreel curate"):
            ranks._wait_for_ranks(ray, [answer], [])


@pytest.mark.slow
def test_too_many_ranks_are_refused_and_a_ranks_input_error_keeps_its_message(cluster: str, tmp_path: Path) -> None:
    forked.run(train_without_data, cluster, tmp_path)


def test_the_port_of_the_first_rank_is_free_on_every_address(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ranks, "_own_address", lambda: "127.0.0.2")
    with ExitStack() as stack:
        taken = {stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(200)}
        assert taken.isdisjoint(ranks._Rank().find_address()[1] for _ in range(2000))


def audit_on_ray(address: str, folder: Path) -> None:
    with ray_pool.connected(address) as ray:
        summary = audit(str(folder / "out"), str(folder / "report"), address=address)

        assert dict(summary.outcome) == {"pass": 1, "fail": 1}
        assert _wait_for_free_cpus(ray)


@pytest.mark.slow
@pytest.mark.release
def test_label_audit_on_ray_passes_a_correct_clip_and_fails_one_with_wrong_flow(cluster: str, tmp_path: Path) -> None:
    clip = true_clip()
    clips = [clip, replace(ERRORS["flow length"](clip), id="half")]
    items = [(clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip)) for clip in clips]
    shards.write_shard(str(tmp_path / "out" / "shards"), "a", items)

    forked.run(audit_on_ray, cluster, tmp_path)
