"""The least GPU memory that a recipe needs: all its weights, plus the working memory of its largest stage."""

from collections.abc import Collection

from ...annotate.annotator import Annotator
from ...shared.errors import InputError
from ...shared.process import device
from ..recipes import AnnotateRecipe


def needed(recipe: AnnotateRecipe, skipped_stages: Collection[str] = ()) -> dict[str, int]:
    """The bytes of GPU memory that a recipe needs, by purpose, as far as they are known."""
    parts: dict[str, int] = {}
    for stage in recipe.plan.without(skipped_stages).stages:
        sizes = [network.num_bytes for network in stage.networks if stage.gpus]
        if stage.name == "caption":
            sizes = [size // 2 for size in sizes]  # the known captioners are published in float32, and run in bfloat16
        if any(sizes):
            one_at_a_time = getattr(getattr(recipe, stage.name, None), "low_memory", False)
            parts[f"the weights of {stage.name}"] = max(sizes) if one_at_a_time else sum(sizes)
    work, key = _largest_work(recipe, skipped_stages)
    return parts | ({f"the work of {key}": work} if work else {})


def check(recipe: AnnotateRecipe, skipped_stages: Collection[str] = ()) -> None:
    """Raises InputError if the recipe cannot fit into this process's GPU, even with the smallest batches."""
    import torch

    if not (parts := needed(recipe, skipped_stages)) or (gpu := device.default()).type != "cuda":
        return
    if sum(parts.values()) > (total := torch.cuda.get_device_properties(gpu).total_memory):
        terms = ", ".join(f"{num_bytes / 2**30:.1f} GiB for {name}" for name, num_bytes in parts.items())
        work, key = _largest_work(recipe, skipped_stages)
        advice = getattr(recipe, key).saves_memory if work else "choose smaller networks"
        raise InputError(
            f"the GPU has {total / 2**30:.1f} GiB, but the recipe needs at least {sum(parts.values()) / 2**30:.1f} GiB ({terms}); "
            f"{advice} or set gpus=0 for one of these stages"
        )


def _largest_work(recipe: AnnotateRecipe, skipped_stages: Collection[str] = ()) -> tuple[int, str]:
    """The most bytes that an annotator needs besides its weights, and its key in the recipe."""
    size = recipe.cut.frames, recipe.cut.height, recipe.cut.width
    on_gpu = [(one.working_bytes(*size), key) for key, one in recipe if isinstance(one, Annotator) and one.gpus]
    return max(((work, key) for work, key in on_gpu if key not in skipped_stages), default=(0, ""))
