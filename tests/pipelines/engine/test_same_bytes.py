"""A law: a command that is killed, and then resumed on any workers, writes the bytes of one undisturbed process."""

import contextlib
import random
import shutil
from collections.abc import Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support import living, scene
from tests.support.command import worldreel
from tests.support.published import visible_files
from tests.support.servers import ray_cluster
from worldreel.pipelines.engine import cpu_workers
from worldreel.pipelines.engine.tasks import Failure, Outcome, Task, Worker
from worldreel.pipelines.engine.workers.pool import InlinePool, completed_future
from worldreel.shared import shards

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")]

COMMANDS = {
    "export out --to=to --format=realestate10k --size=stored": "to",
    "publish out to": "to",
    "tools score out": "out/shards",
}
"""Each command with the folder that it writes. The paths are relative, although Ray's workers run elsewhere."""


@pytest.fixture(scope="module")
def dataset(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Three shards, each with one clip that has no scores."""
    folder = tmp_path_factory.mktemp("dataset")
    for name in "abc":
        clip = scene.tiny("orbit", frames=5).with_(id=name, source=f"{name}.mp4", licence="CC0-1.0", scores={})
        item = (name, shards.encode(clip, shards.Store()), shards.index_row(clip))
        shards.write_shard(folder / "shards", name, [item])
    return folder


@pytest.fixture(scope="module")
def cluster() -> Iterator[str]:
    with ray_cluster.serve() as address:
        yield address


class Reference(NamedTuple):
    """A command, and what it does in one undisturbed process."""

    arguments: list[str]
    folder: str
    files: dict[str, bytes]
    num_changes: int


@pytest.fixture(scope="module", params=COMMANDS, ids=lambda line: line.split()[0])
def reference(request: pytest.FixtureRequest, dataset: Path, tmp_path_factory: pytest.TempPathFactory) -> Reference:
    """Runs each command in one undisturbed process, and records the files that it writes."""
    arguments = request.param.split()
    folder = COMMANDS[request.param]
    changes: list[str] = []
    with contextlib.chdir(tmp_path_factory.mktemp("reference")), living.before_each_change(changes.append):
        shutil.copytree(dataset, "out")
        worldreel(*arguments, "--workers=1")
        return Reference(arguments, folder, visible_files(Path.cwd() / folder), len(changes))


@pytest.fixture(autouse=True)
def _work_on_a_copy(dataset: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shutil.copytree(dataset, tmp_path / "out")
    monkeypatch.chdir(tmp_path)


class UnreliablePool(InlinePool):
    """Three workers in this process that are often lost, so that tasks run twice and finish out of order."""

    def __init__(self, worker: Worker, rng: random.Random) -> None:
        super().__init__(worker)
        self.workers = [worker] * 3
        self._rng = rng

    def submit(self, number: int, task: Task) -> Future[Outcome]:
        if self._rng.random() < 0.6:
            return super().submit(number, task)
        if self._rng.random() < 0.5:
            super().submit(number, task)
        return completed_future(Failure(kind="vanished", message="lost"))


@pytest.mark.parametrize("percent_done", [25, 45, 65])
def test_kills_and_lost_workers_do_not_change_the_output(
    reference: Reference, percent_done: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = random.Random(percent_done)
    monkeypatch.setattr(cpu_workers, "start_pool", lambda worker, *_: UnreliablePool(worker, rng))
    monkeypatch.setenv("OPENCV_FOR_THREADS_NUM", "1")  # the workers set it, and it must be restored
    with living.killed_after(reference.num_changes * percent_done // 100):
        worldreel(*reference.arguments, "--workers=3", code=130)

    worldreel(*reference.arguments, "--workers=3")

    assert visible_files(tmp_path / reference.folder) == reference.files


def test_a_killed_command_resumes_on_ray(reference: Reference, cluster: str, tmp_path: Path) -> None:
    with living.killed_after(reference.num_changes // 4):
        worldreel(*reference.arguments, "--workers=1", code=130)
    assert visible_files(tmp_path / reference.folder) != reference.files

    worldreel(*reference.arguments, "--workers=1", "--address", cluster)

    assert visible_files(tmp_path / reference.folder) == reference.files
