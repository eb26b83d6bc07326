"""Decides what a repeated `worldreel generate` does with the clips that its folder already holds.

A clip is replaced only if its row of the list has changed, and the command's options have not. Any other difference is
refused without `--redo`, even one that no recorded option explains. So a new option cannot overwrite videos.
"""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from ...shared import files, output, shards, tables
from ...shared.clip import AnnotatedClip
from ...shared.config import digest
from ...shared.errors import InputError
from ...shared.output import Output, RecordEntry
from ...shared.process import messages
from ...shared.process.terminal import number
from ...train.config.inputs import registered_conditions
from ...train.data import sample
from ...train.generate import requests, sampling
from ...train.generate.lists import CAMERA_SCALE, GenerationInput, ImageList, without_hash
from .generator import SCALE_OPTION, ClipGenerator, Image


@dataclass(frozen=True, kw_only=True)
class PlannedClip:
    """A clip to generate, with the hashes by which a resumed command sees whether it already exists or has changed."""

    item: GenerationInput
    id: str
    """A hash of everything that decides the clip's bytes."""
    row: str
    """A hash of the clip's own inputs: its image, prompt, conditions and camera scale."""
    options: dict[str, Any]
    """The model and the options of the command."""

    @property
    def name(self) -> str:
        return self.item.name or self.id

    @property
    def facts(self) -> dict[str, Any]:
        """The metadata that is stored with the clip, so that a later command can tell what has changed."""
        columns = {"read_columns": sorted(self.item.conditions), "unread_columns": self.item.unread_columns}
        return {**self.options, "row": self.row, **columns}


def plan_clip(generator: ClipGenerator, item: GenerationInput, image: Image) -> PlannedClip:
    """Hashes the image, prompt and options of a video to generate, so that a rerun can tell if it already exists.

    Raises InputError if the model cannot use one of the conditioning inputs, such as a camera path.
    """
    conditions = generator.request(image, item.conditions, item.camera_scale)
    image_hash = hashlib.sha256(image.tobytes()).hexdigest()
    return PlannedClip(
        item=item,
        id=generator.clip_id(image, item.prompt, conditions, **item.provenance),
        row=digest([image_hash, image.shape, item.prompt, requests.identify(item.conditions), item.camera_scale]),
        options={**generator.options, "test_set": item.test_set},
    )


def read_items(table: ImageList, output_folder: str, generator: ClipGenerator) -> list[GenerationInput]:
    """Reads the user's table of images and prompts to generate videos from.

    A column with a reserved name, such as `camera`, is ignored if the model cannot use it and an earlier run into
    `output_folder` ignored it too. This lets a run resume that began before worldreel gave the name a meaning.
    """
    unusable_columns = registered_conditions().keys() - generator.conditions.keys()
    has_paths = generator.takes_camera_paths and (table.has_camera_paths or generator.options["camera"] is not None)
    if not has_paths and CAMERA_SCALE not in generator.conditions:
        unusable_columns.add(CAMERA_SCALE)

    record = output.read(output_folder)
    if record is None:
        return table.items()

    unread_before = set[str]()
    for key, result in record.results.items():
        is_from_list = key != f"videos/{result.fingerprint}"
        if is_from_list:  # the first releases did not record their unread columns
            unread_before.update(map(tables.column_name, result.facts.get("unread_columns", unusable_columns)))
    return table.items([column for column in unusable_columns if tables.column_name(column) in unread_before])


def find_missing(target: Output, clips: Sequence[PlannedClip], generator: ClipGenerator, *, redo: bool) -> list[int]:
    """Returns the indices of the clips that must still be generated, so that a repeated command skips finished ones.

    It prints how many existing videos are skipped, replaced or kept. Raises InputError if a clip's conditioning input
    is unusable. Overwriting a video that was generated with other options is an error too, unless `redo` is set.
    """
    missing = [index for index, clip in enumerate(clips) if not target.is_up_to_date(f"videos/{clip.name}", clip.id)]
    changed = []
    for clip in (clips[index] for index in missing):
        if clip.item.refusal:
            raise InputError(clip.item.refusal)
        target.check_names([f"videos/{clip.name}.mp4", f"images/{clip.name}.png"])

        earlier = target.results.get(f"videos/{clip.name}")
        if earlier is None or earlier.fingerprint == clip.id:
            continue
        difference = None if redo else _describe_other_options(target, earlier, clip, generator)
        if difference:
            raise InputError(
                f"{target.uri('videos', clip.name)}.mp4: was generated with {difference}. "
                "Repeat the earlier options, choose another folder to keep both videos, or add --redo to replace it."
            )
        changed.append(clip.name)

    cause = "row or options have" if redo else "row has"
    names = {clip.name for clip in clips}
    other_names = {key.removeprefix("videos/") for key in target.results} - names
    stems = set(map(without_hash, names))
    outdated = sorted(name for name in other_names if without_hash(name) in stems)
    for verb, count, explanation in (
        ("Skipping", len(clips) - len(missing), "already generated."),
        ("Replacing", len(changed), f"whose {cause} changed: {', '.join(changed)}"),
        ("Keeping", len(outdated), f"whose row has changed or is gone: {', '.join(outdated)}"),
        ("Keeping", len(other_names) - len(outdated), "that earlier commands wrote to this folder."),
    ):
        if count:
            messages.status(f"{verb} {number(count, 'clip')} {explanation}")
    return missing


def _describe_other_options(
    target: Output, earlier: RecordEntry, clip: PlannedClip, generator: ClipGenerator
) -> str | None:
    """Explains why an existing generated video must not be overwritten, as in "seed 0, now it is 1".

    Returns None if the command's options are the same and only the video's own inputs, such as its prompt or image,
    have changed. It may then be replaced.
    """
    if unread := set(earlier.facts.get("read_columns", ())) & set(clip.item.unread_columns):
        return f"the column `{min(unread)}`, whose files cannot be found now"
    if "row" not in earlier.facts and clip.item.camera_scale not in (None, 1):
        # The column may be new, or it may have held the user's own numbers all along.
        return f"an earlier release, which did not read the column `{CAMERA_SCALE}`"

    ignored_options = set(clip.item.conditions)  # the row overrides these options
    if clip.item.camera_scale is not None:
        ignored_options.add(SCALE_OPTION)
    if "row" not in earlier.facts:
        ignored_options |= set(generator.conditions)
    for name, value in clip.options.items():
        if name not in ignored_options and earlier.facts.get(name) != value:
            return f"{name} {earlier.facts.get(name)!r}, now it is {value!r}"
    if "row" not in earlier.facts:
        return _compare_unrecorded_conditions(target, earlier, clip.item, generator)
    return "other settings, although its row is the same" if earlier.facts["row"] == clip.row else None


def _compare_unrecorded_conditions(
    target: Output, earlier: RecordEntry, item: GenerationInput, generator: ClipGenerator
) -> str | None:
    """Checks whether an existing video may have been generated with other conditioning, such as a camera path.

    This is for videos from older worldreel versions, which saved only a hash of all inputs, and not the conditioning
    options. Returns a description of the possible difference, or None.
    """
    suspect_conditions = generator.conditions.keys() - item.conditions.keys()
    shard = f"shards/generated-{earlier.fingerprint}"
    if suspect_conditions and all(files.exists(target.uri(shard + suffix)) for suffix in (".tar", ".parquet")):
        (stored,) = shards.read_clips(target.uri(f"{shard}.tar"), parts=("input_image",))
        image = item.read_image()
        conditions = generator.request(image, item.conditions, item.camera_scale)
        if generator.clip_id(image, stored.caption or "", conditions, **item.provenance) == earlier.fingerprint:
            return None  # only the prompt has changed

        earlier_names = set(stored.provenance["generate"].get("conditions", ()))
        if _starts_with_other_image(stored, image):
            # The image explains the other ID, so only an option that was added or dropped can be noticed.
            suspect_conditions &= earlier_names ^ conditions.keys()
        else:
            suspect_conditions &= earlier_names | conditions.keys()
    return f"another image or another value of the option {min(suspect_conditions)}" if suspect_conditions else None


def _starts_with_other_image(stored: AnnotatedClip, image: Image) -> bool:
    """Returns whether a stored clip is known to have been generated from another image than this one."""
    if stored.input_image is None:
        return False

    height, width = stored.input_image.shape[:2]
    resized_image = sampling.pixels(sample.image(image, height, width))
    return not np.allclose(resized_image, stored.input_image, atol=1)  # machines may round differently
