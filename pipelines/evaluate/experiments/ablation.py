"""`worldreel evaluate ablate`: trains each variant (arm) of the paper's ablation, and tests it on held-out clips.

Each model decodes the latents of held-out clips, with and without noise, and its outputs are compared with their
labels. It also generates a video from each clip's first frame. That video is compared with the true clip and, as in the
paper, with labels that annotators estimate from its pixels. Finished runs are not trained again, and are evaluated
again only if the annotators or the metrics change.
"""

import json
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import yaml

from ....shared import output
from ....shared.clip import AnnotatedClip
from ....shared.config import differences, digest, dump, load, precedence, to_inline_yaml
from ....shared.errors import InputError
from ....shared.geometry import metrics
from ....shared.output import kinds
from ....shared.process import device, messages, spawning
from ....shared.shards.selection import check_current
from ....train import loop
from ....train.config import TrainRecipe
from ....train.config.upgrade import load_train_recipe
from ....train.data.sample import Batch
from ....train.data.stream import Stream
from ....train.run import saved_options
from ....train.saved import loading, origin
from ...generate import run as generate
from ...recipes import AnnotateRecipe
from ...train import rooms
from ...train.run import STOPPED_STATUS
from ..model.decoder import read_batches
from ..model.judge import Judge, MetricNetworkPaths, fingerprint
from ..model.measures import FeatureStatistics, frechet
from ..model.report import QUALITY, count_measured
from . import ablation_baselines, ablation_report, arms
from .ablation_report import BASELINE, HOW, RENDERING, RENDERING_COLUMNS
from .arms import ARMS
from .seeds import Measures

Run = tuple[str, int]
"""Identifies one training run by the name of its ablation variant (arm) and its seed."""

RESULT = "ablation.json"
_PAGES = ("ablation.md", RESULT, "ablation.png")
_BASELINES_KEY = "baselines"


def ablate(
    dataset_folder: str,
    to: str,
    recipe: TrainRecipe,
    names: Sequence[str],
    seeds: Sequence[int],
    annotators: AnnotateRecipe,
    *,
    clips: int,
    steps: int | None = None,
    at_once: int = 1,
    options: MetricNetworkPaths | None = None,
) -> dict[str, Any]:
    """Trains and evaluates each variant (arm) of the ablation with each seed, and returns the result rows.

    Args:
        dataset_folder: The training data. `rooms:COUNT` first renders that many synthetic rooms into `to`/data, and
            `clips` more to hold out.
        to: The folder for the runs, and for ablation.md, .json and .png, which grow as runs finish.
        names: The variants to train.
        annotators: The recipe with which the generated videos are labeled, in order to evaluate them.
        clips: The number of held-out clips to evaluate on.
        steps: The number of sampling steps, or None for the model's default.
        at_once: The number of runs to train in parallel processes, since small models leave a GPU idle.
        options: The networks of the video quality metrics.

    Raises:
        InputError: If a variant is unknown, if no clip is held out, or if `to` holds results of other settings.
    """
    folder = Path(to)
    options = (options or MetricNetworkPaths()).with_fetched()
    recipe = _with_saved_options(folder, recipe)
    runs = {(arm, seed): arms.make_arm_recipe(recipe, arm, seed) for seed in seeds for arm in names}
    keys = {(arm, seed): f"{arm}-{seed}" for arm, seed in runs}
    working = [*_PAGES, *(f"{key}/{name}" for key in keys.values() for name in (RESULT, "maps.png"))]

    with output.write(to, kinds.ABLATION, working=working, inputs=[dataset_folder]) as target:
        device.announce(is_large=True)
        dataset_folder = rooms.prepare_data(dataset_folder, folder, recipe.sizes[0], held_out=clips)
        check_current(dataset_folder)
        batches = _read_held_out(dataset_folder, recipe, clips)
        stream = partial(Stream, dataset_folder, sizes=recipe.sizes, partial_clips=recipe.partial_clips)
        data_hash = stream(splits=recipe.splits).hash + stream(splits=("test",)).hash
        settings = {"clips": clips, "steps": steps, "data": data_hash}
        judge_hash = fingerprint(annotators, options)

        # Shorter runs come first, because longer ones may continue from their checkpoints.
        tasks = {}
        for run in sorted(runs, key=lambda run: (run[1], len(runs[run].phases))):
            run_folder = folder / keys[run]
            _check_earlier_result(run_folder / RESULT, runs[run], settings)
            tasks[run] = partial(
                _train_and_measure, dataset_folder, run_folder, runs[run], annotators, options, clips, steps
            )
            if target.is_up_to_date(keys[run], judge_hash):
                tasks[run] = partial(json.loads, (run_folder / RESULT).read_text())

        if not target.is_up_to_date(_BASELINES_KEY, baselines_hash := digest([judge_hash, data_hash, clips])):
            fps = recipe.model.fps or stream(splits=recipe.splits).fps
            baseline_rows = ablation_baselines.measure(batches, Judge(annotators, options), fps)
            target.put(_BASELINES_KEY, baselines_hash, {}, {"rows": baseline_rows})
        baseline_results = target.results[_BASELINES_KEY].facts["rows"]
        constant_metrics = metrics.average([arms.measure_baseline(batch) for batch in batches])

        rows: list[dict[str, Any]] = [{"arm": BASELINE, "seed": None, "measures": constant_metrics}]
        for (arm, seed), result in _run_tasks(runs, tasks, at_once):
            if not target.is_up_to_date(key := keys[arm, seed], judge_hash):
                target.put(key, judge_hash, {f"{key}/{RESULT}": json.dumps(result | settings, indent=1).encode()})
            rows.append(_make_result_row((arm, seed), result, baseline_results))
            ablation_report.write(folder, rows + baseline_results, names, clips)
    ablation_report.show(folder, rows + baseline_results)
    return {"rows": rows + baseline_results}


def _make_result_row(
    run: Run, result: Mapping[str, Any], references: Sequence[ablation_report.ArmResult]
) -> dict[str, Any]:
    """Summarizes one training run of the ablation as a row of ablation.json.

    The row has the variant (`arm`), the seed and the mean metrics. It also says whether the model is worse than
    repeating the first frame, a baseline whose metrics are in `references`.
    """
    arm, seed = run
    return {
        "arm": arm,
        "seed": seed,
        "measures": result["measures"],
        "clips": len(result["each"]),
        "clips_measured": count_measured(result["each"], "made "),
        "worse_than_repeated_frame": bool(ablation_report.describe_worse_metrics(result, references)),
    }


def _with_saved_options(folder: Path, recipe: TrainRecipe) -> TrainRecipe:
    """Fills the recipe's unset options from the ablation's existing runs, so that new runs stay comparable."""
    requested_recipe = recipe
    for path in sorted(folder.glob("*-*/recipe.yaml")):
        arm, _, seed = path.parent.name.rpartition("-")
        saved = saved_options.read_recipe(path.parent)
        if saved is None or arm not in ARMS or not seed.isdecimal():
            continue
        try:
            arm_recipe = arms.make_arm_recipe(recipe, arm, int(seed))
        except InputError:  # this recipe lacks a stage of that arm
            continue

        if (result_path := path.with_name(RESULT)).exists():
            saved = _read_result_recipe(result_path)
        else:
            arm_recipe = origin.inherit(arm_recipe)  # as the run's own recipe has
        recipe = load(TrainRecipe, recipe, list(_find_saved_overrides(recipe, arm_recipe, saved)))

    if note := precedence.describe_kept(str(folder), requested_recipe, recipe):
        messages.note(note)
    return recipe


def _find_saved_overrides(recipe: TrainRecipe, arm_recipe: TrainRecipe, saved: TrainRecipe) -> Iterator[str]:
    """Yields the `path=value` overrides with which a resumed ablation keeps the settings of an earlier training run.

    Args:
        recipe: The training config from which all variants are derived. The overrides apply to it.
        arm_recipe: The current config of that run's variant. Options that it sets explicitly are not overridden.
        saved: The config that the run has saved.
    """
    filled = precedence.fill(arm_recipe, saved)
    for path, (_, value) in differences(arm_recipe.model_dump(mode="json"), filled.model_dump(mode="json")).items():
        match path.split(".", 2):
            case ["phases", index, option]:
                # A variant may omit or add phases, so match the n-th phase of a kind with the n-th one in `recipe`.
                kind = arm_recipe.phases[int(index)].stage.kind
                occurrence = sum(phase.stage.kind == kind for phase in arm_recipe.phases[: int(index)])
                base_indices = [number for number, phase in enumerate(recipe.phases) if phase.stage.kind == kind]
                if occurrence < len(base_indices):  # an arm may have phases of its own
                    yield f"phases.{base_indices[occurrence]}.{option}={to_inline_yaml(value)}"
            case _:
                yield f"{path}={to_inline_yaml(value)}"


def _run_tasks(
    runs: Mapping[Run, TrainRecipe], tasks: Mapping[Run, Callable[[], dict[str, Any]]], at_once: int
) -> Iterator[tuple[Run, dict[str, Any]]]:
    """Executes the training runs, `at_once` in parallel, and yields each run with its result as it finishes.

    A run that can continue from the final checkpoint of another run waits for that run.
    """
    if at_once == 1:
        yield from ((run, task()) for run, task in tasks.items())
        return

    waiting = list(tasks)
    active = dict[Future[dict[str, Any]], Run]()
    with spawning.pool(at_once) as pool:
        while waiting or active:
            unfinished = {*waiting, *active.values()}
            for run in list(waiting):
                if not any(arms.begins_with(runs[run], runs[other]) for other in unfinished):
                    waiting.remove(run)
                    active[pool.submit(tasks[run])] = run
            for future in wait(active, return_when=FIRST_COMPLETED).done:
                yield active.pop(future), future.result()


def _train_and_measure(
    dataset_folder: str,
    run_folder: Path,
    recipe: TrainRecipe,
    annotators: AnnotateRecipe,
    options: MetricNetworkPaths,
    clips: int,
    steps: int | None,
) -> dict[str, Any]:
    """Trains or resumes one run of the ablation, and evaluates its model on the held-out clips.

    The generated clips, and an image of the decoder's outputs if it was trained, are saved in the run folder. Returns
    the recipe, the mean metrics (`measures`) and the metrics of every clip (`each`). Exits if a signal stops the run.
    """
    _copy_shared_stages(run_folder, recipe)
    batches = _read_held_out(dataset_folder, recipe, clips)
    outcome = loop.train(recipe, dataset_folder, str(run_folder))
    messages.result(f"{run_folder.name}: {outcome.message}")
    if outcome.was_asked_to_stop:
        raise SystemExit(STOPPED_STATUS)

    models = loading.load(run_folder / "model")
    models = replace(models, config=models.config.changed(warp=False, upscale=1))  # else inherited from the base
    has_decoder = arms.has_decoder(recipe)
    for module in models.modules:
        module.to(device.default())

    # Generate a video from the first frame of each held-out clip, and score it.
    judge = Judge(annotators, options)
    per_clip = []
    true_features, generated_features = (judge.new_features() | {"latent FVD": FeatureStatistics()} for _ in range(2))
    for index, batch in enumerate(batches):
        clip = arms.generate_from(models, batch, steps=steps, seed=index)
        generate.save_clip(clip, str(run_folder / "generated"))
        for features, rgb in ((true_features, batch.rgb[0].numpy()), (generated_features, clip.rgb)):
            judge.add_features(features, rgb)
            features["latent FVD"].add(arms.latent_features(models, rgb))

        estimated = judge.label(clip)
        scores = judge.measure(clip, batch.rgb[0, 0].numpy(), estimated)["measures"]
        if not has_decoder:
            scores = {name: value for name, value in scores.items() if name in (*QUALITY, "length", "rotation_deg")}
        scores |= arms.measure_generated(clip, batch, decoder=has_decoder)
        if models.renderer is not None:
            unrendered_clip = arms.generate_from(models, batch, steps=steps, seed=index, render=False)
            unrendered = _measure_rendering(batch, unrendered_clip, judge.label(unrendered_clip))
            scores |= _compare_rendering(_measure_rendering(batch, clip, estimated), unrendered)
        per_clip.append(
            arms.measure_held_out(models, batch, index, decoder=has_decoder) | metrics.prefixed("made ", scores)
        )

    means = metrics.average(per_clip)
    if len(per_clip) > 1:
        for name in means.keys() & RENDERING_COLUMNS.values():
            std = np.std([clip_scores[name] for clip_scores in per_clip], ddof=1)
            means[f"{name} error"] = float(std / len(per_clip) ** 0.5)
        means |= {f"made {name}": frechet(true, generated_features[name]) for name, true in true_features.items()}

    if has_decoder:
        images = [arms.draw_maps(models, batch) for batch in batches[:: max(1, len(batches) // 4)][:4]]
        cv2.imwrite(str(run_folder / "maps.png"), np.concatenate(images)[..., ::-1])
    return {"recipe": dump(recipe), "measures": means, "each": per_clip}


def _measure_rendering(batch: Batch, clip: AnnotatedClip, estimated: AnnotatedClip) -> Measures:
    """Measures a generated clip's PSNR, and how far its flow is from the flow `estimated` from its frames."""
    assert estimated.key_flow is not None
    return arms.measure_generated(clip, batch, decoder=False) | {"flow gap": arms.flow_gap(clip, estimated.key_flow)}


def _compare_rendering(rendered: Measures, unrendered: Measures) -> Measures:
    """Combines a clip's metrics without and with the learned renderer, and adds the change that the renderer makes."""
    change = {name: rendered[name] - unrendered[name] for name in RENDERING}
    return {
        f"{name} {how}": scores[name] for how, scores in zip(HOW, (unrendered, rendered, change)) for name in RENDERING
    }


def _read_held_out(dataset_folder: str, recipe: TrainRecipe, clips: int) -> list[Batch]:
    """Reads up to `clips` clips of the test split, each as a batch of one. Raises InputError if it has none."""
    try:
        stream = Stream(dataset_folder, seed=0, batch=1, sizes=recipe.sizes, splits=("test",))
    except InputError as error:
        raise InputError(
            f"{dataset_folder}: the test split has no clip to evaluate ({error}). "
            "Run `curate` with a larger splits.test, such as 0.2."
        ) from None
    return list(read_batches(stream, dataset_folder, recipe, clips))


def _check_earlier_result(path: Path, recipe: TrainRecipe, settings: dict[str, Any]) -> None:
    """Raises InputError if a stored result used another recipe, other data or other evaluation settings.

    Results of earlier releases do not record their data, so only their other settings are compared.
    """
    if path.exists():
        stored = settings | json.loads(path.read_text())
        if stored | settings != stored or _read_result_recipe(path) != recipe:
            raise InputError(
                f"{path}: this variant of the ablation was measured with another recipe, other clips or other --steps. "
                "Use a new folder."
            )


def _read_result_recipe(path: Path) -> TrainRecipe:
    return load_train_recipe(yaml.safe_load(json.loads(path.read_text())["recipe"]))


def _copy_shared_stages(run_folder: Path, recipe: TrainRecipe) -> None:
    """Starts a new run from the checkpoints of a finished run that has already trained its first phases.

    Training those phases again would give the same weights. Of several such runs, the one with most phases is used.
    """
    if (run_folder / "checkpoints").exists():
        return

    num_stages = {}
    for result in run_folder.parent.glob(f"*/{RESULT}"):
        finished_recipe = _read_result_recipe(result)
        if arms.begins_with(recipe, finished_recipe):
            num_stages[result.parent] = len(finished_recipe.phases)
    if not num_stages:
        return

    longest_run = max(num_stages, key=num_stages.__getitem__)
    with output.write(run_folder, kinds.TRAINING, working=["checkpoints"]) as target:
        staged = target.staging()
        shutil.copytree(longest_run / "checkpoints", staged)
        Path(staged).rename(run_folder / "checkpoints")
