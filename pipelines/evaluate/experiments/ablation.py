"""`worldreel ablate`: the paper's ablation at any size. Each arm is an ordinary training run, measured on held-out clips.

What an arm decodes from the latents of held-out clips, with and without noise, is compared with their labels. From the first
frame of each clip it also generates one, which is compared with the true clip and judged by annotators from its pixels, as in the
paper. Finished arms are not run again.
"""

import json
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import yaml
from matplotlib.figure import Figure  # not pyplot: it keeps global state and looks for a display

from pipelines.annotate.labeler import Labeler
from pipelines.evaluate.experiments import arms as ablation
from pipelines.evaluate.model import measures as evaluate
from pipelines.evaluate.model import run as model_evaluation
from pipelines.recipes import AnnotateRecipe
from pipelines.train import generate, rooms
from pipelines.train import run as training
from shared import files
from shared.clip import AnnotatedClip
from shared.config import dump, load
from shared.errors import InputError
from shared.process.clock import Clock
from train import loop
from train.config import LABELS, TrainRecipe
from train.data import reader
from train.data.sample import Batch, usual_device
from train.data.stream import Stream
from train.models import parts

Run = tuple[str, int]
"""An arm and a seed."""
Measures = dict[str, float]

COLUMNS = {
    "L rgb": "diffusion_rgb",
    "L gm": "diffusion_geometry",
    "logRMSE clean": "clean depth log-RMSE scaled",
    "logRMSE": "noisy depth log-RMSE scaled",
    "δ1.25": "noisy d1.25 scaled",
    "position": "noisy camera position",
    "angle °": "noisy camera angle",
    "flow moving": "noisy scene flow moving",
    "flow all": "noisy scene flow all",
    "mask IoU": "noisy mask IoU",
    "PSNR": "made PSNR",
    "latent FVD": "made latent FVD",
    "made logRMSE": "made true depth log-RMSE",
    "made angle °": "made true camera angle",
    "made IoU": "made true mask IoU",
    "dynamic": "made dynamic",
    "object dynamic": "made object dynamic",
    "judged logRMSE": "made log_rmse",
    "judged δ1.25": "made delta_1.25",
    "judged ATE": "made ate",
    "judged RRE °": "made rre_deg",
    "length": "made length",
    "rotation °": "made rotation_deg",
}
"""Columns of the table and their measures. The first half is about held-out clips, the second about generated ones."""
RENDERING, HOW = ("PSNR", "flow gap"), ("unrendered", "rendered", "change")
"""The second table, of arms with a renderer: how near the video is to the true one, and to its own world (`ablation.flow_gap`)."""
RESULT = "ablation.json"
BASELINE = "(constant baseline)"
"""The row of a prediction that learned nothing: constant depth, a static camera and a static scene."""


def ablate(
    out: str,
    to: str,
    recipe: TrainRecipe,
    arms: Sequence[str],
    seeds: Sequence[int],
    annotators: AnnotateRecipe,
    *,
    clips: int,
    steps: int | None = None,
    at_once: int = 1,
) -> dict[str, Any]:
    """Train and measure every arm with every seed. Writes `to`/ablation.md, .json and .png; returns the content of the JSON file.

    `at_once` runs are trained in parallel processes, since small models leave a GPU idle. The table grows as runs end.
    `out` may be `rooms:COUNT`: these rooms are then rendered into `to`/data first, with `clips` more of them held out.
    Raises InputError for an unknown arm, and if no clip is held out.
    """
    folder = Path(to)
    out = rooms.prepare_data(out, folder, recipe.sizes[0], held_out=clips)
    runs = {(arm, seed): ablation.recipe_of(recipe, arm, seed) for seed in seeds for arm in arms}
    baseline = evaluate.averaged([ablation.constant_baseline(batch) for batch in _held_out(out, recipe, clips)])
    rows: list[dict[str, Any]] = [{"arm": BASELINE, "seed": None, "measures": baseline}]
    tasks = {
        (arm, seed): partial(
            _train_and_measure, out, folder / f"{arm}-{seed}", runs[arm, seed], annotators, clips, steps
        )
        for arm, seed in sorted(runs, key=lambda run: (run[1], len(runs[run].phases)))
    }
    for (arm, seed), measures in _run_tasks(runs, tasks, at_once):
        rows.append({"arm": arm, "seed": seed, "measures": measures})
        _write(folder, rows, (BASELINE, *arms), clips)
    _plot(folder / "ablation.png", rows, (BASELINE, *arms))
    print((folder / "ablation.md").read_text())
    return {"rows": rows}


def _run_tasks(
    runs: Mapping[Run, TrainRecipe], tasks: Mapping[Run, Callable[[], Measures]], at_once: int
) -> Iterator[tuple[Run, Measures]]:
    """Each run with its measures, as runs end. A run that can continue from the end of another one waits for it."""
    if at_once == 1:
        yield from ((run, task()) for run, task in tasks.items())
        return
    waiting, active = list(tasks), dict[Future[Measures], Run]()
    with ProcessPoolExecutor(at_once, mp_context=get_context("spawn")) as pool:
        while waiting or active:
            unfinished = {*waiting, *active.values()}
            for run in list(waiting):
                if not any(ablation.begins_with(runs[run], runs[other]) for other in unfinished):
                    waiting.remove(run)
                    active[pool.submit(tasks[run])] = run
            for future in wait(active, return_when=FIRST_COMPLETED).done:
                yield active.pop(future), future.result()


def _train_and_measure(
    out: str, folder: Path, recipe: TrainRecipe, annotators: AnnotateRecipe, clips: int, steps: int | None
) -> Measures:
    """Train one arm with one seed, from where an earlier call stopped, and measure it."""
    if (measures := _read_result(folder, recipe, clips, steps)) is not None:
        return measures
    _copy_shared_stages(folder, recipe)
    batches = _held_out(out, recipe, clips)
    outcome = loop.train(recipe, out, str(folder))
    print(f"{folder.name}: {outcome.message}")
    if not outcome.finished:
        raise SystemExit(training.STOPPED)
    models, has_decoder = parts.load(folder / "model"), ablation.has_decoder(recipe)
    for module in models.modules:
        module.to(usual_device())
    chain, per_clip = Labeler(annotators, threads=1), []
    true_features, generated_features = evaluate.Normal(), evaluate.Normal()
    for index, batch in enumerate(batches):
        clip = ablation.continued(models, batch, steps=steps, seed=index)
        generate.save_clip(clip, str(folder / "generated"))
        true_features.add(ablation.features(models, batch.rgb[0].numpy()))
        generated_features.add(ablation.features(models, clip.rgb))
        seen = chain(model_evaluation.pixels_only(clip), Clock())
        of_generated = model_evaluation.judge(clip, seen)["measures"]
        if not has_decoder:
            of_generated = {name: of_generated[name] for name in of_generated if name in model_evaluation.QUALITY}
        of_generated |= ablation.beside_truth(clip, batch, decoder=has_decoder)
        if models.renderer is not None:
            soft = ablation.continued(models, batch, steps=steps, seed=index, render=False)
            of_generated |= _by_rendering(
                batch, (clip, seen), (soft, chain(model_evaluation.pixels_only(soft), Clock()))
            )
        measures = ablation.held_out(models, batch, index, decoder=has_decoder)
        per_clip.append(measures | {f"made {name}": value for name, value in of_generated.items()})
    means = evaluate.averaged(per_clip)
    if len(per_clip) > 1:
        for name in means.keys() & {f"made {one} {how}" for one in RENDERING for how in HOW}:
            means[f"{name} error"] = float(np.std([one[name] for one in per_clip], ddof=1) / len(per_clip) ** 0.5)
        means["made latent FVD"] = evaluate.frechet(true_features, generated_features)
    if has_decoder:
        images = [ablation.maps(models, batch) for batch in batches[:: max(1, len(batches) // 4)][:4]]
        cv2.imwrite(str(folder / "maps.png"), np.concatenate(images)[..., ::-1])
    record = {"recipe": dump(recipe), "clips": clips, "steps": steps, "measures": means, "each": per_clip}
    files.write_whole(str(folder / RESULT), json.dumps(record, indent=1).encode())
    return means


def _by_rendering(batch: Batch, *clips: tuple[AnnotatedClip, AnnotatedClip]) -> Measures:
    """Of the rendered and the unrendered clip, each with what annotators see in it."""
    rendered, unrendered = (
        (ablation.beside_truth(clip, batch, decoder=False)["PSNR"], ablation.flow_gap(clip, seen.key_flow))
        for clip, seen in clips
        if seen.key_flow is not None
    )
    return {
        f"{name} {how}": value
        for name, before, after in zip(RENDERING, unrendered, rendered)
        for how, value in zip(HOW, (before, after, after - before))
    }


def _held_out(out: str, recipe: TrainRecipe, clips: int) -> list[Batch]:
    """The first clips of the test split, each as a batch of one."""
    try:
        stream = Stream(out, seed=0, batch=1, sizes=recipe.sizes, splits=("test",))
    except InputError as error:
        raise InputError(f"{out}: the test split has no clip to evaluate ({error}); curate with splits.test") from None
    count = min(clips, stream.num_clips)
    return [reader.read(stream, out, LABELS, recipe.reading, [position]).batch for position in range(count)]


def _read_result(folder: Path, recipe: TrainRecipe, clips: int, steps: int | None) -> Measures | None:
    """Measures of an earlier call, if there are any. Raises InputError if they belong to other settings."""
    path = folder / RESULT
    if not path.exists():
        return None
    record = json.loads(path.read_text())
    before = load(TrainRecipe, yaml.safe_load(record["recipe"]))  # an earlier release wrote fewer options
    if (dump(before), record["clips"], record["steps"]) != (dump(recipe), clips, steps):
        raise InputError(
            f"{path}: was measured with another recipe, or another number of clips or steps; use another folder"
        )
    return record["measures"]


def _copy_shared_stages(folder: Path, recipe: TrainRecipe) -> None:
    """Start from the checkpoints of a finished run with the same first stages: to train them again would give the same weights."""
    if (folder / "checkpoints").exists():
        return
    num_stages = {}
    for result in folder.parent.glob(f"*/{RESULT}"):
        other = load(TrainRecipe, yaml.safe_load(json.loads(result.read_text())["recipe"]))
        if ablation.begins_with(recipe, other):
            num_stages[result.parent] = len(other.phases)
    if num_stages:
        partial_copy = folder / "checkpoints.partial"
        shutil.rmtree(partial_copy, ignore_errors=True)
        shutil.copytree(max(num_stages, key=num_stages.__getitem__) / "checkpoints", partial_copy)
        partial_copy.rename(folder / "checkpoints")


def _write(to: Path, rows: Sequence[Mapping[str, Any]], arms: Sequence[str], clips: int) -> None:
    """Write table and numbers of the runs that are done."""
    by_arm = _by_arm(rows, arms)
    with_renderer = {arm: runs for arm, runs in by_arm.items() if runs and "made PSNR change" in runs[0]}
    lines = _table(by_arm, COLUMNS)
    if with_renderer:
        lines += ["", *_table(with_renderer, {f"{one} {how}": f"made {one} {how}" for one in RENDERING for how in HOW})]
    files.write_whole(str(to / "ablation.md"), ("\n".join(lines) + "\n").encode())
    files.write_whole(str(to / "ablation.json"), json.dumps({"clips": clips, "rows": list(rows)}, indent=1).encode())


def _by_arm(rows: Sequence[Mapping[str, Any]], arms: Sequence[str]) -> dict[str, list[Measures]]:
    return {arm: [row["measures"] for row in rows if row["arm"] == arm] for arm in arms}


def _table(by_arm: Mapping[str, Sequence[Measures]], columns: Mapping[str, str]) -> list[str]:
    rows = (
        f"|{arm}|{'|'.join(_cell(runs, name) for name in columns.values())}|" for arm, runs in by_arm.items() if runs
    )
    return [f"|arm|{'|'.join(columns)}|", "|---" * (len(columns) + 1) + "|", *rows]


def _cell(runs: Sequence[Measures], name: str) -> str:
    """The mean over seeds ± half of their range; of one seed ± the standard error over its clips, where that is measured."""
    values = [run[name] for run in runs if name in run]
    if not values:
        return "-"
    spread = (max(values) - min(values)) / 2 if len(values) > 1 else runs[0].get(f"{name} error")
    return f"{np.mean(values):.3f}" + ("" if spread is None else f" ±{spread:.3f}")


def _plot(path: Path, rows: Sequence[Mapping[str, Any]], arms: Sequence[str]) -> None:
    """One panel per column that has values. In it, each arm has a bar for its mean and a dot for each seed."""
    by_arm = _by_arm(rows, arms)
    panels = {
        title: values
        for title, name in COLUMNS.items()
        if any(values := [[run[name] for run in runs if name in run] for runs in by_arm.values()])
    }
    across = 5
    down = max(1, -(-len(panels) // across))
    figure = Figure(figsize=(3 * across, 2.5 * down), dpi=80, layout="constrained")
    for number, (title, values) in enumerate(panels.items()):
        axis = figure.add_subplot(down, across, number + 1)
        axis.set_title(title, fontsize=9)
        for row, of_arm in enumerate(values):
            if of_arm:
                axis.barh(row, np.mean(of_arm), alpha=0.5, color=f"C{row % 10}")
                axis.plot(of_arm, [row] * len(of_arm), "k.")
        is_first = number % across == 0
        axis.set_yticks(range(len(by_arm)), list(by_arm) if is_first else [""] * len(by_arm), fontsize=7)
        axis.set_ylim(len(by_arm) - 0.4, -0.6)  # all rows of the table, also those of arms without a value
        axis.set_xlim(left=0)
    files.write_whole(str(path), figure.savefig)
