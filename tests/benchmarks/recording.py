"""Labels one synthetic clip with the real stages of `open`, and records their calls for `replayed_worker.py`."""

import copy
import pickle
import time
from pathlib import Path
from typing import Any, BinaryIO

import pytest

from tests.benchmarks import simulated_networks
from tests.support import scene
from worldreel.annotate.networks import sharing
from worldreel.annotate.runner import Runner
from worldreel.shared.clip import AnnotatedClip, Clip
from worldreel.shared.process.clock import Clock


def record(folder: Path, frames: int, height: int, width: int) -> None:
    """Writes the requests of one clip, the networks' outputs for it and the device's log to a folder."""
    truth = scene.clip("follow", frames=frames, height=height, width=width, focal=float(width))
    clip = AnnotatedClip.of(Clip(id=truth.id, rgb=truth.rgb, fps=truth.fps, source=truth.source, frames=truth.frames))
    outputs = simulated_networks.Outputs(truth)
    device = simulated_networks.Device(folder / "recording.log", simulated_networks.LATENCIES["cautious"], 0.0, 0.0)
    (folder / "recording.log").write_text("")
    simulated_networks.save_captioner(folder)

    with pytest.MonkeyPatch.context() as patch, (folder / "steps.pickle").open("wb") as steps:
        simulated_networks.install(device, outputs, patch)
        recorder = _Recorder(simulated_networks.load_host(folder), steps)
        with sharing.loading_through(sharing.Client(recorder.send)):
            runner = Runner(simulated_networks.open_recipe(folder).plan)
        recorder.begin()
        labeled = runner(clip, recorder)

    assert labeled.caption, "the simulated captioner has failed"
    (folder / "seconds.txt").write_text(str(recorder.total_seconds))
    with (folder / "outputs.pickle").open("wb") as file:
        pickle.dump(outputs, file, protocol=5)


class _Recorder(Clock):
    """Writes down each request and the end of each stage, with the CPU seconds that the worker spent before it."""

    def __init__(self, host: sharing.Host, steps: BinaryIO) -> None:
        super().__init__()
        self._host = host
        self._steps = steps
        self.begin()

    def begin(self) -> None:
        """Discards the steps so far, such as the requests that load the networks."""
        self._steps.seek(0)
        self._steps.truncate()
        self._since = time.process_time()
        self.total_seconds = 0.0

    def send(self, request: sharing.Request) -> Any:
        self._write(request)
        answer = copy.deepcopy(self._host(0, request))
        self._since = time.process_time()
        return answer

    def lap(self, stage: str) -> None:
        self._write(stage)
        self._since = time.process_time()

    def _write(self, step: sharing.Request | str) -> None:
        seconds = time.process_time() - self._since
        self.total_seconds += seconds
        pickle.dump(seconds, self._steps)
        pickle.dump(step, self._steps, protocol=5)
