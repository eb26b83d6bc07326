"""Simulated networks for `bench_overlap.py`. Each waits for its published latency, and returns a plausible output.

Depth, boxes and masks come from the ground truth of the synthetic clip, and flow from DIS. All clips are the same, so
answers are computed once. The published latencies are from different GPUs, and partly in half precision.
"""

import contextlib
import functools
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import cv2
import numpy as np
import torch

from tests.support.networks.stand_in import StandIn
from tests.support.networks.true_masks import TrueMasks
from worldreel.annotate.annotator import PairFlow
from worldreel.annotate.depth import moge2
from worldreel.annotate.flow import warping
from worldreel.annotate.flow.dis import Dis
from worldreel.annotate.flow.pairs import PairFlows
from worldreel.annotate.flow.sea_raft import SeaRaft
from worldreel.annotate.instances import detector, segmenter
from worldreel.annotate.motion import evidence
from worldreel.annotate.networks import sharing
from worldreel.pipelines.annotate import labeler, worker
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.process.clock import in_network

SEA_RAFT_S = 0.071 / (540 * 960)
"""Per pixel of a pair. SEA-RAFT M takes 71 ms at 540x960 on an RTX 3090 (arXiv 2405.14793)."""
MOGE_S = 0.060
"""Per frame. The README of microsoft/MoGe gives 60 ms for ViT-L in float16 on an A100 or an RTX 3090."""
DETR_S = 0.036
"""Per frame: `inf_time` of DETR R50 in the README of facebookresearch/detr."""
SAM_S = 1 / 91.2
"""Per prompted frame. The README of facebookresearch/sam2 gives 91.2 frames/s for SAM 2.1 tiny on an A100."""

FOLDER, FACTOR = "SIMULATION_FOLDER", "SIMULATION_FACTOR"
"""Environment variables: the folder with the ground truth and the log of the waits, and a factor on all waits."""
_TRIAL_SIZE = labeler.trial_clip().shape[1:]


def save_ground_truth(clip: AnnotatedClip, folder: Path) -> None:
    np.savez(folder / "truth.npz", rgb=clip.rgb, z=clip.depth.z, ids=clip.motion.instances)


def total_wait_s(folder: Path) -> float:
    return sum(map(float, (folder / "waits.txt").read_text().split()))


def load_networks(**arguments: Any) -> sharing.Host:
    """Replaces the labeling networks by simulated ones, and returns the real host that serves them to workers.

    The motion network and its input features have no published latency, so they get no delay.
    """
    networks = _Networks(Path(os.environ[FOLDER]))
    _replace(SeaRaft, lambda config: networks)
    _replace(moge2.MoGe2, lambda config: moge2.MoGePredictor(config, _Depth(networks)), "_load_network")
    _replace(detector, lambda *_: networks.detect)
    _replace(segmenter, lambda *_: networks.segment)
    load = evidence._load_network.__wrapped__
    evidence._load_network = sharing.shareable(functools.wraps(load)(lambda device: _once_for_each_size(load(device))))
    return worker.load_networks(**arguments)


def _once_for_each_size(predict: Callable[..., np.ndarray]) -> Callable[..., np.ndarray]:
    """Caches a network's output by the shape of the frames, since all clips of the benchmark are the same."""
    outputs: dict[tuple[int, ...], np.ndarray] = {}

    def predict_cached(rgb: np.ndarray, *others: Any) -> np.ndarray:
        if rgb.shape not in outputs:
            outputs[rgb.shape] = predict(rgb, *others)
        return outputs[rgb.shape]

    return predict_cached


def _replace(owner: Any, load: Callable[..., Any], name: str = "load") -> None:
    """Replaces a network's loader by `load`. It keeps the loader's name, by which workers request the network."""
    setattr(owner, name, sharing.shareable(functools.wraps(getattr(owner, name))(load)))


class _Networks:
    """Simulated flow, detection and segmentation networks for one known clip. Calling the object computes flow."""

    source = "simulated"

    def __init__(self, folder: Path) -> None:
        self._log = (folder / "waits.txt").open("a", buffering=1)
        with np.load(folder / "truth.npz") as truth:
            self.rgb = truth["rgb"]
            self.z = truth["z"]
            ids = truth["ids"]
        self._thumbnails = np.stack([_thumbnail(frame) for frame in self.rgb])
        at_size_of_sam = SimpleNamespace(instances=warping.resized(ids.astype(np.uint8), (256, 256), cv2.INTER_NEAREST))
        self._masks = TrueMasks(SimpleNamespace(rgb=self.rgb, motion=at_size_of_sam), {1: "car"})
        self._flows: dict[tuple[int, ...], PairFlows] = {}

    @contextlib.contextmanager
    def waiting(self, seconds: float, frame: np.ndarray) -> Iterator[None]:
        """Makes the block last as long as a network's latency, and logs it. A worker's warm-up clip is not delayed."""
        seconds *= float(os.environ[FACTOR])
        end = time.perf_counter() + seconds
        with in_network():
            yield
        if frame.shape[:2] != _TRIAL_SIZE:
            print(seconds, file=self._log)
            time.sleep(max(end - time.perf_counter(), 0))

    def number_of(self, frame: np.ndarray) -> int:
        """Returns the index of the rendered frame that looks most like a decoded one."""
        return int(np.abs(self._thumbnails - _thumbnail(frame)).sum((1, 2, 3)).argmin())

    def __call__(self, rgb: np.ndarray, pairs: np.ndarray) -> PairFlow:
        with self.waiting(SEA_RAFT_S * len(pairs) * rgb[0, ..., 0].size, rgb[0]):
            if rgb.shape not in self._flows:
                self._flows[rgb.shape] = PairFlows(rgb, Dis().load())
            flow = self._flows[rgb.shape].get(pairs)
            return PairFlow(flow=flow, uncertainty=np.full(flow.shape[:3], 0.1, np.float32))

    def detect(self, frames: np.ndarray) -> list[list[detector.Detection]]:
        with self.waiting(DETR_S * len(frames), frames[0]):
            return [self._masks.detect_in(self.rgb[self.number_of(frame)]) for frame in frames]

    def segment(self, frames: np.ndarray) -> segmenter.PredictMasks:
        """Returns a function that answers prompts with true masks. The first call for a frame has SAM's latency."""
        latencies = dict.fromkeys(range(len(frames)), SAM_S)

        def predict_masks(k: int, prompts: np.ndarray) -> segmenter.Masks:
            with self.waiting(latencies.pop(k, 0.0), frames[k]):
                return self._masks(self.rgb)(self.number_of(frames[k]), prompts)

        return predict_masks


class _Depth(torch.nn.Module):
    """A simulated MoGe-2 that returns distorted ground truth for one frame at a time, after the real latency."""

    def __init__(self, networks: _Networks) -> None:
        super().__init__()
        self._networks, self._of_size, self._answer = (
            networks,
            functools.cache(self._build),
            functools.cache(self._predict),
        )

    def forward(self, image: torch.Tensor, num_tokens: int, *, normals: bool) -> Any:
        (frame,) = image.permute(0, 2, 3, 1).numpy()
        with self._networks.waiting(MOGE_S, frame):
            return self._answer(frame.shape[:2], self._networks.number_of(255 * frame))

    def _build(self, size: tuple[int, int]) -> tuple[StandIn, torch.Tensor]:
        rgb, z = (warping.resized(frames, size) for frames in (self._networks.rgb, self._networks.z))
        return StandIn(rgb, z, float(size[1])), torch.from_numpy(rgb).permute(0, 3, 1, 2)

    def _predict(self, size: tuple[int, int], number: int) -> Any:
        net, frames = self._of_size(size)
        return net(frames[number : number + 1] / 255, 0)


def _thumbnail(frame: np.ndarray) -> np.ndarray:
    return cv2.resize(frame, (48, 32)).astype(np.float32)
