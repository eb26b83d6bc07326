"""`worldreel status RUN`: reports the progress of a training run from the files in its run folder."""

import json
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from ...shared.errors import InputError
from ...shared.files import paths
from ...shared.files.paths import AnyPath
from ...shared.output import is_busy, kinds
from ...shared.process import messages
from ...shared.process.terminal import number
from ...train.config import TrainRecipe
from ...train.config.upgrade import load_train_recipe
from ...train.run.checkpoint import record
from ...train.run.checkpoint.checkpoints import list_committed, list_kept_steps, release_command
from ...train.run.monitoring import baseline, clip_images, log, waiting

_ORDINARY = ("start", "stopped", "finished")
_OF_CACHE = ("caching", "encoding", "encoded")
_TRIAL_STEPS = 100
"""A run of at most so many steps is a trial, which is not expected to learn anything."""
_PROBLEMS = {
    "corrupt": "Clips that could not be read",
    "spike_skipped": "Steps that were skipped because of a gradient spike",
    "no_sample": "Previews that ran out of memory",
    "not_saved": "Checkpoints that could not be saved",
    "diverged": "Divergences",
}
"""The events that `status` warns about. `--verbose` counts all others too."""


def show(run_folder: str, *, as_json: bool = False) -> None:
    """Prints the progress of a training run. For a local run folder, it also redraws the loss curves."""
    folder = paths.of(run_folder)
    if isinstance(folder, Path) and (folder / "metrics.jsonl").exists():
        log.plot(folder / "metrics.jsonl", folder / "loss.png")

    status = facts(folder)
    if as_json:
        messages.result(*json.dumps(status, indent=1).splitlines())
        return

    messages.result(
        _describe_state(status), *messages.table(_make_table_rows(folder, status)), *describe_decoder(status["outputs"])
    )
    _warn_about_problems(folder, status)
    if status["complete"]:
        suggest_generating(run_folder, load_train_recipe(folder / "recipe.yaml"))
    elif not status["at_work"] and not status["failure"]:
        messages.next_step("repeat the `worldreel train` command to resume.")


def suggest_generating(run_folder: str, recipe: TrainRecipe) -> None:
    """Prints the next step after a finished run, if the run has trained the generator."""
    if any(phase.stage.denoising for phase in recipe.phases):
        messages.next_step(messages.command("generate", run_folder, "new", "--image", "IMAGE", "--prompt", "TEXT"))


def describe_decoder(lines: Sequence[str]) -> list[str]:
    """Returns the lines of a decoder's evaluation that give its errors, without the warnings."""
    return [line.capitalize() for line in lines if baseline.NOT_LEARNED not in line]


def warn_about_decoder(lines: Sequence[str], num_steps: int) -> None:
    """Reports the outputs that the decoder has not learned, given the lines of `baseline.describe`."""
    problems = " ".join(f"{line.capitalize()}." for line in lines if baseline.NOT_LEARNED in line)
    if problems and num_steps <= _TRIAL_STEPS:
        messages.result(f"{problems} That is normal after so few steps.")
    elif problems:
        messages.warning(f"{problems} It needs more steps or more data to learn these outputs.")


def facts(run_folder: AnyPath) -> dict[str, Any]:
    """Reads the step, speed, loss, checkpoints and unusual events of a training run from its folder."""
    # The recipe is written only after the model has been loaded and checked.
    recipe = load_train_recipe(run_folder / "recipe.yaml") if (run_folder / "recipe.yaml").exists() else None
    metrics = [line for line in log.read(run_folder / "metrics.jsonl") if "samples_per_second" in line]
    latest = metrics[-1] if metrics else {}

    checkpoint_folders = list_committed(run_folder / "checkpoints")
    model = record.of_model(run_folder / "model")
    checkpoints = [int(path.name) for path in checkpoint_folders]
    history = model
    if checkpoint_folders and (model is None or model.step < checkpoints[-1]):
        with suppress(InputError, OSError):  # it is damaged, or the trainer has just deleted it
            history = record.of_checkpoint(checkpoint_folders[-1])

    # A checkpoint can be newer than the last logged metrics.
    step = max(int(latest.get("step", 0)), *checkpoints, model.step if model else 0)
    speed = float(latest.get("samples_per_second", 0))
    seconds_left = None
    if recipe and speed:
        seconds_left = (recipe.num_samples(recipe.num_steps) - recipe.num_samples(step)) / speed
    losses = [line["loss.total"] for line in metrics if "loss.total" in line]  # none where no sample could be read

    logged = log.read(run_folder / "events.jsonl")
    events = Counter(str(event["event"]) for event in logged)
    lifecycle_events = [event for event in logged if event["event"] in (*_ORDINARY, "failed")]
    return {
        "step": step,
        "steps": recipe and recipe.num_steps,
        "phase": latest.get("phase", ""),
        "loss": losses[-1] if losses else None,
        "samples_per_second": speed,
        "seconds_left": seconds_left,
        "at_work": is_busy(run_folder, kinds.TRAINING),
        "complete": recipe is not None and model is not None and model.step == recipe.num_steps,
        "model_step": model and model.step,
        "failure": lifecycle_events[-1].get("reason") if lifecycle_events else None,
        "diverged": bool(
            (lifecycle_events and lifecycle_events[-1].get("diverged")) or (history and history.health.num_diverged)
        ),
        "checkpoints": checkpoints,
        "kept": list_kept_steps(run_folder / "checkpoints"),
        "record": history.describe() if history else [],
        "outputs": history.outputs if history else [],
        "events": {
            kind: times for kind, times in events.items() if kind not in (*_ORDINARY, *_OF_CACHE, clip_images.EVENT)
        },
        "samples": sorted(map(str, (run_folder / "samples").glob("*.mp4"))),
    }


def _describe_state(status: dict[str, Any]) -> str:
    """Returns a sentence that says whether training is starting, running, complete, stopped or has failed."""
    if status["steps"] is None:
        if status["at_work"]:
            return "Training is loading the model and checking the setup."
        return "Training stopped before its first step."

    progress = f"{status['step']:,} of {status['steps']:,} steps"
    if status["complete"]:
        return f"Training is complete: {progress} are done."
    if status["at_work"]:
        return f"Training is running: {progress} are done."
    if status["failure"]:
        return f"Training failed after {progress}: {status['failure']}"
    return f"Training stopped after {progress}."


def _make_table_rows(run_folder: AnyPath, status: dict[str, Any]) -> Iterator[tuple[str, str]]:
    """Yields the (title, text) rows of a training run's status table, such as its loss, speed and checkpoints."""
    if status["loss"] is not None:
        yield "Loss", f"{status['loss']:.4g} in the {status['phase']} phase"
    if status["at_work"] and status["seconds_left"]:
        left = messages.duration(status["seconds_left"])
        yield "Speed", f"{status['samples_per_second']:.3g} samples per second; {left} left at this speed"
    if status["at_work"] and (num_windows := _count_windows_being_encoded(run_folder)):
        yield "Now", f"encoding {number(num_windows, 'window')} for the latent cache, before the next step"

    if (run_folder / "loss.png").exists():
        yield "Loss curves", f"{run_folder}/loss.png"
    if status["checkpoints"]:
        yield "Saved steps", ", ".join(map(str, status["checkpoints"]))
    if status["model_step"]:
        remark = "" if status["complete"] else f" (still that of step {status['model_step']})"
        yield "Model", f"{run_folder}/model{remark}"
    if status["samples"]:
        yield "Last preview", status["samples"][-1]

    for index, line in enumerate(status["record"]):
        yield "" if index else "History", line
    if status["events"] and messages.is_verbose():
        yield "Events", ", ".join(f"{kind} ({count})" for kind, count in status["events"].items())


def _count_windows_being_encoded(run_folder: AnyPath) -> int:
    """Returns the number of windows with which the run is filling its latent cache, or 0 if it is not doing that."""
    events = log.read(run_folder / "events.jsonl")
    return int(events[-1]["windows"]) if events and events[-1]["event"] == "encoding" else 0


def _warn_if_waiting(run_folder: AnyPath) -> None:
    """Warns if data loading is the bottleneck of a training run's latest steps, and suggests a remedy."""
    metrics = [line for line in log.read(run_folder / "metrics.jsonl") if "samples_per_second" in line]
    if problem := waiting.describe(metrics, load_train_recipe(run_folder / "recipe.yaml")):
        # The advice depends on the machines of the run, which earlier releases did not record.
        advice = "To start as many loader workers as the machines allow, add `--set reading.workers=null`."
        for event in log.read(run_folder / "events.jsonl"):
            advice = event.get("loading_advice", advice)
        messages.warning(f"{problem} {advice}")


def _warn_about_problems(run_folder: AnyPath, status: dict[str, Any]) -> None:
    """Warns about the problems of a training run, such as slow data loading, divergence and unreadable clips."""
    if status["steps"] and not status["complete"]:
        _warn_if_waiting(run_folder)
    if status["diverged"] and not status["failure"]:
        messages.warning("Training had diverged at its newest checkpoint. Use `--back-to` to return to an earlier one.")

    problems = [f"{text}: {status['events'][kind]}" for kind, text in _PROBLEMS.items() if kind in status["events"]]
    if problems:
        messages.warning(f"The run has had these problems, which {run_folder}/events.jsonl describes:", *problems)
    warn_about_decoder(status["outputs"], status["step"])
    for step in status["kept"]:
        messages.note(
            f"The checkpoint of step {step} is kept, because the run diverged after it. "
            f"To allow its deletion, run `{release_command(run_folder / 'checkpoints', step)}`."
        )
