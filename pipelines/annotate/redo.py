"""`annotate --redo`: finds the labels that a clip has already. `annotate.provenance` decides which of them are kept."""

import functools
import re
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import numpy as np

from ...annotate.annotator import Annotator
from ...annotate.provenance import ReadEarlier
from ...shared import shards
from ...shared.clip import AnnotatedClip
from ...shared.config import RECORDED, differences, digest
from ..maintain.options import label_options, stored_options

if TYPE_CHECKING:
    from ..recipes import AnnotateRecipe


def conflicts(saved: dict[str, Any], recipe: "AnnotateRecipe") -> dict[str, tuple[Any, Any]]:
    """The options that prevent resuming with this recipe, each with its saved and its new value."""
    annotators = {key: one for key, one in recipe if isinstance(one, Annotator)}
    tuning = {f"{key}.{name}" for key, one in annotators.items() for name in one.defaults_of(RECORDED)}
    return {
        path: values
        for path, values in differences(stored_options(saved), label_options(recipe)).items()
        if path not in tuning and not (path.endswith(".gpus") and all(values))  # another share of a GPU
    }


def label_keys(recipe: "AnnotateRecipe") -> dict[str, str]:
    """The cache key of each label."""
    return recipe.plan.keys(label_options(recipe).get("source"))


def work_key(clip_id: str, source_sha256: str | None, recipe: "AnnotateRecipe") -> str:
    """A hash of everything that the clip's stored labels depend on. An uncompressed video keeps its clip IDs if it is replaced."""
    inputs = [clip_id, source_sha256, label_keys(recipe), recipe.store.model_dump(mode="json")]
    if recipe.cut.keeps_shots_whole:
        inputs.append("whole_shots")  # it can give a clip another lens under the same ID
    return digest(inputs)


def reuse(
    clip: AnnotatedClip, tar: str, keys: Mapping[str, str], recipe: "AnnotateRecipe"
) -> tuple[AnnotatedClip, ReadEarlier | None]:
    """The clip with a stored caption or embedding that no stage recorded, and a reader of its labels in `tar`.

    The reader is None if the tar's codec is lossier than the recipe's. `keys` are the cache keys of the earlier labels, if
    stored.
    """
    index = shards.read_index(tar)
    (row,) = index.slice(index["clip_id"].index(clip.id).as_py(), 1).to_pylist()
    is_too_lossy = recipe.store.codec == "plain" and any(part["name"].endswith(".wrz") for part in row["parts"])
    read = None if is_too_lossy else functools.partial(shards.read_clip, shards.folder_of(tar), row)
    # a text is not recorded as a stage's if `worldreel tools` added it, or a release that kept no record
    recorded = [name for stage in read(()).provenance.values() for name in stage["labels"]] if read else []
    now = label_keys(recipe)
    unchanged = [name for name in ("caption", "embedding") if name not in recorded and keys.get(name) == now.get(name)]
    if "caption" in unchanged and row["caption_source"] and not clip.caption:
        clip = clip.with_(caption=row["caption"], caption_source=row["caption_source"])
    if "embedding" in unchanged and row["embedding"]:
        clip = clip.with_(embedding=np.array(row["embedding"], np.float32))
    return clip, read


def text_licences(clip: AnnotatedClip, out: str) -> set[str]:
    """The licences of the models whose caption and embedding a reused clip has kept. The recipe need not have those models."""
    from .captions import model_of_run  # not at the top: it imports the recipes

    licences = set(re.findall(r" \(licence: (.*)\)$", clip.caption_source))
    if clip.embedding is not None and (model := model_of_run(out, "embedding")):
        licences.add(model.terms())
    return licences
