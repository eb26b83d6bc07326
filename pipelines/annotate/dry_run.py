"""`worldreel annotate --dry-run`: the stages that would run, what they download, and a forecast for the whole source."""

from ...annotate.networks import weights
from ...annotate.networks.weights import Network
from ...annotate.plan import Plan
from ...annotate.stage import Stage
from ...shared import files
from ...shared.process import messages
from .. import recipes, sources
from . import forecast, given_labels, gpu_memory
from .overview import size


def show(
    source: str,
    out: str,
    recipe: recipes.AnnotateRecipe,
    *,
    limit: int | None,
    address: str | None,
    video_folder: str | None = None,
) -> None:
    """Prints the plan at once, and then the forecast, which takes some seconds. The plan needs no readable source."""
    source = sources.canonical(source)
    recipe = recipes.for_source(recipe, source)
    given = given_labels.predict(source, recipes.for_out(recipe, files.absolute(out)), video_folder)
    skipped_stages = recipe.plan.replaced_by(given)
    plan = recipe.plan.without(skipped_stages)
    messages.result(*_list_stages(plan))
    if skipped_stages:
        messages.result(f"Skipped, unless a video lacks these labels: {', '.join(skipped_stages)}.")
    messages.result("")

    missing = [network for stage in plan.stages for network in _missing(stage)]
    rows = [("Downloads", f"{_size(missing)}, once on each machine" if missing else "none")]
    if parts := gpu_memory.needed(recipe, skipped_stages):
        rows.append(("GPU memory", f"at least {size(sum(parts.values()))}"))
        if messages.is_verbose():
            rows += [("", f"{size(num_bytes)} for {purpose}") for purpose, num_bytes in parts.items()]
    with messages.warnings_last():
        try:
            estimates, basis = forecast.estimate(
                source, files.absolute(out), recipe, limit=limit, address=address, video_folder=video_folder
            )
        except ValueError as error:
            messages.warning(f"There is no forecast of time and disk space: {error}")
        else:
            rows = estimates + rows
            messages.note(*basis)
            messages.next_step("repeat the command without `--dry-run` to label the videos")
        messages.result("Forecast:", *messages.table(rows))


def _list_stages(plan: Plan) -> list[str]:
    """A table with a line for each stage, in the order in which they run."""
    rows = [("stage", "kind", "provides", "device", "downloads")]
    for stage in plan.stages:
        offered = [f"[{label}]" for label in plan.outputs(stage) if label not in stage.provides]
        device = "GPU" if stage.gpus else "CPU"
        rows.append((stage.name, stage.kind, ", ".join([*stage.provides, *offered]), device, _downloads(stage)))
    lines = [line.lstrip() for line in messages.table(rows)]
    if any("[" in row[2] for row in rows):
        lines.append("A label in brackets is optional: it is used if that stage's model returns it.")
    return lines


def _downloads(stage: Stage) -> str:
    """What a stage downloads, in words. Up to two networks are named; more are only counted."""
    missing = _missing(stage)
    if not missing:
        return "already downloaded" if stage.networks else "none"
    names = " and ".join(network.name for network in missing) if len(missing) <= 2 else f"{len(missing)} networks"
    return f"{names} ({_size(missing)})"


def _missing(stage: Stage) -> list[Network]:
    return [network for network in stage.networks if weights.find(network) is None]


def _size(networks: list[Network]) -> str:
    sizes = [network.num_bytes for network in networks]
    if all(sizes):
        return size(sum(sizes))
    return f"more than {size(sum(sizes))}" if any(sizes) else "size unknown"
