"""Records which clips each image or preview in a run folder shows, so that it can be deleted when one is removed."""

import re
from collections.abc import Collection, Iterable
from typing import Any

from ....shared import files
from ....shared.files.paths import AnyPath
from . import first_samples, log, predictions, preview

EVENT = "image"
_PREVIEW_OF_CLIP = re.compile(r"samples/(\d{8})\.png")
"""The contact sheet of a preview that starts from a training sample. Those of a table have its row after the step."""


def record(run_log: log.Log, name: str, clip_ids: Iterable[str]) -> None:
    """Logs the clips that an image shows. `name` is its path in the run folder; a preview's is that of its sheet."""
    run_log.event(EVENT, name=name, clips=sorted(set(clip_ids)))


def find(run_folder: AnyPath, clip_ids: set[str], *, may_have_sampled: bool) -> list[str]:
    """Returns the names of the existing images that show one of these clips.

    Earlier releases did not record the clips of an image. Such an image counts if training `may_have_sampled` one of
    the clips. The predictions always count, because they show held-out clips too.
    """
    events: list[Any] = log.read(run_folder / "events.jsonl")
    shown_ids = {event["name"]: event["clips"] for event in events if event["event"] == EVENT}

    def shows_a_clip(name: str) -> bool:
        if name in shown_ids:
            return not clip_ids.isdisjoint(shown_ids[name])
        return may_have_sampled or name == predictions.FILE_NAME

    sheets = (f"samples/{path.name}" for path in (run_folder / "samples").glob("*.png"))
    others = (name for name in (first_samples.FILE_NAME, predictions.FILE_NAME) if (run_folder / name).exists())
    return sorted(filter(shows_a_clip, (*filter(_PREVIEW_OF_CLIP.fullmatch, sheets), *others)))


def delete(run_folder: AnyPath, names: Collection[str]) -> None:
    """Deletes the images that `find` has returned. A preview also loses its video, its page and its TensorBoard GIF."""
    previews = [match[1] for name in names if (match := _PREVIEW_OF_CLIP.fullmatch(name))]
    if previews:
        log.delete_videos(run_folder, set(map(int, previews)))
        preview.delete(run_folder / "samples", previews)
    for name in names:
        files.remove(run_folder / name)
