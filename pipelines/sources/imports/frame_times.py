"""Restores the frame times of footage that `worldreel export` wrote, whose formats space all frames evenly."""

from dataclasses import replace
from pathlib import PurePosixPath

import numpy as np

from ....annotate.datasets.readers.capture import Capture, list_images
from ....annotate.ingest import sampling
from ....shared.clip import AnnotatedClip
from ....shared.errors import InputError
from ....shared.files.npz import open_npz
from ....shared.label_files.npz_formats import read_export_seconds
from ....shared.source_map import SourceMap
from ....shared.video import npz_frames, probe, timing
from ..entry import Entry
from .exports import ExportRecords


class ExportedTimes:
    """Looks up when exported frames were recorded: in the array `seconds` of an npz file, or in `exported/`."""

    def __init__(self, source_options: object) -> None:
        self._exports = ExportRecords()
        self._has_given_rate = isinstance(source_options, Capture) and source_options.fps is not None

    def restore(self, clip: AnnotatedClip, entry: Entry) -> AnnotatedClip:
        """Returns the clip with the stated times of its frames, and with their mean rate.

        The clip is returned unchanged if no times are stated. Raises InputError if they do not fit its frames.
        """
        all_seconds = self._read(entry)
        if all_seconds is None:
            return clip
        numbers = _find_exported_numbers(clip, entry, len(all_seconds))
        if len(all_seconds) <= max(numbers) or not np.isfinite(all_seconds).all() or any(np.diff(all_seconds) < 0):
            raise InputError(f"{entry.uri}: its `seconds` do not fit it, expected an ascending time for each frame")

        seconds = all_seconds[numbers].round(6)
        if not np.diff(seconds).all():  # a damaged video may have repeated its times, which then say nothing
            return clip
        mapping = clip.source_map or SourceMap.centered(clip.shape[1:], clip.shape[1:])
        mapping = replace(mapping, seconds=tuple(seconds.tolist()))
        clip = replace(clip, fps=timing.mean_fps(seconds, clip.fps), source_map=mapping)
        unevenness = sampling.measure_unevenness(seconds)
        return clip.with_(scores={sampling.UNEVEN: unevenness}) if unevenness else clip

    def _read(self, entry: Entry) -> np.ndarray | None:
        if entry.dataset == "video" and npz_frames.is_npz(entry.uri):
            with open_npz(entry.uri) as arrays:
                return read_export_seconds(arrays)
        sequence = None if self._has_given_rate else self._exports.find_footage(entry)
        return np.array(sequence.seconds) if sequence and sequence.seconds else None


def _find_exported_numbers(clip: AnnotatedClip, entry: Entry, count: int) -> list[int]:
    """Returns the numbers that a clip's frames had in the export, from which the user may have deleted others."""
    advice = "so the times in exported/ do not fit. Export it again, or move it out of the export's folder."
    if entry.dataset == "capture":
        images = list_images(entry.uri)
        names = [PurePosixPath(images[number]).stem for number in clip.frames.tolist()]
        if not all(name.isdecimal() for name in names):
            raise InputError(f"{entry.uri}: its images were renamed, {advice}")
        return [int(name) for name in names]

    if (num_frames := probe(entry.uri).num_frames) != count:
        raise InputError(f"{entry.uri}: has {num_frames} frames, but was exported with {count}, {advice}")
    return clip.frames.tolist()
