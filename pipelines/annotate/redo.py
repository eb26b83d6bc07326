"""`annotate --redo`: finds what the earlier run stored of a clip. `annotate.provenance` decides which of it is kept."""

import functools
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from annotate.provenance import ReadEarlier
from pipelines import upgrade
from shared import files, shards
from shared.clip import AnnotatedClip
from shared.config import digest, load

if TYPE_CHECKING:
    from pipelines.recipes import AnnotateRecipe


@dataclass(frozen=True, kw_only=True)
class Earlier:
    """Where an earlier run has stored a clip."""

    shards_uri: str
    tar: str
    keys: dict[str, str]
    """The cache keys of its labels. Runs of early releases have none."""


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


def reuse(clip: AnnotatedClip, earlier: Earlier, recipe: "AnnotateRecipe") -> tuple[AnnotatedClip, ReadEarlier | None]:
    """The clip with the texts that no stage can give back, and a reader of what the earlier run stored of it, if that can serve."""
    index = shards.read_index(files.join(earlier.shards_uri, earlier.tar))
    (row,) = index.slice(index["clip_id"].index(clip.id).as_py(), 1).to_pylist()
    read = functools.partial(shards.read_clip, earlier.shards_uri, row)
    is_lossy = any(part["name"].endswith(".wrz") for part in row["parts"])
    if is_lossy and recipe.store.codec == "plain":
        return _with_text(clip, row, earlier, label_keys(recipe), ()), None
    recorded = [name for stage in read(()).provenance.values() for name in stage["labels"]]
    return _with_text(clip, row, earlier, label_keys(recipe), recorded), read


def text_licences(clip: AnnotatedClip, earlier: Earlier) -> set[str]:
    """The licences of the models whose caption and embedding a reused clip has kept. The recipe need not have those models."""
    from pipelines.annotate.captions import model_of_run  # not at the top: it imports the recipes

    licences = set(re.findall(r" \(licence: (.*)\)$", clip.caption_source))
    if clip.embedding is not None and (model := model_of_run(earlier.shards_uri.rpartition("/")[0], "embedding")):
        licences.add(model.terms())
    return licences


def _with_text(
    clip: AnnotatedClip, row: dict[str, Any], earlier: Earlier, keys: Mapping[str, str], recorded: Collection[str]
) -> AnnotatedClip:
    """The clip with the caption and the embedding of the earlier run, unless their stages have changed.

    This is for those that are not `recorded` as a stage's: `worldreel tools` added them, or a release that kept no record.
    """
    unchanged = [
        name for name in ("caption", "embedding") if name not in recorded and earlier.keys.get(name) == keys.get(name)
    ]
    if "caption" in unchanged and row["caption_source"] and not clip.caption:
        clip = clip.with_(caption=row["caption"], caption_source=row["caption_source"])
    if "embedding" in unchanged and row["embedding"]:
        clip = clip.with_(embedding=np.array(row["embedding"], np.float32))
    return clip
