"""`worldreel evaluate ablate`: the paper's ablation at any size. Each arm is an ordinary training run, measured on held-out clips.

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

from pipelines.annotate.labeler import Labeler
from pipelines.evaluate import tables
from pipelines.evaluate.experiments import arms
from pipelines.evaluate.experiments.seeds import Measures, format_mean, plot
from pipelines.evaluate.model.decoder import read_batches
from pipelines.evaluate.model.measures import Gaussian, frechet
from pipelines.evaluate.model.run import QUALITY, measure_clip, strip_labels
from pipelines.recipes import AnnotateRecipe
from pipelines.train import generate, rooms
from pipelines.train.run import STOPPED
from shared import files
from shared.clip import AnnotatedClip
from shared.config import dump, load
from shared.errors import InputError
from shared.geometry import metrics
from shared.process import device
from shared.process.clock import Clock
from train import loop
from train.config import TrainRecipe
from train.data.sample import Batch
from train.data.stream import Stream
from train.models import parts

Run = tuple[str, int]
"""An arm and a seed."""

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
RENDERING_COLUMNS = {f"{name} {how}": f"made {name} {how}" for name in RENDERING for how in HOW}
"""The second table, of arms with a renderer: how near the video is to the true one, and to its own world (`arms.flow_gap`)."""
RESULT = "ablation.json"
BASELINE = "(constant baseline)"
"""The row of a prediction that learned nothing: constant depth, a static camera and a static scene."""


def ablate(
    out: str,
    to: str,
    recipe: TrainRecipe,
    names: Sequence[str],
    seeds: Sequence[int],
    annotators: AnnotateRecipe,
    *,
    clips: int,
    steps: int | None = None,
    at_once: int = 1,
) -> dict[str, Any]:
    """Trains and measures every arm of `names` with every seed. Returns the rows of the JSON file.

    It writes `to`/ablation.md, .json and .png.
    `at_once` runs are trained in parallel processes, since small models leave a GPU idle. The table grows as runs end.
    `out` may be `rooms:COUNT`: these rooms are then rendered into `to`/data first, with `clips` more of them held out.
    Raises InputError for an unknown arm, and if no clip is held out.
    """
    folder = Path(to)
    out = rooms.prepare_data(out, folder, recipe.sizes[0], held_out=clips)
    runs = {(arm, seed): arms.recipe_of(recipe, arm, seed) for seed in seeds for arm in names}
    baseline = metrics.average([arms.measure_baseline(batch) for batch in _read_held_out(out, recipe, clips)])
    rows: list[dict[str, Any]] = [{"arm": BASELINE, "seed": None, "measures": baseline}]
    tasks = {
        (arm, seed): partial(
            _train_and_measure, out, folder / f"{arm}-{seed}", runs[arm, seed], annotators, clips, steps
        )
        for arm, seed in sorted(runs, key=lambda run: (run[1], len(runs[run].phases)))
    }
    for (arm, seed), measures in _run_tasks(runs, tasks, at_once):
        rows.append({"arm": arm, "seed": seed, "measures": measures})
        _write_results(folder, rows, (BASELINE, *names), clips)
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
                if not any(arms.begins_with(runs[run], runs[other]) for other in unfinished):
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
    batches = _read_held_out(out, recipe, clips)
    outcome = loop.train(recipe, out, str(folder))
    print(f"{folder.name}: {outcome.message}")
    if not outcome.finished:
        raise SystemExit(STOPPED)
    models, has_decoder = parts.load(folder / "model"), arms.has_decoder(recipe)
    for module in models.modules:
        module.to(device.default())
    labeler, per_clip = Labeler(annotators, threads=1), []
    true_features, generated_features = Gaussian(), Gaussian()
    for index, batch in enumerate(batches):
        clip = arms.generate_from(models, batch, steps=steps, seed=index)
        generate.save_clip(clip, str(folder / "generated"))
        true_features.add(arms.latent_features(models, batch.rgb[0].numpy()))
        generated_features.add(arms.latent_features(models, clip.rgb))
        estimated = labeler(strip_labels(clip), Clock())
        made = measure_clip(clip, estimated)["measures"]
        if not has_decoder:
            made = {name: value for name, value in made.items() if name in QUALITY}
        made |= arms.measure_generated(clip, batch, decoder=has_decoder)
        if models.renderer is not None:
            plain = arms.generate_from(models, batch, steps=steps, seed=index, render=False)
            unrendered = _measure_rendering(batch, plain, labeler(strip_labels(plain), Clock()))
            made |= _compare_rendering(_measure_rendering(batch, clip, estimated), unrendered)
        per_clip.append(
            arms.measure_held_out(models, batch, index, decoder=has_decoder) | metrics.prefixed("made ", made)
        )
    means = metrics.average(per_clip)
    if len(per_clip) > 1:
        for name in means.keys() & RENDERING_COLUMNS.values():
            means[f"{name} error"] = float(np.std([one[name] for one in per_clip], ddof=1) / len(per_clip) ** 0.5)
        means["made latent FVD"] = frechet(true_features, generated_features)
    if has_decoder:
        images = [arms.draw_maps(models, batch) for batch in batches[:: max(1, len(batches) // 4)][:4]]
        cv2.imwrite(str(folder / "maps.png"), np.concatenate(images)[..., ::-1])
    record = {"recipe": dump(recipe), "clips": clips, "steps": steps, "measures": means, "each": per_clip}
    files.write_whole(str(folder / RESULT), json.dumps(record, indent=1).encode())
    return means


def _measure_rendering(batch: Batch, clip: AnnotatedClip, estimated: AnnotatedClip) -> Measures:
    """The measures of `RENDERING` of a generated clip. `estimated` has the labels that annotators find in its frames."""
    assert estimated.key_flow is not None
    return arms.measure_generated(clip, batch, decoder=False) | {"flow gap": arms.flow_gap(clip, estimated.key_flow)}


def _compare_rendering(rendered: Measures, unrendered: Measures) -> Measures:
    change = {name: rendered[name] - unrendered[name] for name in RENDERING}
    return {f"{name} {how}": one[name] for how, one in zip(HOW, (unrendered, rendered, change)) for name in RENDERING}


def _read_held_out(out: str, recipe: TrainRecipe, clips: int) -> list[Batch]:
    """The first clips of the test split, each as a batch of one."""
    try:
        stream = Stream(out, seed=0, batch=1, sizes=recipe.sizes, splits=("test",))
    except InputError as error:
        raise InputError(f"{out}: the test split has no clip to evaluate ({error}); curate with splits.test") from None
    return list(read_batches(stream, out, recipe, clips))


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
        if arms.begins_with(recipe, other):
            num_stages[result.parent] = len(other.phases)
    if num_stages:
        partial_copy = folder / "checkpoints.partial"
        shutil.rmtree(partial_copy, ignore_errors=True)
        shutil.copytree(max(num_stages, key=num_stages.__getitem__) / "checkpoints", partial_copy)
        partial_copy.rename(folder / "checkpoints")


def _write_results(to: Path, rows: Sequence[Mapping[str, Any]], names: Sequence[str], clips: int) -> None:
    """Writes table, plot and numbers of the runs that are done, with the arms in the order of `names`."""
    by_arm = {arm: runs for arm in names if (runs := [row["measures"] for row in rows if row["arm"] == arm])}
    page = _format_table(by_arm, COLUMNS)
    if with_renderer := {arm: runs for arm, runs in by_arm.items() if "made PSNR change" in runs[0]}:
        page += "\n" + _format_table(with_renderer, RENDERING_COLUMNS)
    files.write_whole(str(to / "ablation.md"), page.encode())
    files.write_whole(str(to / "ablation.json"), json.dumps({"clips": clips, "rows": list(rows)}, indent=1).encode())
    plot(to / "ablation.png", by_arm, COLUMNS)


def _format_table(by_arm: Mapping[str, Sequence[Measures]], columns: Mapping[str, str]) -> str:
    rows = ((arm, *(format_mean(runs, name) for name in columns.values())) for arm, runs in by_arm.items())
    return tables.markdown(("arm", *columns), rows) + "\n"
