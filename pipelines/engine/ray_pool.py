"""Workers on a Ray cluster.

Ray only places actors and passes calls: what is restarted or retried is the scheduler's decision.
"""

import atexit
import contextlib
import functools
import hashlib
import importlib.util
import logging
import math
import os
import shutil
import socket
import tempfile
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from ...shared import version
from ...shared.errors import InputError
from ...shared.process import limits
from . import keys
from .tasks import Done, Failure, Outcome, Task, Worker
from .workers.pool import LocalPool, completed_future, groups
from .workers.sizing import Machine

log = logging.getLogger(__name__)


_CLIENT = "ray://"
_CODE_HASH = "WORLDREEL_CODE_HASH"
_HEAD_FAILED = "Initialization failure from server"
"""Ray's message when a busy head fails to start the process for a remote client."""
_PATIENCE_S = 600.0
"""How long the scheduler waits for a lost head, in seconds. A machine takes minutes to start."""
_POLL_S = 5.0
_MEMORY_TIMEOUT_S = 60.0
"""How long the machines may take to report their memory."""
_ASSIGN_GPUS = {"RAY_EXPERIMENTAL_NOSET_CUDA_VISIBLE_DEVICES": "0"}
"""Makes Ray show an actor only its own GPUs. Some images turn that off, and all actors would then use the first GPU."""
_ROOT = Path(__file__).parents[2]
"""The folder of worldreel's packages.

A local Ray starts there, because its processes import from their working directory, where a user's file such as
`random.py` could shadow a module.
"""
_OBJECT_STORE_BYTES = 80_000_000
"""The size of Ray's object store: the minimum that it accepts. Only paths and numbers pass through it."""
_MAX_TMPDIR_BYTES = 35
"""The path of a socket may have 103 bytes on macOS, of which Ray's own names take 68."""
_FOLDERS = (
    "AWS_CA_BUNDLE",
    "GOOGLE_APPLICATION_CREDENTIALS",
    "HF_HOME",
    "HF_HUB_CACHE",
    "TORCH_HOME",
    "WORLDREEL_WEIGHTS",
)
_SENT_VARIABLES = (
    *_FOLDERS,
    "AWS_PROFILE",
    "AWS_REGION",
    "AWS_DEFAULT_REGION",
    "AWS_ENDPOINT_URL",
    "AWS_ENDPOINT_URL_S3",
    "AWS_S3_ADDRESSING_STYLE",
    "AWS_EC2_METADATA_DISABLED",
    "AWS_REQUEST_CHECKSUM_CALCULATION",
    "STORAGE_EMULATOR_HOST",
    "HF_ENDPOINT",
    "HF_HUB_OFFLINE",
    "WORLDREEL_SKIP_PROOFS",
)
"""Environment variables of the scheduler that every worker gets: Ray starts workers with those of `ray start`.

None of them is a secret. For those, see `keys`.
"""


@dataclass(eq=False)
class _Actor:
    handle: Any
    numbers: list[int]
    """The numbers of the workers in this actor."""
    is_lost: bool = False


class RayPool:
    """Runs workers on a Ray cluster. Each group of workers has one actor, which supervises their processes.

    A restart of the head loses all actors. With a `ray://` address, the pool then reconnects and starts them again.
    """

    def __init__(self, address: str | None, workers: Sequence[Worker] = ()) -> None:
        self._address = address
        self._ray, self._must_shut_down = connect(address)
        self.workers = workers
        self.keys = keys.NONE
        """The secrets that the workers get. Set them before the first worker starts."""
        self._actors: dict[int, _Actor] = {}
        """For each worker, the actor in which it was started last."""
        self._stages: dict[int, tuple[str, Future[Outcome] | None]] = {}
        """For each worker, the last known stage of its task, and the request for the next one."""

    def machines(self) -> list[Machine]:
        """Returns the resources of every machine that is alive.

        Their `memory` includes Ray's object store, which our work leaves almost empty. But it is never more than the
        machine reports: KubeRay declares all of a container's memory, and the store on top of it.
        """
        nodes = [node for node in self._ray.nodes() if node["Alive"]]
        calls = [on_machine(self._ray, node, limits.memory_gib).remote() for node in nodes]
        self._ray.wait(calls, num_returns=len(calls), timeout=_MEMORY_TIMEOUT_S)
        return [self._with_usable_memory(node["Resources"], call) for node, call in zip(nodes, calls)]

    def _with_usable_memory(self, resources: Machine, reported_gib: Any) -> Machine:
        """Corrects a machine's `memory` with the result of the Ray task `reported_gib`, unless that has failed."""
        try:
            real_bytes = self._ray.get(reported_gib, timeout=0.1) * 2**30
        except self._ray.exceptions.RayError:  # if the machine is at fault, its workers report why
            return resources
        declared_bytes = resources.get("memory", math.inf) + resources.get("object_store_memory", 0.0)
        return resources | {"memory": min(declared_bytes, real_bytes)}

    def start(self, number: int) -> Future[Outcome]:
        """Starts or restarts a worker in its Ray actor, after reconnecting to the cluster if necessary."""
        if not self._ray.is_initialized():
            self._reconnect()
        try:
            actor = self._actors[number] = self._get_or_create_actor(number)
        except Exception as error:  # the head is gone
            return completed_future(_describe_lost_worker(error))
        return self._call(actor, "start", number)

    def submit(self, number: int, task: Task) -> Future[Outcome]:
        actor = self._actors.get(number)
        if actor is None or actor.is_lost:
            # This counts as a failed start, so the task does not use up an attempt.
            return completed_future(replace(_describe_lost_worker("it was idle"), starting=True))
        return self._call(actor, "run", number, task)

    def read_stage(self, number: int) -> str:
        """Returns the labeling stage that a worker reported last, for the progress display.

        It never waits. Instead, it keeps one request open, which the worker's actor answers when the stage changes.
        """
        stage, request = self._stages.get(number, ("", None))
        if (request is None or request.done()) and (actor := self._actors.get(number)) and not actor.is_lost:
            stage = answer.value["stage"] if request and isinstance(answer := request.result(), Done) else ""
            self._stages[number] = stage, self._call(actor, "wait_for_stage", number, stage)
        return stage

    def close(self) -> None:
        with contextlib.suppress(ConnectionError):
            for actor in set(self._actors.values()):
                self._ray.kill(actor.handle)
        if self._must_shut_down:
            self._ray.shutdown()

    @functools.cached_property
    def _groups(self) -> dict[int, list[int]]:
        return {number: group for group in groups(self.workers) for number in group}

    def _get_or_create_actor(self, number: int) -> _Actor:
        """Returns the Ray actor that hosts this worker, and creates it if it does not exist or has died.

        A live actor is never replaced, because other workers of the same group may be busy in it.
        """
        numbers = self._groups[number]
        actors = {self._actors[other] for other in numbers if other in self._actors}
        if alive := next((actor for actor in actors if not actor.is_lost), None):
            return alive

        for actor in actors:
            self._ray.kill(actor.handle)
        reserved = self.workers[number].networks or self.workers[number]
        remote = self._ray.remote(_WorkerGroupActor).options(
            **actor_options(reserved.cpus, reserved.gpus, self.keys),
            max_concurrency=2 * len(numbers),  # each worker has a task and a request for its stage
            max_restarts=0,
            max_task_retries=0,
        )
        return _Actor(remote.remote([self.workers[other] for other in numbers]), numbers)

    def _reconnect(self) -> None:
        """Reconnects to the Ray cluster once its head node is back. Raises InputError if that takes too long."""
        self._actors.clear()
        log.warning(f"--address {self._address}: the head of the cluster is unreachable; waiting for it")
        deadline = time.monotonic() + _PATIENCE_S
        while True:
            self._ray.shutdown()
            try:
                connect(self._address)
                return
            except InputError as error:
                if time.monotonic() > deadline:
                    raise InputError(f"{error}; nothing is lost: run the same command again to resume") from None
            time.sleep(_POLL_S)

    def _call(self, actor: _Actor, method: str, number: int, *arguments: Any) -> Future[Outcome]:
        """Calls a method of a Ray actor for one worker, and returns a future of the outcome.

        An exception of Ray becomes a `Failure`, and marks the actor as lost.
        """
        outcome: Future[Outcome] = Future()

        def mark_lost(error: Exception) -> None:
            actor.is_lost = True
            if isinstance(error, self._ray.exceptions.OutOfMemoryError):
                # Ray ends the task that began last, not the one that fills the memory
                message = f"its machine had no memory left, and Ray ended its worker ({one_line(error)})"
                outcome.set_result(Failure(kind="no memory left", message=message))
            else:
                outcome.set_result(_describe_lost_worker(error))

        def forward_result(done: Future[Outcome]) -> None:
            try:
                outcome.set_result(done.result())
            except Exception as error:
                mark_lost(error)

        try:
            call = getattr(actor.handle, method).remote(actor.numbers.index(number), *arguments)
            call.future().add_done_callback(forward_result)
        except Exception as error:  # the head is gone
            mark_lost(error)
        return outcome


def list_machines(address: str) -> list[Machine]:
    """The resources of each running machine of a cluster. Raises InputError if no cluster answers."""
    with contextlib.closing(RayPool(address)) as pool:
        return pool.machines()


def actor_options(cpus: float, gpus: float, needed_keys: Collection[str] = keys.NONE) -> dict[str, Any]:
    """Returns the options of a Ray actor that reserves these cores and GPUs, sees no other GPU, and gets these secrets.

    They hold for any connection, also one that the caller's program has made.
    """
    return {
        "num_cpus": cpus,
        "num_gpus": math.ceil(gpus) if gpus > 1 else gpus,  # Ray divides only a single GPU
        "runtime_env": {"env_vars": keys.read(needed_keys) | _ASSIGN_GPUS},
    }


def on_machine(
    ray: Any, node: dict[str, Any], function: Callable[..., Any], variables: Mapping[str, str] | None = None
) -> Any:
    """Returns `function` as a Ray task that runs on this one of `ray.nodes()`, even if all its cores are reserved."""
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    return ray.remote(num_cpus=0, max_retries=0)(function).options(
        scheduling_strategy=NodeAffinitySchedulingStrategy(node["NodeID"], soft=False),
        runtime_env={"env_vars": dict(variables or {})},
    )


def _describe_lost_worker(error: Exception | str) -> Failure:
    why = one_line(error)
    if "WrongClusterID" in why:  # only a remote client can connect to a new cluster
        why = "the head of the cluster was restarted: run the same command again to resume"
    return Failure(kind="vanished", message=f"its worker was lost together with its machine or Ray actor ({why})")


class _WorkerGroupActor:
    """The Ray actor that runs a group of worker processes on one machine of the cluster."""

    def __init__(self, workers: Sequence[Worker]) -> None:
        forget_missing_folders()
        self._pool = LocalPool(workers)

    def start(self, number: int) -> Outcome:
        try:
            check_code()
        except InputError as error:
            return Failure(kind="refused", message=str(error), starting=True, node=socket.gethostname())
        return _with_node(self._pool.start(number).result())

    def run(self, number: int, task: Task) -> Outcome:
        return _with_node(self._pool.submit(number, task).result())

    def wait_for_stage(self, number: int, known_stage: str) -> Outcome:
        while (stage := self._pool.read_stage(number)) == known_stage:
            time.sleep(0.2)
        return Done(value={"stage": stage})


def _with_node(outcome: Outcome) -> Outcome:
    return replace(outcome, node=socket.gethostname()) if isinstance(outcome, Failure) else outcome


def forget_missing_folders() -> None:
    """Unsets inherited environment variables, such as HF_HOME, whose paths do not exist on this cluster machine."""
    for name in _FOLDERS:
        if not os.path.exists(os.environ.get(name, "/")):
            del os.environ[name]


def connect(address: str | None, *, shows_output: bool = False) -> tuple[Any, bool]:
    """Connects to the Ray cluster at `address`, or starts a local one if it is None.

    An existing connection is reused, whatever its address. Returns the `ray` module, and whether the caller must shut
    it down. With `shows_output`, this process prints what its actors print.
    """
    os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
    os.environ.setdefault("RAY_ENABLE_AUTO_CONNECT", "0")  # otherwise Ray starts on this machine when a cluster is gone
    if address is None:  # then Ray listens to this machine only, on Linux too
        os.environ.setdefault("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "0")
        if len(os.fsencode(os.environ.get("TMPDIR", ""))) > _MAX_TMPDIR_BYTES:
            os.environ.setdefault("RAY_TMPDIR", "/tmp")
    import ray

    if ray.is_initialized():
        return ray, False

    log_options = {"log_to_driver": shows_output, "logging_level": logging.ERROR}
    if address is None:
        with contextlib.chdir(_ROOT), with_variables({"HOME": _home_of_head()}):
            ray.init(
                address="local",
                include_dashboard=False,
                object_store_memory=_OBJECT_STORE_BYTES,
                _node_ip_address="127.0.0.1",
                **log_options,
            )
        return ray, True

    _check_address(address)
    for attempts_left in (2, 1, 0):
        try:
            # workers import from this folder first, so a checkout at its path would hide the code that is sent
            with tempfile.TemporaryDirectory() as empty, contextlib.chdir(empty):
                ray.init(address=address, runtime_env=runtime_env(), **log_options)
            break
        except (ConnectionError, RuntimeError, ValueError) as error:
            if not attempts_left or _HEAD_FAILED not in str(error):
                raise InputError(f"--address {address}: {explain(error)}") from None
    return ray, True


@contextlib.contextmanager
def connected(address: str, *, shows_output: bool = False) -> Iterator[Any]:
    """Yields the `ray` module, connected as by `connect`. A connection that existed before the block outlasts it."""
    ray, must_shut_down = connect(address, shows_output=shows_output)
    try:
        yield ray
    finally:
        if must_shut_down:
            ray.shutdown()


@functools.cache
def _home_of_head() -> str:
    """Creates a temporary home folder for a local Ray head, so that it does not contact cloud metadata services.

    Without a cluster configuration in its home, a head asks the metadata addresses of three clouds, even if usage
    reports are off. The folder holds an empty configuration, and links to everything in the user's home.
    """
    home = Path(tempfile.mkdtemp())
    atexit.register(shutil.rmtree, home, ignore_errors=True)
    (home / "ray_bootstrap_config.yaml").write_text("{}\n")
    for path in Path.home().glob("*"):
        with contextlib.suppress(FileExistsError):
            (home / path.name).symlink_to(path)
    return str(home)


def check_code() -> None:
    """Raises InputError if this cluster machine has imported another copy of worldreel than the command sent to it."""
    sent = os.environ.get(_CODE_HASH)
    if sent and sent != _hash_code(_ROOT):
        raise InputError(
            f"{_ROOT} on {socket.gethostname()}: this copy of worldreel differs from the code of this command, "
            "but the workers import it. Update or remove that installation of worldreel."
        )


@functools.cache
def _hash_code(root: Path) -> str:
    subpackages = (marker.parent for marker in root.glob("*/__init__.py"))  # `rglob` would not follow their links
    paths = sorted(path for folder in subpackages for path in folder.rglob("*.py"))
    return hashlib.sha256(b"".join(path.read_bytes() for path in paths)).hexdigest()


def runtime_env() -> dict[str, Any]:
    """Returns the Ray runtime environment that sends worldreel's code and settings to the workers.

    The machines must already have the dependencies.
    """
    return {
        "py_modules": [_package_folder()],
        "env_vars": collect_variables() | {_CODE_HASH: _hash_code(Path(_package_folder()))},
    }


def collect_variables(secrets: Collection[str] = keys.NONE) -> dict[str, str]:
    """Returns the environment variables of this process that its workers need: the settings, and these secrets."""
    return {name: os.environ[name] for name in (*_SENT_VARIABLES, *secrets) if os.environ.get(name)}


@contextlib.contextmanager
def with_variables(variables: Mapping[str, str]) -> Iterator[None]:
    """Temporarily sets environment variables, except those that name a path which this machine does not have."""
    usable = {name: value for name, value in variables.items() if name not in _FOLDERS or os.path.exists(value)}
    originals = {name: os.environ[name] for name in usable if name in os.environ}
    os.environ.update(usable)
    try:
        yield
    finally:
        for name in usable:
            del os.environ[name]
        os.environ.update(originals)


@functools.cache
def _package_folder() -> str:
    """Returns a folder that contains only the worldreel package, for Ray to upload to the cluster.

    In a checkout, the subpackages are links, so they are copied into a temporary folder.
    """
    if not (_ROOT / "shared").is_symlink():
        return str(_ROOT)
    copy = Path(tempfile.mkdtemp(), "worldreel")
    atexit.register(shutil.rmtree, copy.parent, ignore_errors=True)
    shutil.copytree(_ROOT, copy, ignore=shutil.ignore_patterns("__pycache__"))
    (copy / version.COMMIT_FILE).write_text(version.describe_commit())
    return str(copy)


def explain(error: Exception) -> str:
    """Turns Ray's connection error into a short message for the user."""
    if "token authentication" in str(error).lower():
        return (
            "the cluster does not know this machine's token: run `ray get-auth-token` on the cluster's head, and put "
            "what it prints into ~/.ray/auth_token here. If the cluster uses no tokens, set RAY_AUTH_MODE=disabled here"
        )
    message = str(error).strip()
    cause = message.splitlines()[-1] if "Traceback" in message else message  # the head sends its own
    return f"no Ray cluster answers ({one_line(cause)})"


def one_line(error: Exception | str) -> str:
    return " ".join(str(error).split())[:200]


def _check_address(address: str) -> None:
    """Raises InputError at once if a Ray address is malformed or unreachable. Ray itself would try for minutes."""
    if address == "auto":
        return
    uses_client = address.startswith(_CLIENT)
    host, colon, port = address.removeprefix(_CLIENT).rpartition(":")
    if "/" in host or not colon or not port.isdigit():
        raise InputError(
            f"--address {address}: expected auto or HOST:6379 on a machine of the cluster, "
            "or ray://HOST:10001 from outside"
        )
    if uses_client and importlib.util.find_spec("grpc") is None:
        raise InputError(f"--address {address}: this address needs Ray's client: pip install 'ray[client]'")

    try:
        socket.create_connection((host, int(port)), timeout=10).close()
    except OSError as error:
        raise InputError(f"--address {address}: no Ray cluster answers ({error})") from None
