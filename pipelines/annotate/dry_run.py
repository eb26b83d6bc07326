"""`worldreel annotate --dry-run`: the stages that would run, what they download, and a forecast for the whole source."""

from ...annotate.networks import weights
from ...annotate.networks.weights import Network
from ...annotate.plan import Plan
from ...annotate.stage import Stage
from ...shared import files
from ...shared.process import terminal
from .. import recipes, sources
from . import forecast, gpu_memory


def show(source: str, out: str, recipe: recipes.AnnotateRecipe, *, limit: int | None, on_cluster: bool) -> None:
    """Prints the plan at once, and then the forecast, which takes some seconds. The plan needs no readable source."""
    source = sources.canonical(source)
    recipe = recipes.for_source(recipe, source)
    missing = [network for stage in recipe.plan.stages for network in _missing(stage)]
    downloads = f"{_size(missing)}, once on each machine" if missing else "none"
    print(f"{_table(recipe.plan)}\n\nDownloads: {downloads}.", flush=True)
    if parts := gpu_memory.needed(recipe):
        terms = " + ".join(f"{forecast.size(num_bytes)} for {name}" for name, num_bytes in parts.items())
        print(f"GPU memory: at least {forecast.size(sum(parts.values()))}, by estimate: {terms}.", flush=True)
    try:
        lines = list(forecast.lines(source, files.absolute(out), recipe, limit=limit, on_cluster=on_cluster))
    except ValueError as error:
        lines = [f"There is no forecast of time and disk space: {error}"]
    print("\n".join(map(terminal.plain, lines)))


def _table(plan: Plan) -> str:
    """A table with a line for each stage, in the order in which they run."""
    rows = [("stage", "kind", "provides", "device", "downloads")]
    for stage in plan.stages:
        offered = [f"[{label}]" for label in plan.outputs(stage) if label not in stage.provides]
        device = "GPU" if stage.gpus else "CPU"
        rows.append((stage.name, stage.kind, ", ".join([*stage.provides, *offered]), device, _downloads(stage)))
    widths = [max(map(len, column)) for column in zip(*rows)]
    lines = ["  ".join(cell.ljust(width) for cell, width in zip(row, widths)).rstrip() for row in rows]
    if any("[" in row[2] for row in rows):
        lines.append("Labels in brackets are taken if the model gives them.")
    return "\n".join(lines)


def _downloads(stage: Stage) -> str:
    """What a stage downloads, in words. Up to two networks are named; more are only counted."""
    missing = _missing(stage)
    if not missing:
        return "on this machine" if stage.networks else "none"
    names = " and ".join(network.name for network in missing) if len(missing) <= 2 else f"{len(missing)} networks"
    return f"{names} ({_size(missing)})"


def _missing(stage: Stage) -> list[Network]:
    return [network for network in stage.networks if weights.find(network) is None]


def _size(networks: list[Network]) -> str:
    sizes = [network.num_bytes for network in networks]
    if all(sizes):
        return forecast.size(sum(sizes))
    return f"more than {forecast.size(sum(sizes))}" if any(sizes) else "size unknown"
