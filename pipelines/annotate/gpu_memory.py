"""Estimates the least GPU memory that a recipe needs: its weights, plus the working memory of its largest stage."""

from collections import Counter
from collections.abc import Collection
from dataclasses import replace

from ...annotate.annotator import Annotator
from ...shared.errors import InputError
from ...shared.process import device
from ..engine.tasks import Worker
from ..engine.workers import sizing
from ..recipes import AnnotateRecipe


def estimate_bytes(recipe: AnnotateRecipe, skipped_stages: Collection[str] = ()) -> dict[str, int]:
    """Estimates the least GPU memory that a labeling recipe needs, in bytes by purpose.

    It counts the weights on the GPU whose size is known, and the working memory of the most demanding stage. Of a stage
    with `low_memory`, only the largest network counts.
    """
    bytes_by_purpose: dict[str, int] = {}
    for stage in recipe.plan.without(skipped_stages).stages:
        sizes = [network.num_bytes for network in stage.networks if stage.gpus]
        if stage.name == "caption":
            sizes = [size // 2 for size in sizes]  # the known captioners are published in float32, and run in bfloat16
        if any(sizes):
            one_at_a_time = getattr(getattr(recipe, stage.name, None), "low_memory", False)
            bytes_by_purpose[f"the weights of {stage.name}"] = max(sizes) if one_at_a_time else sum(sizes)

    working_bytes, stage_name = _find_peak_working_memory(recipe, skipped_stages)
    return bytes_by_purpose | ({f"the work of {stage_name}": working_bytes} if working_bytes else {})


def with_copies(workers: list[Worker]) -> list[Worker]:
    """Tells the processes that load networks how many copies of them share a GPU, if there are several."""
    assigned = sizing.assign_gpus(sizing.list_gpu_shares(workers))
    copies = max(Counter(assigned).values(), default=1)

    def tell(worker: Worker) -> Worker:
        if worker.networks:
            return replace(worker, networks=tell(worker.networks))
        return replace(worker, arguments=worker.arguments | {"copies_per_gpu": copies}) if worker.gpus else worker

    return list(map(tell, workers)) if copies > 1 else workers


def check(recipe: AnnotateRecipe, skipped_stages: Collection[str] = (), copies: int = 1) -> None:
    """Raises InputError if so many copies of the networks cannot fit into this GPU, even with the smallest batches.

    It initializes CUDA, so call it only in a process that runs the networks itself.
    """
    import torch

    bytes_by_purpose = estimate_bytes(recipe, skipped_stages)
    if not bytes_by_purpose:
        return
    gpu = device.default()
    if gpu.type != "cuda":
        return

    total = torch.cuda.get_device_properties(gpu).total_memory
    needed_bytes = sum(bytes_by_purpose.values())
    if copies * needed_bytes <= total:
        return

    terms = ", ".join(f"{num_bytes / 2**30:.1f} GiB for {name}" for name, num_bytes in bytes_by_purpose.items())
    need = f"{needed_bytes / 2**30:.1f} GiB ({terms})"
    if needed_bytes <= total:
        raise InputError(
            f"the GPU has {total / 2**30:.1f} GiB, but it would hold {copies} copies of the networks, and each needs "
            f"at least {need}; {_advise_one_copy(recipe)}"
        )
    _, stage_name = _find_peak_working_memory(recipe, skipped_stages)
    advice = stage_name and getattr(recipe, stage_name).saves_memory
    raise InputError(
        f"the GPU has {total / 2**30:.1f} GiB, but the recipe needs at least {need}; "
        f"{f'{advice} or ' if advice else ''}choose smaller networks, or set gpus=0 for one of these stages"
    )


def _advise_one_copy(recipe: AnnotateRecipe) -> str:
    """Says which options leave a single copy of the networks on each GPU."""
    options = [f"{key}.gpus=1" for key, section in recipe if isinstance(section, Annotator) and 0 < section.gpus < 1]
    if recipe.fleet.share_networks is False:
        options.append("fleet.share_networks=null")
    if not any(stage.is_shareable and stage.gpus for stage in recipe.plan.stages):
        options.append("fleet.workers_per_gpu=1")
    return f"to load them once, add `{' '.join(f'--set {option}' for option in options)}`"


def _find_peak_working_memory(recipe: AnnotateRecipe, skipped_stages: Collection[str] = ()) -> tuple[int, str]:
    """Finds the labeling stage that needs the most GPU memory besides its weights, and returns (bytes, stage name)."""
    clip_shape = recipe.cut.frames, recipe.cut.height, recipe.cut.width
    gpu_stages = [
        (section.working_bytes(*clip_shape), key)
        for key, section in recipe
        if isinstance(section, Annotator) and section.gpus
    ]
    return max(((num_bytes, key) for num_bytes, key in gpu_stages if key not in skipped_stages), default=(0, ""))
