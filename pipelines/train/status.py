"""`worldreel status RUN`: reports the progress of a training run from the files in its run folder."""

import json
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from ...shared.config import load
from ...shared.errors import InputError
from ...shared.files import paths
from ...shared.files.paths import AnyPath
from ...shared.output import is_busy, kinds
from ...shared.process import messages
from ...shared.process.terminal import number
from ...train.config import Generator, Joint, TrainRecipe
from ...train.run.checkpoint import record
from ...train.run.checkpoint.checkpoints import committed, kept, release_command
from ...train.run.monitoring import baseline, log, waiting

_ORDINARY = ("start", "stopped", "finished")
_OF_CACHE = ("caching", "encoding", "encoded")
_PROBLEMS = {
    "corrupt": "Clips that could not be read",
    "spike_skipped": "Steps that were skipped because of a gradient spike",
    "no_sample": "Previews that ran out of memory",
    "not_saved": "Checkpoints that could not be saved",
    "diverged": "Divergences",
}
"""The events that `status` warns about. `--verbose` counts all others too."""


def show(run: str, *, as_json: bool = False) -> None:
    """Print the progress, and draw the losses so far. In a bucket, only the trainer draws them."""
    folder = paths.of(run)
    if isinstance(folder, Path) and (folder / "metrics.jsonl").exists():
        log.plot(folder / "metrics.jsonl", folder / "loss.png")
    found = facts(folder)
    if as_json:
        messages.result(*json.dumps(found, indent=1).splitlines())
        return
    messages.result(_describe_state(found), *messages.table(_rows(folder, found)), *describe_decoder(found["outputs"]))
    _warn(folder, found)
    if found["complete"]:
        suggest_generating(run, load(TrainRecipe, folder / "recipe.yaml"))
    elif not found["at_work"] and not found["failure"]:
        messages.next_step("repeat the `worldreel train` command to resume.")


def suggest_generating(run: str, recipe: TrainRecipe) -> None:
    """Prints the next step after a finished run, if the run has trained the generator."""
    if any(isinstance(phase.stage, Generator | Joint) for phase in recipe.phases):
        messages.next_step(messages.command("generate", run, "new", "--image", "IMAGE", "--prompt", "TEXT"))


def describe_decoder(lines: Sequence[str]) -> list[str]:
    """Picks the decoder's errors from the lines of `baseline.describe`."""
    return [line.capitalize() for line in lines if baseline.NOT_LEARNED not in line]


def warn_about_decoder(lines: Sequence[str]) -> None:
    """Warns about the outputs that the decoder has not learned, given the lines of `baseline.describe`."""
    if problems := [f"{line.capitalize()}." for line in lines if baseline.NOT_LEARNED in line]:
        messages.warning(f"{' '.join(problems)} It needs more steps or more data to learn these outputs.")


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
        "events": {kind: times for kind, times in events.items() if kind not in (*_ORDINARY, *_OF_CACHE)},
        "samples": sorted(map(str, (run / "samples").glob("*.mp4"))),
    }


def _describe_state(found: dict[str, Any]) -> str:
    if found["steps"] is None:
        return (
            "Training is loading the model and checking the setup."
            if found["at_work"]
            else "Training stopped before its first step."
        )
    progress = f"{found['step']:,} of {found['steps']:,} steps"
    if found["complete"]:
        return f"Training is complete: {progress} are done."
    if found["at_work"]:
        return f"Training is running: {progress} are done."
    return (
        f"Training failed after {progress}: {found['failure']}"
        if found["failure"]
        else f"Training stopped after {progress}."
    )


def _rows(run: AnyPath, found: dict[str, Any]) -> Iterator[tuple[str, str]]:
    if found["loss"] is not None:
        yield "Loss", f"{found['loss']:.4g} in the {found['phase']} phase"
    if found["at_work"] and found["seconds_left"]:
        left = messages.duration(found["seconds_left"])
        yield "Speed", f"{found['samples_per_second']:.3g} samples per second; {left} left at this speed"
    if found["at_work"] and (num_windows := _count_windows_being_encoded(run)):
        yield "Now", f"encoding {number(num_windows, 'window')} for the latent cache, before the next step"
    if (run / "loss.png").exists():
        yield "Loss curves", f"{run}/loss.png"
    if found["checkpoints"]:
        yield "Saved steps", ", ".join(map(str, found["checkpoints"]))
    if found["model_step"]:
        yield "Model", f"{run}/model" + ("" if found["complete"] else f" (still that of step {found['model_step']})")
    if found["samples"]:
        yield "Last preview", found["samples"][-1]
    for index, line in enumerate(found["record"]):
        yield "" if index else "History", line
    if found["events"] and messages.is_verbose():
        yield "Events", ", ".join(f"{kind} ({count})" for kind, count in found["events"].items())


def _count_windows_being_encoded(run: AnyPath) -> int:
    """Returns the number of windows with which the run is filling its latent cache, or 0 if it is not doing that."""
    events = log.read(run / "events.jsonl")
    return int(events[-1]["windows"]) if events and events[-1]["event"] == "encoding" else 0


def _warn_if_waiting(run: AnyPath) -> None:
    """Warns if the devices mostly waited for data in the latest steps."""
    metrics = [line for line in log.read(run / "metrics.jsonl") if "samples_per_second" in line]
    if problem := waiting.describe(metrics, load(TrainRecipe, run / "recipe.yaml")):
        # The advice depends on the machines of the run, which earlier releases did not record.
        advice = "To start as many loader workers as the machines allow, add `--set reading.workers=null`."
        for event in log.read(run / "events.jsonl"):
            advice = event.get("loading_advice", advice)
        messages.warning(f"{problem} {advice}")


def _warn(run: AnyPath, found: dict[str, Any]) -> None:
    if found["steps"] and not found["complete"]:
        _warn_if_waiting(run)
    if found["diverged"] and not found["failure"]:
        messages.warning("Training had diverged at its newest checkpoint. Use `--back-to` to return to an earlier one.")
    if problems := [f"{text}: {found['events'][kind]}" for kind, text in _PROBLEMS.items() if kind in found["events"]]:
        messages.warning(f"The run has had these problems, which {run}/events.jsonl describes:", *problems)
    warn_about_decoder(found["outputs"])
    for step in found["kept"]:
        messages.note(
            f"The checkpoint of step {step} is kept, because the run diverged after it. "
            f"To allow its deletion, run `{release_command(run / 'checkpoints', step)}`."
        )
