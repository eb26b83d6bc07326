"""`worldreel evaluate model` and `evaluate latents`. docs/evaluate.md defines the columns of the tables."""

import hashlib
import json
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import is_dataclass
from typing import Any

import numpy as np

from ....shared import files, output
from ....shared.clip import AnnotatedClip
from ....shared.errors import InputError
from ....shared.geometry import metrics
from ....shared.process import device, messages
from ....shared.shards.selection import check_current
from ....train.config import TrainRecipe
from ....train.data.stream import Stream
from ....train.loss import LATENT
from ....train.saved import loading
from ...dataset import progress
from ...generate import test_sets
from ...recipes import AnnotateRecipe
from . import baselines, decoder, inputs, measures, report
from .judge import Judge, MetricNetworkPaths, fingerprint
from .report import Result

_JSON_PREFIXES = {baselines.REPEATED: "repeated_frame.", baselines.TRUE: "true_clips."}
"""The means of a folder's baselines are stored in its `total`, under names with these prefixes."""
_FRAMES_ONLY = ("rgb",)

_Features = dict[str, measures.FeatureStatistics]


def evaluate_model(
    generated: Sequence[str],
    recipe: AnnotateRecipe,
    json_: str | None = None,
    *,
    options: MetricNetworkPaths | None = None,
    real: str | None = None,
    images: str | None = None,
) -> dict[str, Any]:
    """Computes video quality and geometry metrics for folders of generated clips, and prints the paper's tables.

    Args:
        generated: Folders with the shards of `worldreel generate`, or with the videos of any model.
        recipe: The annotators that estimate reference labels from the generated frames.
        json_: A file for all numbers. With it, progress is saved after each clip, and an interrupted call resumes.
        real: The real clips for FID, FVD and PSNR.
        images: A folder of the input images, named like the clips.

    Raises:
        InputError: If a folder holds no clip.
    """
    device.announce(is_large=True)
    options = (options or MetricNetworkPaths()).with_fetched()
    if (options.fid or options.fvd) and real is None:
        raise InputError("FID and FVD compare with real clips: give their shards with --real")

    # All paths are opened before the first clip is measured, so that a wrong one is refused at once.
    cache = _MetricsCache(json_, fingerprint(recipe, options))
    # A test clip that one model has seen is left out for all, so that they are compared on the same clips.
    seen_ids = {clip_id for folder in generated for clip_id in test_sets.read_seen(folder)}
    readers = {folder: inputs.list_unseen(folder, seen_ids) for folder in generated}
    if real is not None:
        inputs.list_real(real, ())
    evaluation = _Evaluation(Judge(recipe, options), cache, real, images, seen_ids)

    results = {}
    references = {}
    with messages.warnings_last():
        for folder, folder_readers in readers.items():
            results[folder], references[folder] = evaluation.measure_folder(folder, folder_readers)
            for baseline, result in references[folder].items():
                results[folder]["total"] |= metrics.prefixed(_JSON_PREFIXES[baseline], result["total"])
        cache.finish(results)
        report.print_results(results, references)
        report.print_setup(options, recipe)
    return results


def evaluate_latents(dataset_folder: str, recipe: TrainRecipe, clips: int) -> dict[str, float]:
    """Prints and returns the errors that a round trip through the recipe's VAE causes in a dataset's depth and flow."""
    torch_device = device.announce(is_large=True)
    check_current(dataset_folder)
    stream = Stream(dataset_folder, batch=1, sizes=recipe.sizes, splits=("train", "validation", "test"))
    vae = loading.build(recipe.model).vae.to(torch_device)
    batches = decoder.read_batches(stream, dataset_folder, recipe, clips, LATENT)
    per_clip = [decoder.measure_round_trip(vae, batch.to(torch_device), recipe.model.latent) for batch in batches]
    errors = metrics.average(per_clip)

    without_vae = {name.removesuffix(" limit"): value for name, value in errors.items() if name.endswith(" limit")}
    measured = f"{sum(map(bool, per_clip))} of {len(per_clip)} clips"
    table = report.format_table({"with the VAE": errors, "without": without_vae}, ("AbsRel", "EPE"))
    messages.result(f"Errors of depth (AbsRel) and flow (EPE) in {measured}, with the VAE of {recipe.model.base}:")
    messages.result(*table.splitlines())
    return errors


class _Evaluation:
    """Computes the metrics of folders of generated clips and of their baselines, and reuses results across folders."""

    def __init__(
        self, judge: Judge, cache: "_MetricsCache", real: str | None, images: str | None, seen_ids: set[str]
    ) -> None:
        self._judge = judge
        self._cache = cache
        self._real = real
        self._images = images
        self._seen_ids = seen_ids
        self._real_features: dict[str, _Features] = {}

    def measure_folder(self, folder: str, readers: Sequence[inputs.ClipReader]) -> tuple[Result, dict[str, Result]]:
        """Scores a folder of generated clips, and as baselines the repeated first frame and any real clips.

        Returns the folder's result, and the result of each baseline by name.
        """
        names = [inputs.name_of(read(("depth",))) for read in readers] if self._real else []
        real_set_name, real = inputs.list_real(self._real, set(names), self._seen_ids) if self._real else ("", [])
        true_clips = _match_by_name(names, real)

        model_results = {}
        repeated_results = {}
        features = self._judge.new_features()
        repeated_features = self._judge.new_features()
        for clip in _with_progress(folder, readers):
            read_true = true_clips.get(inputs.name_of(clip))
            true = read_true(_FRAMES_ONLY) if read_true else None
            image = inputs.find_image(clip, self._images)
            repeated = baselines.repeat_frame(clip, (true or clip).rgb[0] if image is None else image)
            model_results[clip.id] = self._measure(self._judge.measure, clip, image, true)
            repeated_results[clip.id] = self._measure(self._judge.measure_still, repeated, image, true)
            self._judge.add_features(features, clip.rgb)
            self._judge.add_features(repeated_features, repeated.rgb)

        references = {
            baselines.REPEATED: _summarize(
                repeated_results, self._compute_frechet_distances(repeated_features, real_set_name, real)
            )
        }
        if real:
            references[baselines.TRUE] = self._measure_true(list(true_clips.values()) or real[: len(readers)])
        if features:
            messages.note(
                f"{folder}: measured {' and '.join(features)} against {len(real)} real clips, {real_set_name}."
            )
        return _summarize(model_results, self._compute_frechet_distances(features, real_set_name, real)), references

    def _measure(
        self,
        measure: Callable[..., dict[str, Any]],
        clip: AnnotatedClip,
        image: np.ndarray | None,
        true: AnnotatedClip | None = None,
    ) -> dict[str, Any]:
        """Returns a clip's metrics from the cache, or else computes them. Adds the PSNR if the real clip is given."""
        key = self._cache.key(clip, image)
        result = self._cache.clips.get(key) or self._cache.add(key, measure(clip, image))
        if true is None:
            return result
        return result | {"measures": result["measures"] | baselines.measure_psnr(clip, true)}

    def _measure_true(self, readers: Sequence[inputs.ClipReader]) -> Result:
        clips = _with_progress("the true clips", readers)
        return _summarize({clip.id: self._measure(self._judge.measure, clip, clip.rgb[0]) for clip in clips}, {})

    def _compute_frechet_distances(
        self, features: _Features, real_set_name: str, real: Sequence[inputs.ClipReader]
    ) -> dict[str, float]:
        """Computes FID and FVD against the real clips, whose features are cached under `real_set_name`."""
        if features and real_set_name not in self._real_features:
            self._real_features[real_set_name] = self._judge.new_features()
            for clip in _with_progress("the features of the real clips", real, _FRAMES_ONLY):
                self._judge.add_features(self._real_features[real_set_name], clip.rgb)
        return {name: measures.frechet(self._real_features[real_set_name][name], features[name]) for name in features}


def _match_by_name(names: Collection[str], real: Sequence[inputs.ClipReader]) -> dict[str, inputs.ClipReader]:
    """Finds the real clip of each name. A name that several real clips have matches none of them."""
    counts = Counter(read.name for read in real)
    unique = {read.name: read for read in real if counts[read.name] == 1}
    return {name: unique[name] for name in sorted(names) if name in unique}


def _summarize(clips: Mapping[str, Any], distances: dict[str, float]) -> Result:
    return {"clips": clips, "total": metrics.average([clip["measures"] for clip in clips.values()]) | distances}


class _MetricsCache:
    """Caches each clip's metrics in a temporary file, so that an interrupted evaluation can resume.

    `finish` writes the final results to `json_`, and deletes that file. Without `json_`, the cache stays in memory.
    """

    def __init__(self, json_: str | None, setup: str) -> None:
        """Loads the metrics that an interrupted evaluation saved beside `json_`. `setup` is a hash of the settings."""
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
        """Hashes the evaluation's settings and `values`, such as a clip and its input image, into a cache key."""
        digest = hashlib.blake2b(self._setup.encode(), digest_size=16)
        todo = list(values)
        for value in todo:
            if is_dataclass(value):
                todo += vars(value).values()
            else:
                digest.update(value.tobytes() if isinstance(value, np.ndarray) else repr(value).encode())
        return digest.hexdigest()

    def add(self, key: str, clip_result: dict[str, Any]) -> dict[str, Any]:
        self.clips[key] = clip_result
        if self._json is not None:
            files.write_whole(self._partial, "\n".join(map(json.dumps, self.clips.items())).encode())
        return clip_result

    def finish(self, results: dict[str, Any]) -> None:
        if self._json is not None:
            files.write_whole(self._json, json.dumps(results, indent=2).encode())
            files.remove(self._partial)


def _with_progress(
    subject: str, readers: Sequence[inputs.ClipReader], parts: Collection[str] | None = None
) -> Iterator[AnnotatedClip]:
    """Loads and yields the clips one at a time, and shows a progress bar with the remaining time."""
    started = time.monotonic()
    with messages.ProgressBar() as bar:
        for done, read in enumerate(readers):
            left = f", {progress.left((time.monotonic() - started) / done * (len(readers) - done))}" if done else ""
            bar.update(f"Measuring {subject}: clip {done + 1} of {len(readers)}{left}", done, len(readers))
            yield read(parts)
