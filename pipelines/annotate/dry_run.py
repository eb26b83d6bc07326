"""Implements `worldreel annotate --dry-run`, which prints the labeling stages, their downloads and a forecast."""

from ...annotate.networks import weights
from ...annotate.networks.weights import Network
from ...annotate.plan import Plan
from ...annotate.stage import Stage
from ...shared import files
from ...shared.process import messages
from ...shared.shards import undecided
from .. import recipes, sources
from ..dataset.progress import Progress
from . import forecast, given_labels, gpu_memory, preflight, resuming
from .overview import size


def show(
    source: str,
    out: str,
    recipe: recipes.AnnotateRecipe,
    *,
    limit: int | None,
    address: str | None,
    video_folder: str | None = None,
    split: str | None = None,
    redo: bool = False,
) -> None:
    """Prints the output of `annotate --dry-run`: the labeling stages, and a forecast of time, disk and downloads.

    `recipe` comes from `options.resolve_recipe`. The stages are printed at once, even if the source is unreadable.
    The forecast takes some seconds. Raises InputError if the source exists, but `annotate` would refuse it.
    """
    preflight.check_geometry_device(recipe)
    source = sources.canonical(source)
    source_labels = given_labels.predict(source, recipe, video_folder)
    skipped_stages = recipe.plan.replaced_by(source_labels)
    plan = recipe.plan.without(skipped_stages)
    messages.result(*_format_stage_table(plan))
    if skipped_stages:
        messages.result(f"Skipped, unless a video lacks these labels: {', '.join(skipped_stages)}.")
    messages.result("")

    missing_networks = [network for stage in plan.stages for network in _find_missing_networks(stage)]
    rows = [
        ("Downloads", f"{_format_total_size(missing_networks)}, once on each machine" if missing_networks else "none")
    ]
    if gpu_bytes := gpu_memory.estimate_bytes(recipe, skipped_stages):
        rows.append(("GPU memory", f"at least {size(sum(gpu_bytes.values()))}"))
        if messages.is_verbose():
            rows += [("", f"{size(num_bytes)} for {purpose}") for purpose, num_bytes in gpu_bytes.items()]

    with messages.warnings_last():
        if question := undecided.describe(out):
            messages.warning(question)
        try:
            estimates, basis = forecast.estimate(
                source,
                files.absolute(out),
                recipe,
                limit=limit,
                address=address,
                video_folder=video_folder,
                split=split,
                skipped_stages=skipped_stages,
            )
        except (forecast.SampleError, files.NotFound) as error:
            messages.warning(f"There is no forecast of time and disk space: {error}")
        else:
            rows = estimates + rows
            messages.note(*basis)
            messages.next_step(_suggest_command(out, recipe, redo=redo))
        messages.result("Forecast:", *messages.table(rows))


def _suggest_command(out: str, recipe: recipes.AnnotateRecipe, *, redo: bool) -> str:
    """Says how to start the labeling that was forecast. A folder with clips of other options would refuse it."""
    if not redo and resuming.find_changed_options(out, recipe) and Progress.find(out).annotated:
        return f"replace `--dry-run` by `--redo` to relabel {out} with the changed options, or choose a new folder"
    return "repeat the command without `--dry-run` to label the videos"


def _format_stage_table(plan: Plan) -> list[str]:
    """Formats a table of the labeling stages in their order, with the labels, device and downloads of each."""
    rows = [("stage", "kind", "provides", "device", "downloads")]
    for stage in plan.stages:
        optional_labels = [f"[{label}]" for label in plan.outputs(stage) if label not in stage.provides]
        device = "GPU" if stage.gpus else "CPU"
        rows.append(
            (stage.name, stage.kind, ", ".join([*stage.provides, *optional_labels]), device, _describe_downloads(stage))
        )
    lines = [line.lstrip() for line in messages.table(rows)]
    if any("[" in row[2] for row in rows):
        lines.append("A label in brackets is optional: it is used if that stage's model returns it.")
    return lines


def _describe_downloads(stage: Stage) -> str:
    """Describes which networks a stage must download. Up to two are named; more are only counted."""
    missing = _find_missing_networks(stage)
    if not missing:
        return "already downloaded" if stage.networks else "none"
    names = " and ".join(network.name for network in missing) if len(missing) <= 2 else f"{len(missing)} networks"
    return f"{names} ({_format_total_size(missing)})"


def _find_missing_networks(stage: Stage) -> list[Network]:
    return [network for network in stage.networks if weights.find(network) is None]


def _format_total_size(networks: list[Network]) -> str:
    sizes = [network.num_bytes for network in networks]
    if all(sizes):
        return size(sum(sizes))
    return f"more than {size(sum(sizes))}" if any(sizes) else "size unknown"
