"""`worldreel annotate --dry-run`: what a run would do."""

from annotate import weights
from annotate.plan import Plan
from annotate.stage import Stage


def describe(plan: Plan) -> str:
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
    sizes = [
        f"{network.name} ({'on this machine' if weights.find(network) else f'{network.num_bytes / 1e6:.0f} MB'})"
        for network in stage.networks
    ]
    return ", ".join(sizes) or "none"
