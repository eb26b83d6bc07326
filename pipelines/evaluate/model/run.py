"""`worldreel evaluate model` and `evaluate latents`. docs/paper.md defines the columns of the tables."""

import hashlib
import json
import logging
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import is_dataclass
from pathlib import Path
from typing import Any

import numpy as np

from ....shared import files, output
from ....shared.clip import AnnotatedClip
from ....shared.errors import InputError
from ....shared.geometry import metrics
from ....shared.process import device, terminal
from ....shared.shards.selection import check_current
from ....train.config import LATENT, TrainRecipe
from ....train.data.stream import Stream
from ....train.models import parts
from ...engine import progress
from ...recipes import AnnotateRecipe
from .. import tables
from . import decoder, inputs, measures, published
from .judge import Judge, Networks, fingerprint

log = logging.getLogger(__name__)


QUALITY = ("dynamic", "object dynamic", "m.s.", "i2v-s", "i2v-b", "s.c.", "b.c.", "FVD", "FID")
"""The columns of the paper's Tables 1 and 3, with two that it does not have: `object dynamic` and `b.c.`."""
GEOMETRY = ("log_rmse", "delta_1.25", "ate", "rte", "rre_deg", "length", "rotation_deg")
"""The columns of the paper's Table 2."""


def evaluate_model(
    generated: Sequence[str],
    recipe: AnnotateRecipe,
    json_: str | None = None,
    *,
    options: Networks | None = None,
    real: str | None = None,
    images: str | None = None,
) -> dict[str, Any]:
    """Measures every clip of some folders and prints the paper's tables, with a row per folder, or per clip if there is one folder.

    A folder holds shards that `worldreel generate` wrote, or videos of any model. With `json_` the numbers of each clip are saved
    at once, and an interrupted call resumes. Raises InputError if a folder holds no clip.
    """
    device.announce(is_large=True)
    options = (options or Networks()).with_fetched()
    if (options.fid or options.fvd) and real is None:
        raise InputError("FID and FVD compare with real clips: give their shards with --real")
    # all paths are opened before the first clip is measured, so that a wrong one is refused at once
    saved = _Saved(json_, fingerprint(recipe, options))
    readers = {folder: inputs.list_clips(folder) for folder in generated}
    if real is not None:
        inputs.list_real(real, ())
    judge = Judge(recipe, options)
    results = {}
    notes = []
    real_features: dict[str, dict[str, measures.Gaussian]] = {}
    for folder, of_folder in readers.items():
        measured = {}
        names = set[str]()
        features = judge.new_features()
        for clip in _with_progress(folder, of_folder):
            image = inputs.find_image(clip, images)
            key = saved.key(clip, image)
            measured[clip.id] = saved.clips.get(key) or saved.add(key, judge.measure(clip, image))
            names.add(inputs.name_of(clip))
            judge.add_features(features, clip.rgb)
        total = metrics.average([clip["measures"] for clip in measured.values()])
        if features and real is not None:
            which, of_real = inputs.list_real(real, names)
            if which not in real_features:
                real_features[which] = judge.new_features()
                for clip in _with_progress(real, of_real):
                    judge.add_features(real_features[which], clip.rgb)
            total |= {name: measures.frechet(real_features[which][name], features[name]) for name in features}
            notes.append(f"{folder}: {' and '.join(features)} against {len(of_real)} real clips, {which}")
        results[folder] = {"clips": measured, "total": total}
    saved.finish(results)
    _print_tables(results)
    for note in (*notes, *_describe_gaps(results), *_describe_rates(results), *_describe_networks(options, recipe)):
        print(terminal.plain(note))
    return results


def evaluate_latents(out: str, recipe: TrainRecipe, clips: int) -> dict[str, float]:
    """Prints the mean errors of depth and flow of kept clips after the recipe's VAE has encoded and decoded them."""
    place = device.announce(is_large=True)
    check_current(out)
    stream = Stream(out, batch=1, sizes=recipe.sizes, splits=("train", "validation", "test"))
    vae = parts.build(recipe.model).vae.to(place)
    batches = decoder.read_batches(stream, out, recipe, clips, LATENT)
    per_clip = [decoder.measure_round_trip(vae, batch.to(place), recipe.model.latent) for batch in batches]
    errors = metrics.average(per_clip)
    without_vae = {name.removesuffix(" limit"): value for name, value in errors.items() if name.endswith(" limit")}
    print(f"{sum(map(bool, per_clip))} of {len(per_clip)} clips have depth and flow; VAE of {recipe.model.base}")
    print(format_table({"with the VAE": errors, "without": without_vae}, ("AbsRel", "EPE")))
    return errors


def format_table(rows: Mapping[str, Mapping[str, float]], columns: Sequence[str]) -> str:
    """A Markdown table with a row for each model, as in the paper."""
    return tables.markdown(("method", *columns), ((name, *tables.cells(row, columns)) for name, row in rows.items()))


class _Saved:
    """The file of `--json`, and beside it the measures of each clip until that file is written."""

    def __init__(self, json_: str | None, setup: str) -> None:
        self._json = json_
        self._partial = f"{json_}.partial.jsonl"
        self._setup = setup
        self.clips: dict[str, Any] = {}
        """The measures of finished clips, by their `key`."""
        if json_ is not None:
            output.check_file(json_, rb'\{\n  ".*": \{\n    "clips": ')
            output.check_file(self._partial, rb'\[".*", \{"measures": ')
            lines = files.read_bytes(self._partial).splitlines() if files.exists(self._partial) else ()
            self.clips = dict(json.loads(line) for line in lines if line.endswith(b"]"))

    def key(self, *values: object) -> str:
        """The fingerprint of a clip's measures: a hash of the annotators, the networks, and these frames and labels."""
        digest = hashlib.blake2b(self._setup.encode(), digest_size=16)
        todo = list(values)
        for value in todo:
            if is_dataclass(value):
                todo += vars(value).values()
            else:
                digest.update(value.tobytes() if isinstance(value, np.ndarray) else repr(value).encode())
        return digest.hexdigest()

    def add(self, key: str, clip: dict[str, Any]) -> dict[str, Any]:
        self.clips[key] = clip
        if self._json is not None:
            files.write_whole(self._partial, "\n".join(map(json.dumps, self.clips.items())).encode())
        return clip

    def finish(self, results: dict[str, Any]) -> None:
        if self._json is not None:
            files.write_whole(self._json, json.dumps(results, indent=2).encode())
            files.remove(self._partial)


def _with_progress(folder: str, readers: inputs.Readers) -> Iterator[AnnotatedClip]:
    started = time.monotonic()
    for done, read in enumerate(readers):
        left = f", {progress.left((time.monotonic() - started) / done * (len(readers) - done))}" if done else ""
        log.info(terminal.plain(f"{folder}: clip {done + 1} of {len(readers)}{left}"))
        yield read()


def _print_tables(results: dict[str, Any]) -> None:
    is_unique = len({Path(folder).name for folder in results}) == len(results)
    rows = {Path(folder).name if is_unique else folder: result["total"] for folder, result in results.items()}
    if len(results) == 1:
        (result,) = results.values()
        rows = {name: clip["measures"] for name, clip in result["clips"].items()} | {"mean": result["total"]}
    for columns in (QUALITY, GEOMETRY, measures.SIGNATURES):
        print(format_table(rows, columns), end="\n\n")
    print("delta_1.25 is in percent; ate, rte and length are in median depths")
    print("signatures: from the clip's own labels; everything else from labels that were estimated from its frames")


def _describe_gaps(results: dict[str, Any]) -> Iterator[str]:
    """Which means are not of all clips, and why clips lack measures, the most frequent reason first."""
    refused = Counter[str]()
    for folder, result in results.items():
        clips = result["clips"].values()
        counts = Counter(name for clip in clips for name in (*QUALITY, *GEOMETRY) if name in clip["measures"])
        if partial := [f"{name} {count}" for name, count in counts.items() if count < len(clips)]:
            yield f"{folder}: of its {len(clips)} clips, only so many have a value: {', '.join(partial)}"
        reasons = (item for clip in clips for item in clip["refused"].items())
        refused.update(f"no {kind}: {reason.partition(': ')[2] or reason}" for kind, reason in reasons)
    yield from (f"{reason} ({terminal.number(count, 'clip')})" for reason, count in refused.most_common())


def _describe_rates(results: dict[str, Any]) -> Iterator[str]:
    """The step between the frames that the dynamic degree compares."""
    rates = sorted({round(clip["fps"], 2) for result in results.values() for clip in result["clips"].values()})
    steps = ", ".join(f"{measures.frame_step(fps)} at {fps:g} frames a second" for fps in rates)
    yield f"dynamic: the step between the compared frames is {steps}; a larger step makes the same frames more dynamic"


def _describe_networks(options: Networks, recipe: AnnotateRecipe) -> Iterator[str]:
    """Which networks and annotators were used, and which are missing."""
    for option, weights in options.hashes().items():
        frames = f", on the first {options.fvd_frames} frames (--fvd-frames)" if option == "fvd" else ""
        yield f"{option}: {Path(getattr(options, option)).name}, weights {weights}{frames}"
    for option, network in published.NETWORKS.items():
        if getattr(options, option) is None:
            yield f"no {network.columns}: {network.name} is not on this machine; `{published.FETCH}` downloads it"
    if missing := [name for name in ("fvd", "fid") if getattr(options, name) is None]:
        yield f"no {' and '.join(map(str.upper, missing))}: give {', '.join(f'--{name}' for name in missing)} and --real"
    plan = recipe.plan
    kinds = {label: stage.kind for stage in reversed(plan.stages) for label in plan.outputs(stage)}
    yield f"reference: {kinds['cameras']} cameras, {kinds['raw_depth']} depth, {kinds['flow']} flow"
