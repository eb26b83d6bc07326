"""`worldreel tools check-cluster`: finds the problems of each machine of a cluster before work starts."""

import os
import resource
import shutil
from collections import Counter
from importlib.metadata import distributions
from typing import Any

from ...annotate.flow.sea_raft import SeaRaft
from ...shared import files
from ...shared.errors import InputError
from ...shared.process import device, messages
from ...shared.process.terminal import number
from ..engine import keys, ray_pool
from ..engine.cluster import machines
from ..recipes import AnnotateRecipe
from . import needed_keys, preflight, weights

_PACKAGES = ("av", "numpy", "opencv-python-headless", "pyarrow", "scenedetect-headless", "torch", "transformers")
"""The packages on which labels depend."""
_MIN_OPEN_FILES = 4096
_MIN_SHM_GIB = 1.0


def check(address: str, name: str, recipe: AnnotateRecipe, *, source: str | None, out: str | None) -> None:
    """Checks that every machine of a Ray cluster can run a labeling recipe, and prints the problems of each.

    Args:
        name: The name of the recipe, for messages.
        source: The videos that every machine must see, if that should be checked.
        out: The dataset folder to which every machine must be able to write, if that should be checked.

    Raises:
        InputError: If a machine has a problem, or if none can label clips.
    """
    # A machine that sees this new file shares the dataset folder with this one.
    marker_file = None
    if out is not None:
        out = files.absolute(out)
        marker_file = files.join(out, f"worldreel-cluster-check-{os.getpid()}")
        files.write_whole(marker_file, b"")
    try:
        with ray_pool.connected(address):
            answers = machines.ask(
                address,
                find_problems,
                name,
                recipe.model_dump(mode="json"),
                _read_package_versions(),
                source,
                out,
                marker_file,
                needed_keys=needed_keys.for_annotators(recipe) | keys.for_storage(source, out, recipe),
            )
            used_gpus = machines.find_used_gpus(address)
    finally:
        if marker_file is not None:
            files.remove(marker_file)

    if num_unchecked := int(sum(answer.gpus for answer in answers.values())) - len(used_gpus):
        messages.warning(f"{number(num_unchecked, 'GPU')} could not be reserved for the check. Is another job running?")
    report(_add_shared_gpus(answers, used_gpus), needs_gpus=any(stage.gpus for stage in recipe.plan.stages))
    if unchecked := [option for option, uri in (("--source", source), ("--out", out)) if uri is None]:
        messages.note(f"To also check that every machine can access your data, add {' and '.join(unchecked)}.")


def _add_shared_gpus(
    answers: dict[str, machines.Answer], used_gpus: list[machines.UsedGpu]
) -> dict[str, machines.Answer]:
    """Adds a problem to a machine's answer for each of its devices that Ray gives out as several GPUs."""
    counts = Counter(gpu for _, gpu in used_gpus)
    answers = dict(answers)
    for machine, gpu in sorted(set(used_gpus)):
        if counts[gpu] > 1 and machine in answers:
            problem = (
                f"{counts[gpu]} ranks or labeling workers that reserve a GPU each would all use {gpu}; run `ray start` "
                "once on each machine, and list each GPU only once in CUDA_VISIBLE_DEVICES"
            )
            answers[machine] = answers[machine]._replace(lines=[*answers[machine].lines, problem])
    return answers


def report(answers: dict[str, machines.Answer], *, needs_gpus: bool) -> None:
    """Prints whether each machine of a cluster is ready.

    Raises InputError if one is not, or if none can label clips.
    """
    labeling_machines = {name for name, answer in answers.items() if answer.cpus and (answer.gpus or not needs_gpus)}
    device_kind = "GPU" if needs_gpus else "CPU"
    for name, answer in answers.items():
        verdict = (
            "ready" if name in labeling_machines else f"no problem found, but it has no {device_kind} for labeling"
        )
        messages.result(f"{name}: {'not ready' if answer.lines else verdict}", *(f"  {line}" for line in answer.lines))

    if num_unready := sum(bool(answer.lines) for answer in answers.values()):
        raise InputError(
            f"the check failed on {number(num_unready, 'machine')}; fix the problems above, then check again"
        )
    if not labeling_machines:
        raise InputError(
            f"no worker was checked, because the cluster has no machine with a {device_kind} now. "
            "If it scales automatically, run `worldreel annotate` with --address and --limit to start one, "
            "then check again."
        )


def find_problems(
    cpus: float,
    gpus: float,
    name: str,
    recipe: dict[str, Any],
    versions: dict[str, str],
    source: str | None,
    out: str | None,
    mark: str | None,
) -> list[str]:
    """Checks this machine's packages, weights, data access, GPUs and system limits, and lists what is wrong.

    A machine that offers Ray no CPUs only hosts the scheduler, and needs no weights. `versions` has the package
    versions of the machine that runs the command, and `mark` is a file which that machine wrote to the folder `out`.
    """
    ray_pool.forget_missing_folders()

    problems = []
    for package, version in _read_package_versions().items():
        if version != versions[package]:
            problems.append(
                f"{package} is {version or 'missing'} here, but {versions[package]} on the machine that runs this "
                "command; install that version"
            )

    checks = [ray_pool.check_code, preflight.check_codecs]
    if cpus:
        config = AnnotateRecipe.model_validate(recipe)
        checks += [*(annotator.check for annotator in config.annotators), lambda: weights.check(config, name) and None]
        if isinstance(config.flow, SeaRaft):
            checks.append(config.flow.check_compiler)
    if source is not None:
        checks.append(lambda: _check_source(source))
    if out is not None and mark is not None:
        checks.append(lambda: _check_shared_folder(out, mark))
    for run_check in checks:
        try:
            run_check()
        except (InputError, files.StorageError) as error:
            problems.append(str(error))

    if gpus and device.default().type != "cuda":
        problems.append(device.why_unusable() or f"Ray counts {gpus:g} GPUs, but this machine has none")
    max_open_files = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    shm_gib = _shm_gib()
    if max_open_files < _MIN_OPEN_FILES:
        problems.append(f"only {max_open_files} files may be open at once: run `ulimit -n 65536` before `ray start`")
    if shm_gib < _MIN_SHM_GIB:
        problems.append(
            f"/dev/shm has {shm_gib:.2f} GiB, too little for training; start the container with --shm-size=16g"
        )
    return problems


def _check_source(source: str) -> None:
    if not files.exists(source):
        raise InputError(
            f"{source}: does not exist on this machine; every machine needs it at the same path, or in a bucket"
        )


def _check_shared_folder(dataset_folder: str, mark: str) -> None:
    if not files.exists(mark):
        raise InputError(
            f"{dataset_folder}: is not shared with the machine that runs this command; "
            "use a shared file system or a bucket"
        )
    files.check_writable(dataset_folder)


def _read_package_versions() -> dict[str, str]:
    """Returns the installed version of each package on which labels depend, or "" if it is missing."""
    return {name: next((package.version for package in distributions(name=name)), "") for name in _PACKAGES}


def _shm_gib() -> float:
    return shutil.disk_usage("/dev/shm").total / 2**30 if os.path.isdir("/dev/shm") else float("inf")
