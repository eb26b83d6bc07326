"""`worldreel status RUN`: how far a training is, by what it last wrote to its folder."""

import json
from collections import Counter
from pathlib import Path
from typing import Any

from pipelines.engine.progress import left
from shared.config import load
from shared.files.lock import is_locked
from train.checkpoint.checkpoints import committed
from train.config import TrainRecipe
from train.monitoring import log

_ORDINARY = ("start", "stopped", "finished")


def show(run: str, *, as_json: bool = False) -> None:
    """Print the progress, and draw the losses so far."""
    folder = Path(run)
    if (folder / "metrics.jsonl").exists():
        log.plot(folder / "metrics.jsonl", folder / "loss.png")
    found = facts(folder)
    print(json.dumps(found, indent=1) if as_json else "\n".join(lines(folder, found)))


def facts(run: Path) -> dict[str, Any]:
    """Step, speed, losses, checkpoints and unusual events of a run."""
    # written when the model is loaded and every part was tried
    recipe = load(TrainRecipe, run / "recipe.yaml") if (run / "recipe.yaml").exists() else None
    measured = [record for record in _records(run / "metrics.jsonl") if "samples_per_second" in record]
    last = measured[-1] if measured else {}
    checkpoints = [int(path.name) for path in committed(run / "checkpoints")]
    step = max(int(last.get("step", 0)), *checkpoints, 0)  # a run can be saved before it is measured
    speed = float(last.get("samples_per_second", 0))
    losses = [
        record["loss.total"] for record in measured if "loss.total" in record
    ]  # none where no sample could be read
    events = Counter(str(event["event"]) for event in _records(run / "events.jsonl"))
    return {
        "step": step,
        "steps": recipe and recipe.num_steps,
        "phase": last.get("phase", ""),
        "loss": losses[-1] if losses else None,
        "samples_per_second": speed,
        "seconds_left": (recipe.num_samples(recipe.num_steps) - recipe.num_samples(step)) / speed
        if recipe and speed
        else None,
        "at_work": is_locked(run),
        "checkpoints": checkpoints,
        "events": {kind: times for kind, times in events.items() if kind not in _ORDINARY},
        "samples": [str(path) for path in sorted((run / "samples").glob("*.mp4"))],
    }


def _records(path: Path) -> list[log.Record]:
    return log.read(path) if path.exists() else []


def lines(run: Path, found: dict[str, Any]) -> list[str]:
    """The result of `facts` as lines of text."""
    if found["steps"] is None:
        return [
            "running: it is loading the model and checking the setup"
            if found["at_work"]
            else "stopped before its first step"
        ]
    if found["step"] == 0:
        return [f"0 of {found['steps']} steps, " + ("running" if found["at_work"] else "stopped before its first step")]
    state = "stopped before its end: run the same command again to resume"
    if found["step"] >= found["steps"]:
        state = f"complete; the model is {run}/model"
    elif found["at_work"]:
        state = "running"
        if found["seconds_left"] is not None:
            state += f", {found['samples_per_second']:.2g} samples/s, {left(found['seconds_left'])}"
    progress = f"{found['step']} of {found['steps']} steps"
    if found["loss"] is not None:
        progress += f", {found['phase']} loss {found['loss']:.4g}"
    if (run / "loss.png").exists():
        progress += f"; curves: {run}/loss.png"
    shown = [progress, state]
    if found["checkpoints"]:
        steps = ", ".join(map(str, found["checkpoints"]))
        shown.append(f"checkpoints of steps {steps}: worldreel generate {run} NEW --step N makes a video with one")
    if found["samples"]:
        shown.append(f"last video: {found['samples'][-1]}")
    if found["events"]:
        kinds = (
            kind.replace("_", " ") + (f" ({times} times)" if times > 1 else "")
            for kind, times in found["events"].items()
        )
        shown.append(f"unusual: {', '.join(kinds)}; see {run}/events.jsonl")
    return shown
