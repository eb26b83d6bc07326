"""Runs ViPE on clips, and falls back to a lighter configuration if memory runs out or its depth alignment fails."""

from collections.abc import Mapping
from pathlib import Path

from ...shared import files
from ...shared.clip import AnnotatedClip
from ...shared.errors import InputError
from ...shared.process import limits
from ..annotator import FlowModel
from ..labels import Labels
from . import vipe_artifacts
from .process import ModelError, ModelProcess

MAX_FRAMES = 1000
HOST_BYTES_PER_PIXEL = 36
"""ViPE holds a clip about three times as float32 RGB."""


class VipeSession:
    """Labels clips with a ViPE process that keeps running between clips.

    If memory runs out or ViPE's depth alignment fails, the clip is retried with a lighter configuration. The process is
    restarted when the configuration changes, after a failure, and after `clips_per_process` clips.
    """

    def __init__(
        self,
        attempts: Mapping[tuple[str, ...], str],
        environment: Mapping[str, str],
        timeout_s: float | None,
        clips_per_process: int,
        is_trusted: bool,
    ) -> None:
        """Starts ViPE. `attempts` maps each command to the name of its preset, in the order in which they are tried."""
        self._attempts = attempts
        self._timeout_s = timeout_s
        self._clips_per_process = clips_per_process
        self._is_trusted = is_trusted
        self._process = ModelProcess(next(iter(attempts)), "ViPE", environment)

    def __call__(self, clip: AnnotatedClip, flow: FlowModel) -> Labels:
        """Labels the clip with ViPE, trying the next configuration if memory runs out or depth alignment fails."""
        _check_size(clip)
        *earlier_commands, last_command = self._attempts
        with files.scratch_folder() as folder:
            for command in earlier_commands:
                try:
                    return self._label(clip, Path(folder), command)
                except MemoryError:
                    continue
                except ModelError as error:
                    if error.kind != "RuntimeError":  # which is what ViPE's depth alignment raises
                        raise
            return self._label(clip, Path(folder), last_command)

    def _label(self, clip: AnnotatedClip, folder: Path, command: tuple[str, ...]) -> Labels:
        """Runs ViPE on the clip with one command line, restarting its process if needed, and reads the labels."""
        process = self._process
        if command != process.command or process.num_clips >= self._clips_per_process:
            process.close()  # `run` starts it again
            process.command = command
        output_folder = process.run(clip, folder, self._timeout_s)
        return vipe_artifacts.read_labels(clip, output_folder, f"vipe-{self._attempts[command]}", self._is_trusted)


def _check_size(clip: AnnotatedClip) -> None:
    """Raises InputError if ViPE cannot take the clip's length or resolution, and MemoryError if RAM is short."""
    frames, height, width = clip.shape
    if not 3 <= frames <= MAX_FRAMES:
        raise InputError(
            f"{clip.id}: the clip has {frames} frames, but ViPE takes 3 to {MAX_FRAMES}. Change cut.frames or "
            "cut.min_frames."
        )
    if height % 2 or width % 2:
        raise InputError(
            f"{clip.id}: the clip has {width}x{height} pixels, but ViPE needs even sides. Set cut.width and "
            "cut.height to even numbers."
        )

    needed_bytes = clip.rgb.size // 3 * HOST_BYTES_PER_PIXEL
    free_bytes = _free_bytes()
    if needed_bytes > free_bytes:
        raise MemoryError(
            f"{clip.id}: ViPE needs {needed_bytes / 2**30:.1f} GiB of memory, "
            f"but only {free_bytes / 2**30:.1f} GiB are free"
        )


def _free_bytes() -> int:
    lines = Path("/proc/meminfo").read_text().splitlines()  # ViPE runs on Linux only
    available = next(int(line.split()[1]) * 1024 for line in lines if line.startswith("MemAvailable:"))
    return min(available, int(limits.memory_gib() * 2**30))
