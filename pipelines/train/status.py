"""`worldreel status RUN`: how far a training is, by what it last wrote to its folder."""

import json
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Any

from ...shared.config import load
from ...shared.errors import InputError
from ...shared.files import paths
from ...shared.files.paths import AnyPath
from ...shared.output import is_busy, kinds
from ...train.config import TrainRecipe
from ...train.run.checkpoint import record
from ...train.run.checkpoint.checkpoints import committed, kept, release_command
from ...train.run.monitoring import log
from ..engine.progress import left

_ORDINARY = ("start", "stopped", "finished")


def show(run: str, *, as_json: bool = False) -> None:
    """Print the progress, and draw the losses so far. In a bucket, only the trainer draws them."""
    folder = paths.of(run)
    if isinstance(folder, Path) and (folder / "metrics.jsonl").exists():
        log.plot(folder / "metrics.jsonl", folder / "loss.png")
    found = facts(folder)
    print(json.dumps(found, indent=1) if as_json else "\n".join(lines(folder, found)))


def facts(run: AnyPath) -> dict[str, Any]:
    """Step, speed, losses, checkpoints and unusual events of a run."""
    # written when the model is loaded and every part was tried
    recipe = load(TrainRecipe, run / "recipe.yaml") if (run / "recipe.yaml").exists() else None
    measured = [line for line in log.read(run / "metrics.jsonl") if "samples_per_second" in line]
    last = measured[-1] if measured else {}
    saved = committed(run / "checkpoints")
    model = record.of_model(run / "model")
    checkpoints = [int(path.name) for path in saved]
    done = model
    if saved and (model is None or model.step < checkpoints[-1]):
        with suppress(InputError, OSError):  # it is damaged, or the trainer has just deleted it
            done = record.of_checkpoint(saved[-1])
    # a run can be saved before it is measured
    step = max(int(last.get("step", 0)), *checkpoints, model.step if model else 0)
    speed = float(last.get("samples_per_second", 0))
    losses = [line["loss.total"] for line in measured if "loss.total" in line]  # none where no sample could be read
    logged = log.read(run / "events.jsonl")
    events = Counter(str(event["event"]) for event in logged)
    ends = [event for event in logged if event["event"] in (*_ORDINARY, "failed")]
    return {
        "step": step,
        "steps": recipe and recipe.num_steps,
        "phase": last.get("phase", ""),
        "loss": losses[-1] if losses else None,
        "samples_per_second": speed,
        "seconds_left": (recipe.num_samples(recipe.num_steps) - recipe.num_samples(step)) / speed
        if recipe and speed
        else None,
        "at_work": is_busy(run, kinds.TRAINING),
        "complete": recipe is not None and model is not None and model.step == recipe.num_steps,
        "model_step": model and model.step,
        "failure": ends[-1].get("reason") if ends else None,
        "diverged": bool((ends and ends[-1].get("diverged")) or (done and done.health.num_diverged)),
        "checkpoints": checkpoints,
        "kept": kept(run / "checkpoints"),
        "record": done.describe() if done else [],
        "outputs": done.outputs if done else [],
        "events": {kind: times for kind, times in events.items() if kind not in _ORDINARY},
        "samples": sorted(map(str, (run / "samples").glob("*.mp4"))),
    }


def lines(run: AnyPath, found: dict[str, Any]) -> list[str]:
    """The result of `facts` as lines of text."""
    if found["steps"] is None and found["at_work"]:
        return ["running: it is loading the model and checking the setup"]
    if found["steps"] is None:
        return ["stopped before its first step"]
    if found["step"] == 0:
        return [f"0 of {found['steps']} steps, " + ("running" if found["at_work"] else "stopped before its first step")]
    state = "stopped before its end: run the same command again to resume"
    if found["complete"]:
        state = f"complete; the model is {run}/model"
    elif found["failure"] and not found["at_work"]:
        state = f"failed: {found['failure']}"
    elif found["at_work"]:
        state = "running"
        if found["seconds_left"] is not None:
            state += f", {found['samples_per_second']:.2g} samples/s, {left(found['seconds_left'])}"
    if found["diverged"] and "has diverged" not in state:
        state += "; it had diverged at its newest checkpoint"
    if found["model_step"] and not found["complete"]:
        state += f"; {run}/model is still that of step {found['model_step']}"
    progress = f"{found['step']} of {found['steps']} steps"
    if found["loss"] is not None:
        progress += f", {found['phase']} loss {found['loss']:.4g}"
    if (run / "loss.png").exists():
        progress += f"; curves: {run}/loss.png"
    shown = [progress, state, *found["record"], *found["outputs"]]
    if found["checkpoints"]:
        steps = ", ".join(map(str, found["checkpoints"]))
        shown.append(f"checkpoints of steps {steps}: worldreel generate {run} NEW --step N makes a video with one")
    for step in found["kept"]:
        release = release_command(run / "checkpoints", step)
        shown.append(
            f"the checkpoint of step {step} is kept, because the run diverged after it; `{release}` releases it"
        )
    if found["samples"]:
        shown.append(f"last video: {found['samples'][-1]}")
    if found["events"]:
        names = (
            kind.replace("_", " ") + (f" ({times} times)" if times > 1 else "")
            for kind, times in found["events"].items()
        )
        shown.append(f"unusual: {', '.join(names)}; see {run}/events.jsonl")
    return shown
