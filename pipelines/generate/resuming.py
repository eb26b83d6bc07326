"""Decides what a repeated `worldreel generate` does with the clips that its folder already holds.

A clip is replaced only if its row of the list has changed, and the command's options have not. Any other difference is
refused without `--redo`, even one that no recorded option explains. So a new option cannot overwrite videos.
"""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from ...shared.config import digest
from ...shared.errors import InputError
from ...shared.output import Output, RecordEntry
from ...shared.process import messages
from ...shared.process.terminal import number
from ...train.generate import requests
from ...train.generate.lists import GenerationInput, without_hash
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
        return {**self.options, "row": self.row, "read_columns": sorted(self.item.conditions)}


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


def find_missing(target: Output, clips: Sequence[PlannedClip], *, redo: bool) -> list[int]:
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
        difference = None if redo else _describe_other_options(earlier, clip)
        if difference:
            raise InputError(
                f"{target.uri('videos', clip.name)}.mp4: was generated with {difference}. "
                "Repeat the earlier options, choose another folder to keep both videos, or add --redo to replace it."
            )
        changed.append(clip.name)

    cause = "row or options have" if redo else "row has"
    names = {clip.name for clip in clips}
    other_names = {key.removeprefix("videos/") for key in target.results if key.startswith("videos/")} - names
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


def _describe_other_options(earlier: RecordEntry, clip: PlannedClip) -> str | None:
    """Explains why an existing generated video must not be overwritten, as in "seed 0, now it is 1".

    Returns None if the command's options are the same and only the video's own inputs, such as its prompt or image,
    have changed. It may then be replaced.
    """
    if "row" not in earlier.facts:
        return "other inputs or options, which an earlier release did not record"
    if unread := set(earlier.facts.get("read_columns", ())) & set(clip.item.unread_columns):
        return f"the column `{min(unread)}`, whose files cannot be found now"

    ignored_options = set(clip.item.conditions)  # the row overrides these options
    if clip.item.camera_scale is not None:
        ignored_options.add(SCALE_OPTION)
    for name, value in clip.options.items():
        if name not in ignored_options and earlier.facts.get(name) != value:
            return f"{name} {earlier.facts.get(name)!r}, now it is {value!r}"
    return "other settings, although its row is the same" if earlier.facts["row"] == clip.row else None
