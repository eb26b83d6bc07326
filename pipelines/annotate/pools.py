"""The workers that a recipe needs, and the pool that runs them: in this process, on this machine or on a cluster."""

import logging
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from ...shared import files
from ...shared.files import addresses
from .. import sources
from ..engine.batch import Folders
from ..engine.manifest import Run
from ..engine.tasks import Worker
from ..engine.workers.pool import InlinePool, LocalPool, WorkerPool, this_machine
from ..engine.workers.sizing import Machine, count_gpus, fit_workers

if TYPE_CHECKING:
    from ..recipes import AnnotateRecipe

log = logging.getLogger(__name__)

_BYTES_PER_PIXEL = 150
"""Memory per pixel of every frame while a clip is annotated: frames, labels and intermediate results."""
_PROCESS_BYTES = 2 << 30
"""The memory of a process with torch and the other libraries, before it gets a clip."""
_WORKER = "worldreel.pipelines.annotate.worker:TaskRunner"
_NETWORKS = "worldreel.pipelines.annotate.worker:load_networks"


def starter(
    recipe: "AnnotateRecipe",
    source: str,
    folders: Folders,
    earlier: Run | None,
    revisions: dict[str, str],
    *,
    inline: bool,
    address: str | None,
) -> Callable[[], WorkerPool]:
    """A function that starts workers in this process, on this machine or on a cluster."""
    reused = {earlier.name: earlier.keys} if earlier else {}
    place = sources.place(source)
    local = (uri for uri in (place, files.join(folders.out, "recipe.yaml")) if uri and files.has_path(uri))
    shared = () if address is None else tuple(filter(files.exists, local))
    arguments: dict[str, Any] = {"source": addresses.signed(place), "earlier": reused, "shared": shared}
    arguments["revisions"] = revisions

    def start() -> WorkerPool:
        if inline:
            return InlinePool(worker(recipe, annotates=True, **arguments))
        if address is None:
            return LocalPool(workers(recipe, None, **arguments))
        from ..engine.ray_pool import RayPool

        pool = RayPool(address)
        pool.workers = workers(recipe, pool.machines(), **arguments)
        return pool

    return start


def workers(recipe: "AnnotateRecipe", cluster: list[Machine] | None, **arguments: Any) -> list[Worker]:
    """The workers for the machines of a cluster, or without one for this machine. Raises InputError if they do not fit."""
    annotator, assistant = (worker(recipe, annotates=annotates, **arguments) for annotates in (True, False))
    machines = [this_machine(with_gpus=annotator.gpus > 0)] if cluster is None else cluster
    annotator = _with_network_process(annotator, recipe)
    fitted = fit_workers(annotator, assistant, recipe.fleet, machines, grows=cluster is not None)
    used = count_gpus(fitted)
    available = int(sum(machine.get("GPU", 0) for machine in machines))
    if recipe.fleet.workers and 0 < used < available:
        log.warning(f"Only {used} of {available} GPUs get workers; add `--set fleet.workers=null` to use all.")
    return fitted


def worker(recipe: "AnnotateRecipe", *, annotates: bool, **arguments: Any) -> Worker:
    """A worker process with the recipe's annotators, or one that only cuts and packs.

    The recipe fixes its number of threads, so that labels do not depend on the machine.
    """
    cpus = max(annotator.cpus for annotator in recipe.annotators) if annotates else 1.0
    threads = max(1, int(cpus))
    arguments |= {"recipe": recipe.model_dump(mode="json"), "annotates": annotates, "threads": threads}
    return Worker(
        factory=_WORKER,
        arguments=arguments,
        kinds=frozenset(("pack", "annotate", "cut") if annotates else ("pack", "cut")),
        threads=threads,
        cpus=cpus,
        gpus=max(annotator.gpus for annotator in recipe.annotators) if annotates else 0.0,
        # the scheduler lets the clips in flight take half of a machine's memory
        memory_bytes=max(_PROCESS_BYTES + clip_bytes(recipe), 2 * clip_bytes(recipe)),
        limits=recipe.fleet,
    )


def _with_network_process(annotator: Worker, recipe: "AnnotateRecipe") -> Worker:
    """The worker with a network process for the stages that `fleet.share_networks` selects, if there are any."""
    stages = recipe.plan.stages
    choice = recipe.fleet.share_networks
    shared = [stage for stage in stages if stage.is_shareable and (stage.gpus if choice is None else choice)]
    if not shared:
        return annotator
    arguments = {
        name: value for name, value in annotator.arguments.items() if name in ("recipe", "threads", "revisions")
    }
    networks = replace(annotator, factory=_NETWORKS, arguments=arguments | {"stages": [stage.name for stage in shared]})
    return replace(annotator, networks=networks, gpus=max(stage.gpus for stage in stages if stage not in shared))


def clip_bytes(recipe: "AnnotateRecipe") -> int:
    return recipe.cut.frames * recipe.cut.height * recipe.cut.width * _BYTES_PER_PIXEL
