"""`worldreel evaluate ablate`: the paper's ablation at any size. Each arm is an ordinary training run, measured on held-out clips.

What an arm decodes from the latents of held-out clips, with and without noise, is compared with their labels. From the first
frame of each clip it also generates one, which is compared with the true clip and judged by annotators from its pixels, as in the
paper. Finished arms are not trained again, and measured again only by other annotators or networks.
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
from ....train.config import ARMS, TrainRecipe
from ....train.data.sample import Batch
from ....train.data.stream import Stream
from ....train.models import origin, world_model
from ....train.run import saved_options
from ...generate import run as generate
from ...recipes import AnnotateRecipe
from ...train import rooms
from ...train.run import STOPPED_STATUS
from ..model.decoder import read_batches
from ..model.judge import Judge, Networks, fingerprint
from ..model.measures import Gaussian, frechet
from ..model.report import QUALITY, count_measured
from . import ablation_baselines, ablation_report, arms
from .ablation_report import BASELINE, HOW, RENDERING, RENDERING_COLUMNS
from .seeds import Measures

Run = tuple[str, int]
"""An arm and a seed."""

RESULT = "ablation.json"
_PAGES = ("ablation.md", RESULT, "ablation.png")
_BASELINES_KEY = "baselines"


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
    options: Networks | None = None,
) -> dict[str, Any]:
    """Trains and measures every arm of `names` with every seed. Returns the rows of the JSON file.

    It writes `to`/ablation.md, .json and .png.
    `at_once` runs are trained in parallel processes, since small models leave a GPU idle. The table grows as runs end.
    `out` may be `rooms:COUNT`: these rooms are then rendered into `to`/data first, with `clips` more of them held out.
    Raises InputError for an unknown arm, and if no clip is held out.
    """
    folder = Path(to)
    options = (options or Networks()).with_fetched()
    recipe = _with_saved_options(folder, recipe)
    runs = {(arm, seed): arms.recipe_of(recipe, arm, seed) for seed in seeds for arm in names}
    keys = {(arm, seed): f"{arm}-{seed}" for arm, seed in runs}
    working = [*_PAGES, *(f"{key}/{name}" for key in keys.values() for name in (RESULT, "maps.png"))]
    with output.write(to, kinds.ABLATION, working=working, inputs=[out]) as target:
        device.announce(is_large=True)
        out = rooms.prepare_data(out, folder, recipe.sizes[0], held_out=clips)
        check_current(out)
        batches = _read_held_out(out, recipe, clips)
        stream = partial(Stream, out, sizes=recipe.sizes, partial_clips=recipe.partial_clips)
        data = stream(splits=recipe.splits).hash + stream(splits=("test",)).hash
        setup = {"clips": clips, "steps": steps, "data": data}
        judged_by = fingerprint(annotators, options)
        tasks = {}
        for run in sorted(runs, key=lambda run: (run[1], len(runs[run].phases))):
            place = folder / keys[run]
            _check_earlier_result(place / RESULT, runs[run], setup)
            tasks[run] = partial(_train_and_measure, out, place, runs[run], annotators, options, clips, steps)
            if target.is_up_to_date(keys[run], judged_by):
                tasks[run] = partial(json.loads, (place / RESULT).read_text())
        if not target.is_up_to_date(_BASELINES_KEY, of_baselines := digest([judged_by, data, clips])):
            fps = recipe.model.fps or stream(splits=recipe.splits).fps
            measured = ablation_baselines.measure(batches, Judge(annotators, options), fps)
            target.put(_BASELINES_KEY, of_baselines, {}, {"rows": measured})
        references = target.results[_BASELINES_KEY].facts["rows"]
        constant = metrics.average([arms.measure_baseline(batch) for batch in batches])
        rows: list[dict[str, Any]] = [{"arm": BASELINE, "seed": None, "measures": constant}]
        for (arm, seed), result in _run_tasks(runs, tasks, at_once):
            if not target.is_up_to_date(key := keys[arm, seed], judged_by):
                target.put(key, judged_by, {f"{key}/{RESULT}": json.dumps(result | setup, indent=1).encode()})
            rows.append(_as_row((arm, seed), result, references))
            ablation_report.write(folder, rows + references, names, clips)
    ablation_report.show(folder, rows + references)
    return {"rows": rows + references}


def _as_row(run: Run, result: Mapping[str, Any], references: Sequence[ablation_report.ArmResult]) -> dict[str, Any]:
    """Turns the stored result of a run into its row of ablation.json."""
    arm, seed = run
    return {
        "arm": arm,
        "seed": seed,
        "measures": result["measures"],
        "clips": len(result["each"]),
        "clips_measured": count_measured(result["each"], "made "),
        "worse_than_repeated_frame": bool(ablation_report.find_defeats(result, references)),
    }


def _with_saved_options(folder: Path, recipe: TrainRecipe) -> TrainRecipe:
    """The recipe with the values of the folder's existing runs for the options that it does not set, so that all arms compare."""
    asked = recipe
    for path in sorted(folder.glob("*-*/recipe.yaml")):
        arm, _, seed = path.parent.name.rpartition("-")
        saved = saved_options.read_recipe(path.parent)
        if saved is None or arm not in ARMS or not seed.isdecimal():
            continue
        try:
            now = arms.recipe_of(recipe, arm, int(seed))
        except InputError:  # this recipe lacks a stage of that arm
            continue
        if (result := path.with_name(RESULT)).exists():
            saved = _recipe_of_result(result)
        else:
            now = origin.inherit(now)  # as the run's own recipe has
        recipe = load(TrainRecipe, recipe, list(_find_kept_options(recipe, now, saved)))
    if kept := precedence.describe_kept(str(folder), asked, recipe):
        messages.note(kept)
    return recipe


def _find_kept_options(recipe: TrainRecipe, of_arm: TrainRecipe, saved: TrainRecipe) -> Iterator[str]:
    """The overrides of `recipe` for the options that one of its arms takes from what was saved for that arm."""
    filled = precedence.fill(of_arm, saved)
    for path, (_, value) in differences(of_arm.model_dump(mode="json"), filled.model_dump(mode="json")).items():
        match path.split(".", 2):
            case ["phases", index, option]:
                kind = of_arm.phases[int(index)].stage.kind
                rank = sum(phase.stage.kind == kind for phase in of_arm.phases[: int(index)])
                alike = [number for number, phase in enumerate(recipe.phases) if phase.stage.kind == kind]
                if rank < len(alike):  # an arm may have phases of its own
                    yield f"phases.{alike[rank]}.{option}={to_inline_yaml(value)}"
            case _:
                yield f"{path}={to_inline_yaml(value)}"


def _run_tasks(
    runs: Mapping[Run, TrainRecipe], tasks: Mapping[Run, Callable[[], dict[str, Any]]], at_once: int
) -> Iterator[tuple[Run, dict[str, Any]]]:
    """Each run with its result, as runs end. A run that can continue from the end of another one waits for it."""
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
    out: str,
    folder: Path,
    recipe: TrainRecipe,
    annotators: AnnotateRecipe,
    options: Networks,
    clips: int,
    steps: int | None,
) -> dict[str, Any]:
    """Trains one arm with one seed, or resumes it, and measures it."""
    _copy_shared_stages(folder, recipe)
    batches = _read_held_out(out, recipe, clips)
    outcome = loop.train(recipe, out, str(folder))
    messages.result(f"{folder.name}: {outcome.message}")
    if outcome.was_asked_to_stop:
        raise SystemExit(STOPPED_STATUS)
    models = world_model.load(folder / "model")
    models = replace(models, config=models.config.changed(warp=False, upscale=1))  # a trained base passes them on
    has_decoder = arms.has_decoder(recipe)
    for module in models.modules:
        module.to(device.default())
    judge = Judge(annotators, options)
    per_clip = []
    true_features, generated_features = (judge.new_features() | {"latent FVD": Gaussian()} for _ in range(2))
    for index, batch in enumerate(batches):
        clip = arms.generate_from(models, batch, steps=steps, seed=index)
        generate.save_clip(clip, str(folder / "generated"))
        for features, rgb in ((true_features, batch.rgb[0].numpy()), (generated_features, clip.rgb)):
            judge.add_features(features, rgb)
            features["latent FVD"].add(arms.latent_features(models, rgb))
        estimated = judge.label(clip)
        made = judge.measure(clip, batch.rgb[0, 0].numpy(), estimated)["measures"]
        if not has_decoder:
            made = {name: value for name, value in made.items() if name in (*QUALITY, "length", "rotation_deg")}
        made |= arms.measure_generated(clip, batch, decoder=has_decoder)
        if models.renderer is not None:
            plain = arms.generate_from(models, batch, steps=steps, seed=index, render=False)
            unrendered = _measure_rendering(batch, plain, judge.label(plain))
            made |= _compare_rendering(_measure_rendering(batch, clip, estimated), unrendered)
        per_clip.append(
            arms.measure_held_out(models, batch, index, decoder=has_decoder) | metrics.prefixed("made ", made)
        )
    means = metrics.average(per_clip)
    if len(per_clip) > 1:
        for name in means.keys() & RENDERING_COLUMNS.values():
            means[f"{name} error"] = float(np.std([one[name] for one in per_clip], ddof=1) / len(per_clip) ** 0.5)
        means |= {f"made {name}": frechet(true, generated_features[name]) for name, true in true_features.items()}
    if has_decoder:
        images = [arms.draw_maps(models, batch) for batch in batches[:: max(1, len(batches) // 4)][:4]]
        cv2.imwrite(str(folder / "maps.png"), np.concatenate(images)[..., ::-1])
    return {"recipe": dump(recipe), "measures": means, "each": per_clip}


def _measure_rendering(batch: Batch, clip: AnnotatedClip, estimated: AnnotatedClip) -> Measures:
    """PSNR and flow gap of a generated clip. `estimated` has the labels that annotators find in its frames."""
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
        raise InputError(
            f"{out}: the test split has no clip to evaluate ({error}). "
            "Run `curate` with a larger splits.test, such as 0.2."
        ) from None
    return list(read_batches(stream, out, recipe, clips))


def _check_earlier_result(path: Path, recipe: TrainRecipe, setup: dict[str, Any]) -> None:
    """Raises InputError if the arm was measured with another recipe or setup. Earlier releases did not record the data."""
    if path.exists():
        before = setup | json.loads(path.read_text())
        if before | setup != before or _recipe_of_result(path) != recipe:
            raise InputError(
                f"{path}: this variant of the ablation was measured with another recipe, other clips or other --steps. "
                "Use a new folder."
            )


def _recipe_of_result(path: Path) -> TrainRecipe:
    return load(TrainRecipe, yaml.safe_load(json.loads(path.read_text())["recipe"]))


def _copy_shared_stages(folder: Path, recipe: TrainRecipe) -> None:
    """Copies the checkpoints of a finished run with the same first stages, because training them again gives the same weights."""
    if (folder / "checkpoints").exists():
        return
    num_stages = {}
    for result in folder.parent.glob(f"*/{RESULT}"):
        other = _recipe_of_result(result)
        if arms.begins_with(recipe, other):
            num_stages[result.parent] = len(other.phases)
    if num_stages:
        with output.write(folder, kinds.TRAINING, working=["checkpoints"]) as target:
            shutil.copytree(max(num_stages, key=num_stages.__getitem__) / "checkpoints", staged := target.staging())
            Path(staged).rename(folder / "checkpoints")
