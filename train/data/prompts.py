"""The prompts of a selection's clips: the caption, and optionally the camera motion and object motion in words."""

from collections.abc import Mapping
from typing import Any

from train.data.clips import Selection, sampling_weights, untrusted
from train.data.sample import prompt

MAX_OBJECTS = 3
"""Only the largest dynamic objects are named, because the text encoder truncates long prompts."""


def with_motion(row: Mapping[str, Any]) -> str | None:
    """The prompt of a row of the selection with its motion words; None if it has none that come from trusted labels.

    For example: "A park. Camera: truck left, slow, steady. Objects: dog moves left, person moves closer."
    """
    sentences, doubtful = [], untrusted(row.get("trusted"))
    if row.get("camera_motion") and "cameras" not in doubtful:
        sentences.append(f"Camera: {', '.join(row['camera_motion']).replace('_', ' ')}.")
    if row.get("object_motion") and doubtful.isdisjoint({"cameras", "depth", "dynamic"}):
        phrases = dict.fromkeys(map(_object_phrase, row["object_motion"][:MAX_OBJECTS]))
        sentences.append(f"Objects: {', '.join(phrases)}.")
    if not sentences:
        return None
    caption = (row["caption"] or "").strip()
    if caption[-1:].isalnum():
        caption += "."
    return prompt(" ".join([caption, *sentences]).lstrip(), row["fps"])


def _object_phrase(instance: Mapping[str, Any]) -> str:
    return f"{instance['class'] or 'object'} moves {instance['direction'] or ''}".replace("_", " ").rstrip()


def of_selection(selection: Selection, *, partial_clips: bool, motion_words: bool) -> set[str]:
    """Every prompt that training or validation can draw with these options."""
    found = set[str]()
    columns = ("keep", "weight", "partial_weight", "trusted", "caption", "fps", "camera_motion", "object_motion")
    for batch in selection.batches(columns):
        for row in batch.filter(sampling_weights(batch, partial_clips) > 0).to_pylist():
            found.add(prompt(row["caption"] or "", row["fps"]))
            if motion_words and (longer := with_motion(row)):
                found.add(longer)
    return found
