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
    """Two networks are named, more are counted: `worldreel weights list` has them all."""
    missing = [network for network in stage.networks if weights.find(network) is None]
    if not missing:
        return "on this machine" if stage.networks else "none"
    names = " and ".join(network.name for network in missing) if len(missing) <= 2 else f"{len(missing)} networks"
    return f"{names} ({sum(network.num_bytes for network in missing) / 1e6:.0f} MB)"
