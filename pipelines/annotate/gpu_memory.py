"""Estimates the least GPU memory that a recipe needs: its weights, plus the working memory of its largest stage."""

from collections.abc import Collection

from ...annotate.annotator import Annotator
from ...shared.errors import InputError
from ...shared.process import device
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


def check(recipe: AnnotateRecipe, skipped_stages: Collection[str] = ()) -> None:
    """Raises InputError if the recipe cannot fit into this process's GPU, even with the smallest batches."""
    import torch

    bytes_by_purpose = estimate_bytes(recipe, skipped_stages)
    if not bytes_by_purpose:
        return
    gpu = device.default()
    if gpu.type != "cuda":
        return

    total = torch.cuda.get_device_properties(gpu).total_memory
    needed_bytes = sum(bytes_by_purpose.values())
    if needed_bytes > total:
        terms = ", ".join(f"{num_bytes / 2**30:.1f} GiB for {name}" for name, num_bytes in bytes_by_purpose.items())
        working_bytes, stage_name = _find_peak_working_memory(recipe, skipped_stages)
        advice = getattr(recipe, stage_name).saves_memory if working_bytes else "choose smaller networks"
        raise InputError(
            f"the GPU has {total / 2**30:.1f} GiB, but the recipe needs at least {needed_bytes / 2**30:.1f} GiB "
            f"({terms}); {advice} or set gpus=0 for one of these stages"
        )


def _find_peak_working_memory(recipe: AnnotateRecipe, skipped_stages: Collection[str] = ()) -> tuple[int, str]:
    """Finds the labeling stage that needs the most GPU memory besides its weights, and returns (bytes, stage name)."""
    clip_shape = recipe.cut.frames, recipe.cut.height, recipe.cut.width
    gpu_stages = [
        (section.working_bytes(*clip_shape), key)
        for key, section in recipe
        if isinstance(section, Annotator) and section.gpus
    ]
    return max(((num_bytes, key) for num_bytes, key in gpu_stages if key not in skipped_stages), default=(0, ""))
