"""`annotate --redo`: labels whose cache key has not changed are copied from the shards of the earlier run."""

import functools
import itertools
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from annotate.labels import LABELS
from pipelines import upgrade
from shared import files, shards
from shared.clip import AnnotatedClip, Motion
from shared.config import digest, load

if TYPE_CHECKING:
    from pipelines.recipes import AnnotateRecipe

_IN_INDEX = ("caption", "embedding")
"""Labels that are read from the index. A clip lacks them if their model failed."""


@dataclass(frozen=True, kw_only=True)
class Earlier:
    """An earlier run over the same videos."""

    shards_uri: str
    run: str
    keys: dict[str, str]
    """The cache keys of its labels. Runs of early releases have none, so nothing of them is kept."""


def label_options(recipe: "AnnotateRecipe") -> dict[str, Any]:
    """The options of a recipe that affect labels."""
    options = recipe.model_dump(mode="json")
    return {name: config for name, config in options.items() if name != "fleet" and config is not None}


def stored_options(options: dict[str, Any]) -> dict[str, Any]:
    """The stored options of a run as `label_options` gives them today: new ones with their defaults, old ones replaced."""
    from pipelines.recipes import AnnotateRecipe

    return label_options(load(AnnotateRecipe, upgrade.upgrade_options(options)))


def label_keys(recipe: "AnnotateRecipe") -> dict[str, str]:
    """The cache key of each label."""
    return recipe.plan.keys(label_options(recipe).get("source"))


def work_key(clip_id: str, source_sha256: str | None, recipe: "AnnotateRecipe") -> str:
    """A hash of everything that the clip's stored labels depend on. An uncompressed video keeps its clip IDs if it is replaced."""
    return digest([clip_id, source_sha256, label_keys(recipe), recipe.store.model_dump(mode="json")])


def kept_labels(earlier: Earlier, keys: Mapping[str, str]) -> list[str]:
    """The stored labels that do not depend on any change."""
    unchanged = (name for name, key in keys.items() if earlier.keys.get(name) == key)
    return [name for name in unchanged if name in LABELS and LABELS[name].is_stored]


def fill(clip: AnnotatedClip, earlier: Earlier, shard: str, keys: Mapping[str, str]) -> tuple[AnnotatedClip, list[str]]:
    """The clip with the labels of the earlier run that are still right, and with their scores; and the names of those labels."""
    kept = kept_labels(earlier, keys)
    row = _find_row(earlier, shard, clip.id)
    if row is None:
        return clip, []
    clip, kept = _with_text(clip, row, earlier, keys), [name for name in kept if name not in _IN_INDEX]
    if not kept:
        return clip, []
    slots = list(dict.fromkeys(slot for name in kept for slot in LABELS[name].slots))
    old = shards.read_clip(earlier.shards_uri, row, slots)
    parts = {slot: getattr(old, slot) for slot in slots if getattr(clip, slot) is None}
    if (motion := parts.get("motion")) and "scene_flow" not in kept:
        masks = {name: getattr(motion, name) for name in ("instances", "classes", "sky")}
        parts["motion"] = Motion.of_masks(motion.dynamic, motion.source, **masks)
    scores = {name: score for name, score in old.scores.items() if name.partition("_")[0] in parts}
    return clip.with_(scores=scores, **parts), [name for name in kept if LABELS[name].slots[0] in parts]


def text_licences(clip: AnnotatedClip, earlier: Earlier) -> set[str]:
    """The licences of the models whose caption and embedding a filled clip has kept. The recipe need not have those models."""
    from pipelines.annotate.captions import model_of_run  # not at the top: it imports the recipes

    licences = set(re.findall(r" \(licence: (.*)\)$", clip.caption_source))
    if clip.embedding is not None and (model := model_of_run(earlier.shards_uri.rpartition("/")[0], "embedding")):
        licences.add(model.terms())
    return licences


def _with_text(clip: AnnotatedClip, row: dict[str, Any], earlier: Earlier, keys: Mapping[str, str]) -> AnnotatedClip:
    """The clip with the caption and the embedding of the earlier run, unless their stages have changed.

    If neither run has the stage, `worldreel tools caption` or `worldreel tools embed` added them.
    """
    unchanged = [name for name in _IN_INDEX if earlier.keys.get(name) == keys.get(name)]
    if "caption" in unchanged and row["caption_source"] and not clip.caption:
        clip = clip.with_(caption=row["caption"], caption_source=row["caption_source"])
    if "embedding" in unchanged and row["embedding"]:
        clip = clip.with_(embedding=np.array(row["embedding"], np.float32))
    return clip


def _find_row(earlier: Earlier, shard: str, clip_id: str) -> dict[str, Any] | None:
    """The clip's index row in the earlier run's shard with the same number; None if it was not annotated."""
    return _annotated_rows(earlier.shards_uri, f"{earlier.run}-{shard.rpartition('-')[2]}").get(clip_id)


@functools.lru_cache(maxsize=4)
def _annotated_rows(shards_uri: str, shard: str) -> dict[str, dict[str, Any]]:
    """The index rows of a committed shard by clip. Cached, because its clips are annotated one after the other."""
    names = (files.join(shards_uri, f"{shard}-{number:02d}") for number in itertools.count())
    there = itertools.takewhile(lambda name: files.exists(f"{name}.parquet"), names)
    rows = (row for name in there for row in shards.read_index(f"{name}.tar").to_pylist())
    return {row["clip_id"]: row for row in rows if row["status"] == "annotated"}
