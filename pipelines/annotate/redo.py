"""`annotate --redo`: finds the labels that a clip has already. `annotate.provenance` decides which of them are kept."""

import functools
import re
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

import numpy as np

from ...annotate.annotator import Annotator
from ...annotate.provenance import ReadEarlier
from ...shared import shards
from ...shared.clip import AnnotatedClip
from ...shared.config import RECORDED, differences, digest
from .. import upgrade
from ..maintain.options import label_options, stored_options
from ..sources.imports.options import NpzFolder

if TYPE_CHECKING:
    from ..recipes import AnnotateRecipe


def find_conflicts(
    saved: dict[str, Any], recipe: "AnnotateRecipe", may_add_npz_rate: Callable[[], bool] = lambda: False
) -> dict[str, tuple[Any, Any]]:
    """Finds the differences between a recipe and a dataset's saved one that prevent labeling from resuming.

    Returns the saved and the new value of each such option. Tuning options, time limits and the share of a GPU
    may differ. `may_add_npz_rate` is asked if an earlier release would have assumed another rate for npz files.
    """
    annotators = {key: section for key, section in recipe if isinstance(section, Annotator)}
    tuning_options = {f"{key}.{name}" for key, section in annotators.items() for name in section.defaults_of(RECORDED)}
    time_limits = {f"{key}.timeout_s" for key in annotators}
    saved = stored_options(saved)
    rates = {"cut.folder_fps"}
    if isinstance(recipe.source, NpzFolder) and recipe.source.fps and saved.get("source", {}).get("fps") is None:
        is_as_assumed = upgrade.find_assumed_npz_rate(saved) in (None, recipe.source.fps)
        if is_as_assumed or may_add_npz_rate():
            rates.add("source.fps")
    return {
        path: values
        for path, values in differences(saved, label_options(recipe)).items()
        if path not in tuning_options | time_limits
        and not (path.endswith(".gpus") and all(values))  # another share of a GPU
        and not (path in rates and values[0] is None)  # no clip can depend on a rate that was not given
    }


def label_keys(recipe: "AnnotateRecipe") -> dict[str, str]:
    """Returns the cache key of each label, by which `--redo` recognizes labels that it can reuse."""
    return recipe.plan.keys(label_options(recipe).get("source"))


def work_key(clip_id: str, source_sha256: str | None, recipe: "AnnotateRecipe") -> str:
    """Returns a cache key for a clip's labels: a hash of its ID, its video's checksum and the labeling options.

    It does not cover imported label files; the caller appends their hash.
    """
    # The checksum is needed because an uncompressed video keeps its clip IDs if it is replaced.
    inputs = [clip_id, source_sha256, label_keys(recipe), recipe.store.model_dump(mode="json")]
    if recipe.cut.keeps_shots_whole:
        inputs.append("whole_shots")  # this option can change a clip's intrinsics without changing its ID
    return digest(inputs)


def reuse(
    clip: AnnotatedClip, tar: str, keys: Mapping[str, str], recipe: "AnnotateRecipe"
) -> tuple[AnnotatedClip, ReadEarlier | None]:
    """Looks up a clip's existing labels, so that relabeling with `--redo` need not recompute the unchanged ones.

    Args:
        tar: The shard that holds the clip.
        keys: For each existing label, a hash of the options that produced it, if that was stored.

    Returns:
        The clip, and a function that reads its stored labels. The function is None if they were compressed lossily,
        but the recipe now asks for lossless labels. The clip gets back a caption or embedding that was added
        after labeling, if that is still valid.
    """
    index = shards.read_stored_index(tar)
    (row,) = index.slice(index["clip_id"].index(clip.id).as_py(), 1).to_pylist()
    is_too_lossy = recipe.store.codec == "plain" and any(part["name"].endswith(".wrz") for part in row["parts"])
    read_stored_labels = None if is_too_lossy else functools.partial(shards.read_clip, shards.folder_of(tar), row)

    # No stage has recorded a caption or embedding that `worldreel tools` or an early release added.
    provenance = read_stored_labels(()).provenance if read_stored_labels else {}
    stage_labels = [name for stage in provenance.values() for name in stage["labels"]]
    new_keys = label_keys(recipe)
    unchanged = [
        name for name in ("caption", "embedding") if name not in stage_labels and keys.get(name) == new_keys.get(name)
    ]
    if "caption" in unchanged and row["caption_source"] and not clip.caption:
        clip = clip.with_(caption=row["caption"], caption_source=row["caption_source"])
    if "embedding" in unchanged and row["embedding"]:
        clip = clip.with_(embedding=np.array(row["embedding"], np.float32))
    return clip, read_stored_labels


def text_licences(clip: AnnotatedClip, dataset_folder: str) -> set[str]:
    """Returns the licences of the models that made a clip's existing caption and embedding.

    A relabeled clip may keep both, so these licences apply even if the new run uses neither model.
    """
    from .captions import read_saved_model  # not at the top: it imports the recipes

    licences = set(re.findall(r" \(licence: (.*)\)$", clip.caption_source))
    if clip.embedding is not None and (model := read_saved_model(dataset_folder, "embedding")):
        licences.add(model.terms())
    return licences
