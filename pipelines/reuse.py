"""Reuse of labels when a recipe changes: only labels that depend on a changed option are computed again.

Annotators depend on each other in the order flow, cameras, depth, motion. The first with changed options runs again, and all after
it. Labels before it are copied from the earlier shards.
"""

import functools
import itertools
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from shared import files, shards
from shared.clip import AnnotatedClip
from shared.config import digest

if TYPE_CHECKING:
    from pipelines.recipes import AnnotateRecipe

VERSION = 2
"""Version of the annotators' code. Raise it when a change of the code changes labels."""

_CHAIN = {"flow": ("flow", "key_flow"), "cameras": ("cameras",), "depth": ("depth", "points"), "motion": ("motion",)}
"""Options of the recipe -> the slots of a clip that depend on them, in order of dependence."""


@dataclass(frozen=True, kw_only=True)
class Earlier:
    """An earlier run over the same videos, with its recipe."""

    shards_uri: str
    run: str
    config: dict[str, Any]
    version: int


def label_options(recipe: "AnnotateRecipe") -> dict[str, Any]:
    """The options of a recipe that affect labels."""
    options = recipe.model_dump(mode="json")
    if recipe.motion.objects != "none":  # then depth follows things
        options["depth"]["after"] = [options["motion"][name] for name in ("objects", "variant", "every")]
    if not recipe.depth.needs_cameras:  # then focal length and scale of the cameras come from depth
        options["cameras"]["after"] = options["depth"]
    return {name: config for name, config in options.items() if name != "fleet" and config is not None}


def work_key(clip_id: str, config: Mapping[str, Any]) -> str:
    """A hash of everything that the clip's labels depend on: its id, the options, and the code's version."""
    names = [name for name in ("source", *_CHAIN, "store") if name in config]
    return digest([clip_id, [config[name] for name in names], VERSION])


def kept_slots(earlier: Earlier, config: Mapping[str, Any]) -> list[str]:
    """The slots whose labels do not depend on any change."""
    kept: list[str] = []
    if earlier.version != VERSION or earlier.config.get("source") != config.get("source"):
        return kept
    for name, slots in _CHAIN.items():
        if earlier.config[name] != config[name]:
            break
        kept += slots
    return kept


def fill(clip: AnnotatedClip, earlier: Earlier, shard: str, config: Mapping[str, Any]) -> AnnotatedClip:
    """Fill the clip's empty slots with labels and their scores from the earlier run, as far as they are still right."""
    slots = [slot for slot in kept_slots(earlier, config) if getattr(clip, slot) is None]
    row = _find_row(earlier, shard, clip.id) if slots else None
    if row is None:
        return clip
    old = shards.read_clip(earlier.shards_uri, row, slots)
    scores = {name: score for name, score in old.scores.items() if name.partition("_")[0] in slots}
    return clip.with_(scores=scores, **{slot: getattr(old, slot) for slot in slots})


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
