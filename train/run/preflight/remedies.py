"""Finds the options with which a refused run fits its machine, by forecasting the run with each of them."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import cache
from importlib.util import find_spec
from itertools import combinations

from ....shared import config
from ....shared.errors import InputError
from ....shared.process import terminal
from ... import bases
from ...config import TrainRecipe
from ...forecast.needs import Needs, build_shapes, has_previews
from ...models.world_model import Models
from . import layout

Remedy = tuple[str, ...]
"""Values of `--set` that belong together."""

LORA_RANK = 64
MAX_COMBINED = 4
"""The most remedies that are tried together."""
MAX_NAMED = 3
"""The most alternatives that a message names."""
_MANY_TIMES = 64
"""More GPUs are recommended if the run would fit on this many times as many."""


def for_gpu(needs: Needs, gpu_bytes: float) -> str:
    """Says how the run fits GPUs with this much memory, and the main memory of its machine."""
    many_gpus = replace(needs, world=replace(needs.world, size=_MANY_TIMES * needs.world.size))
    hardware = "more GPUs" if _fits_gpu(many_gpus, gpu_bytes) else "GPUs with more memory"

    def fits(changed: Needs) -> bool:
        return _fits_gpu(changed, gpu_bytes) and _fits_host(changed)

    return _advise_on_memory(needs, hardware, list(_list_gpu_remedies(needs)), fits)


def for_host(needs: Needs, gpu_bytes: float) -> str:
    """Says how the run fits the main memory of its machine, and still fits GPUs with this much memory."""
    accepted_bytes = needs.gpu_bytes()

    def fits(changed: Needs) -> bool:
        return _fits_host(changed) and (changed.gpu_bytes() <= accepted_bytes or _fits_gpu(changed, gpu_bytes))

    return _advise_on_memory(needs, "a machine with more main memory", list(_list_host_remedies(needs)), fits)


def for_disk(recipe: TrainRecipe, fits: Callable[[TrainRecipe], bool]) -> str:
    """Says how the run fits its disk. `fits` checks that for a changed recipe."""
    remedies: list[Remedy] = [("checkpoints.keep=1",)] if recipe.checkpoints.keep > 1 else []
    remedies += _list_preview_remedies(recipe)
    return _advise(recipe, "a larger disk", remedies, fits)


def _fits_gpu(needs: Needs, gpu_bytes: float) -> bool:
    return needs.gpu_bytes() <= layout.USABLE_SHARE * gpu_bytes


def _fits_host(needs: Needs) -> bool:
    return max(needs.host_bytes().values()) <= needs.machine.memory_bytes


def _list_gpu_remedies(needs: Needs) -> Iterator[Remedy]:
    """Yields the options that may save GPU memory. Those that change the trained model come last."""
    recipe = needs.recipe
    if recipe.parallel.mode in ("ddp", "hybrid"):
        yield ("parallel.mode=fsdp",)
    if recipe.largest_micro_batch > 1:
        yield ("parallel.micro_batch=1",)
    if recipe.parallel.activation_checkpointing != "full":
        yield ("parallel.activation_checkpointing=full",)
    if recipe.reading.keep:
        yield ("reading.keep=false",)

    # Held-out clips are then validated at a trained size.
    trained_sizes = [size for size in recipe.sizes if size in needs.data.sizes]
    if len(trained_sizes) < len(recipe.sizes):
        sizes = (f"{{frames: {size.frames}, height: {size.height}, width: {size.width}}}" for size in trained_sizes)
        yield (f"sizes=[{', '.join(sizes)}]",)
    if not recipe.parallel.offload:
        yield ("parallel.offload=true",)
    yield from _list_smaller_states(recipe)


def _list_host_remedies(needs: Needs) -> Iterator[Remedy]:
    """Yields the options that may save main memory. Those that change the trained model come last."""
    recipe = needs.recipe
    if recipe.parallel.offload:
        yield ("parallel.offload=false",)
    if recipe.reading.memory_gb:
        yield ("reading.memory_gb=0",)
    if num_workers := needs.data.reading.workers:
        yield (f"reading.workers={num_workers // 4}",)
    yield from _list_preview_remedies(recipe)
    if recipe.model.export_dtype == "float16":
        yield ("model.export_dtype=float32",)
    yield from _list_smaller_states(recipe)


def _list_preview_remedies(recipe: TrainRecipe) -> list[Remedy]:
    return [("logging.sample_every=0", 'validation.prompts=""')] if has_previews(recipe) else []


def _list_smaller_states(recipe: TrainRecipe) -> Iterator[Remedy]:
    """Yields the options that shrink the gradients and the optimizer's state."""
    if recipe.adam.bits == 32 and find_spec("torchao") is not None:
        yield ("adam.bits=8",)
    if not recipe.model.lora_rank and bases.is_published(recipe.model.base):
        yield (f"model.lora_rank={LORA_RANK}",)


def _advise_on_memory(needs: Needs, hardware: str, remedies: Sequence[Remedy], fits: Callable[[Needs], bool]) -> str:
    @cache
    def build(lora_rank: int, export_dtype: str) -> Models:
        return build_shapes(needs.models, lora_rank=lora_rank, export_dtype=export_dtype)

    def recipe_fits(recipe: TrainRecipe) -> bool:
        return fits(needs.with_recipe(recipe, build(recipe.model.lora_rank, recipe.model.export_dtype)))

    return _advise(needs.recipe, hardware, remedies, recipe_fits)


def _advise(recipe: TrainRecipe, hardware: str, remedies: Sequence[Remedy], fits: Callable[[TrainRecipe], bool]) -> str:
    """Returns a sentence that names the better hardware, and the smallest sets of remedies with which the run fits."""
    for count in range(1, MAX_COMBINED + 1):
        alternatives = [sum(chosen, ()) for chosen in combinations(remedies, count)]
        working = [options for options in alternatives if _fits_with(recipe, options, fits)]
        if working:
            advice = " or ".join(map(_format_remedy, working[:MAX_NAMED]))
            return f"Use {hardware}, or add {advice}."
    return f"Use {hardware}."


def _format_remedy(options: Remedy) -> str:
    """Returns the arguments that the user must add to the command, in backticks."""
    arguments = " ".join(terminal.command("--set", option) for option in options)
    return f"`{arguments}`"


def _fits_with(recipe: TrainRecipe, options: Remedy, fits: Callable[[TrainRecipe], bool]) -> bool:
    try:
        return fits(config.load(TrainRecipe, recipe, options))
    except InputError:  # the options do not work with the others of the recipe
        return False
