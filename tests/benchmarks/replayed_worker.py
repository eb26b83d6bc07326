"""A worker that sends the recorded calls of a large clip to the network process, and waits where that clip computed.

Two cores could not run the stages of 18 workers. The clip that such a worker decodes and stores is a tiny one.
"""

import os
import pickle
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

from tests.support import scene
from worldreel.pipelines.annotate import worker
from worldreel.pipelines.engine.workers import calls
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.process.clock import Clock

FOLDER, SECONDS, CLIPS = "SIMULATION_FOLDER", "SIMULATION_WORKER_SECONDS", "SIMULATION_CLIPS"
"""Environment variables: the folder of the recording, the sum of a clip's waits, and how many clips are measured."""


class ReplayedWorker(worker.TaskRunner):
    def _load(self, *_: Any) -> Any:
        return _Replay(Path(os.environ[FOLDER]), float(os.environ[SECONDS]), int(os.environ[CLIPS]))


class _Replay:
    """Takes the place of the `Labeler`. Once the workers have finished more than `num_clips`, it skips the rest."""

    def __init__(self, folder: Path, seconds: float, num_clips: int) -> None:
        self._folder = folder
        self._scale = seconds / float((folder / "seconds.txt").read_text())
        self._num_clips = num_clips
        self._labeled = scene.tiny()

    def licences(self, clip: AnnotatedClip) -> set[str]:
        return set()

    def __call__(self, clip: AnnotatedClip, clock: Clock, earlier: None) -> AnnotatedClip:
        finished = self._folder / "finished.txt"
        with (self._folder / "steps.pickle").open("rb") as steps:
            while steps.peek(1) and finished.stat().st_size <= self._num_clips:
                time.sleep(self._scale * pickle.load(steps))
                self._take(pickle.load(steps), clock)

        with finished.open("a") as file:
            file.write(".")
        return replace(self._labeled, id=clip.id, source=clip.source, frames=clip.frames)

    def _take(self, step: Any, clock: Clock) -> None:
        """Ends the stage of this name, or sends this request."""
        assert calls.caller is not None
        if isinstance(step, str):
            clock.lap(step)
        elif isinstance(answer := calls.caller(step), Exception):
            raise answer
