"""What all tests share: one thread each, a run and a model that are made once, and a server that speaks S3."""

import contextlib
import fcntl
import functools
import gc
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Generator, Iterator
from pathlib import Path

import cv2
import pytest
import torch
import typer

from tests.support import call_stack, ray_home, type_checks
from tests.support.servers import bucket_server, minio
from tests.support.time_budget import TimeBudget

torch.set_num_threads(1)
cv2.setNumThreads(1)
type_checks.install()
ray_home.enter()
# Typer would build the whole command line again for each command that a test runs
_get_command = functools.cache(typer.main.get_command)
typer.Typer.__call__ = lambda app, *arguments, **options: _get_command(app)(*arguments, **options)
# only a loss of power shows whether a file has reached the disk, and syncing takes a third of the time of a small run
os.fsync = lambda fd: None
# Ray reads its token once a process, and writes one where there is none: all tests of a process have to share one
os.environ |= {"RAY_AUTH_TOKEN": "0" * 64, "RAY_USAGE_STATS_ENABLED": "0"}
# a forked loader worker would crash if it collected what an earlier test's Ray has left behind
os.register_at_fork(after_in_child=gc.freeze)
# Ray's workers would run at a low priority, and starve beside other tests while its daemons keep polling
os.environ["RAY_worker_niceness"] = "0"  # noqa: SIM112
os.environ["RAY_raylet_start_wait_time_s"] = "300"  # noqa: SIM112
# a developer's own cache must not decide which recipe a test takes, nor a test wait for the hub
os.environ |= {"HF_HUB_OFFLINE": "1", "HF_HUB_CACHE": "/nowhere", "WORLDREEL_WEIGHTS": "/nowhere"}
os.environ["HF_ENDPOINT"] = "http://127.0.0.1:9"  # nobody there: whatever a test does, the real hub is never asked
# nor is a real bucket, not even by a test that forgets its fixture
os.environ |= dict.fromkeys(("AWS_ENDPOINT_URL", "STORAGE_EMULATOR_HOST"), "http://127.0.0.1:9")
os.environ.pop("AWS_ENDPOINT_URL_S3", None)  # a developer's own value would take precedence
os.environ["AWS_EC2_METADATA_DISABLED"] = "true"  # without a key, the clients of S3 would ask a metadata address
os.environ["WORLDREEL_SKIP_PROOFS"] = "1"  # the networks of tests have random weights
STARTUP = str(Path(__file__).parent / "support" / "processes" / "startup")
os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (os.environ.get("PYTHONPATH"), STARTUP)))


FORKING = ("stream", "training_loops", "histories", "saved_states", "windows", "items", "api", "lock", "system")
"""Test files that fork pytest's process. They run first, because a fork can crash once Ray has run."""
LONGEST = (
    "last_release",
    "cache_law",
    "parallel",
    "simulated_gpu",
    "results_survive",
    "released",
    "compare",
    "hybrid",
    "bucket_run",
    "published_sizes",
    "beside_a_project",
    "ranks",
    "run",
    "cli",
    "ablation",
    "sweep",
    "model_evaluation",
    "cluster",
    "loop",
)
"""Test files that take half a minute or wait for processes. They start early, so that none runs alone at the end."""


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(TimeBudget())


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Pauses garbage collection while tests are collected, and then freezes the imported objects.

    Collection imports torch and diffusers, whose million objects would otherwise be scanned again and again.
    """
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(10_000)
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, object, object]:
    """Lets one process at a time import a test file, so that the others find its bytecode and need not compile it."""
    if not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open("rb") as file:
        with contextlib.suppress(OSError):  # NFS locks only files that are open for writing
            fcntl.flock(file, fcntl.LOCK_EX)
        return (yield)


def pytest_itemcollected(item: pytest.Item) -> None:
    """Adds the mark `bucket` to tests that use that fixture, or whose parameter ID includes `bucket` or `s3`.

    These and the users of `annotated` or `trained` are slow, so that only one tier has to build their fixtures.
    """
    fixtures = getattr(item, "fixturenames", ())
    cases = item.name.partition("[")[2].rstrip("]").split("-")
    if "bucket" in fixtures or {"bucket", "s3"}.intersection(cases):
        item.add_marker("bucket")
    if "annotated" in fixtures or item.get_closest_marker("bucket"):
        item.add_marker("slow")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    rank = {f"test_{name}": place for place, name in enumerate((*FORKING, *LONGEST))}
    items.sort(key=lambda item: rank.get(item.path.stem, len(rank)))


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> None:
    pyfuncitem.obj = call_stack.with_room(pyfuncitem.obj)


@pytest.hookimpl(tryfirst=True)
def pytest_fixture_setup() -> None:
    type_checks.calls.clear()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_call() -> None:
    type_checks.calls.clear()


@pytest.fixture(autouse=True)
def shown_messages() -> None:
    """Turns on worldreel's messages at the default level, so that no test inherits the `--verbose` of another."""
    from worldreel.shared.process import messages

    messages.show()


@pytest.fixture(autouse=True)
def fork_workers(request: pytest.FixtureRequest) -> Iterator[None]:
    """Forks the workers of slow tests, unless they have the mark `fresh_workers`."""
    with pytest.MonkeyPatch.context() as patch:  # its own, because tests may undo their `monkeypatch`
        if request.node.get_closest_marker("slow") and not request.node.get_closest_marker("fresh_workers"):
            from tests.support.processes import forked_workers

            forked_workers.install(patch)
        yield


@pytest.fixture(scope="module", autouse=True)
def kept_memory() -> Iterator[None]:
    """Makes the allocator reuse freed memory, as workers do, so that the kernel need not clear pages for each array."""
    from worldreel.shared.process import heap

    heap.keep()
    yield
    heap.release()


@pytest.fixture(scope="module")
def with_cached_work() -> Iterator[None]:
    """Lets a file's tests decode, score, solve and audit each clip only once, however often they repeat a command."""
    from tests.support.workers import cached_work

    with pytest.MonkeyPatch.context() as patch:
        cached_work.install(patch)
        yield


@pytest.fixture
def without_plots(monkeypatch: pytest.MonkeyPatch) -> None:
    """Turns off the loss plots, which take longer than training a tiny model. `test_log` covers them."""
    monkeypatch.setattr("worldreel.train.run.monitoring.log.Log.draw", lambda _: None)


Once = Callable[[str, Callable[[Path], object]], Path]


@pytest.fixture(scope="session")
def once(tmp_path_factory: pytest.TempPathFactory) -> Once:
    """Provides `once(name, make)`, which returns a folder that `make(folder)` fills only once for the whole suite.

    A file lock lets parallel pytest processes share the folder.
    """
    base = tmp_path_factory.getbasetemp()
    base = base.parent if "PYTEST_XDIST_WORKER" in os.environ else base

    def find(name: str, make: Callable[[Path], object]) -> Path:
        with open(base / f"{name}.lock", "a+") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not os.fstat(lock.fileno()).st_size:
                (base / name).mkdir()
                make(base / name)
                lock.write("made")
        return base / name

    return find


@pytest.fixture(scope="session")
def annotated(once: Once) -> Path:
    """Runs `worldreel annotate` once for the suite, and returns a folder with its input and output.

    `videos` holds one valid video and three unusable files, so `annotate` exits with 1 on it. `data` is the dataset,
    with 2 clips of 9 frames at 96x128. All tests share the folder, so copy `data` before a command writes to it.
    """

    def make(folder: Path) -> None:
        from tests.support import scene, videos
        from tests.support.command import SMALL, worldreel
        from worldreel.shared.shards import codecs

        source = folder / "videos"
        source.mkdir()
        clip = scene.clip("follow", frames=60, height=96, width=128, focal=120.0)
        # every third frame: with less parallax, the room cannot be told from its mirror image in depth
        good = codecs.encode_rgb(clip.rgb[::3].copy(), 24.0, crf=14)
        (source / "good.mp4").write_bytes(good)
        (source / "truncated.mp4").write_bytes(good[: len(good) // 2])
        (source / "empty.mp4").write_bytes(b"")
        videos.write_audio(source / "sound.mp4")
        worldreel("annotate", source, folder / "data", "--inline", *SMALL, code=1)

    return once("annotated", make)


@pytest.fixture(scope="session")
def trained(once: Once, annotated: Path) -> Path:
    """Returns a folder with a curated dataset (`data`) and a training run of one step per stage (`run`).

    All tests share the folder, so copy it before a command writes to it.
    """

    def make(folder: Path) -> None:
        from tests.support.command import ONE_STEP_EACH, worldreel

        shutil.copytree(annotated / "data", folder / "data")
        worldreel("curate", folder / "data", "--set=keep=flag")
        worldreel("train", folder / "data", folder / "run", *ONE_STEP_EACH)

    return once("trained", make)


@pytest.fixture(scope="session")
def s3_server() -> Iterator[str]:
    """Starts a local S3 server and yields its endpoint. It is MinIO under `make test-buckets`, and otherwise moto."""
    if minio.VARIABLE in os.environ:
        with minio.serve() as endpoint:
            yield endpoint
        return

    command = [sys.executable, "-P", bucket_server.__file__]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as server:
        try:
            assert server.stdout is not None
            yield next(server.stdout).strip()
        finally:
            server.kill()


@pytest.fixture
def bucket(s3_server: str, monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory) -> str:
    """Creates an empty bucket on the local S3 server, and returns its URI.

    It also points the AWS environment variables at that server, and provides an empty download cache.
    """
    settings = {"AWS_ENDPOINT_URL": s3_server, "XDG_CACHE_HOME": str(tmp_path_factory.mktemp("cache"))}
    for variable, value in (minio.CREDENTIALS | settings).items():
        monkeypatch.setenv(variable, value)
    return minio.create_bucket(s3_server, f"b{os.getpid()}-{time.time_ns()}")
