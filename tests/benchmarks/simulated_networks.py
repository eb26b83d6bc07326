"""The networks of `open` on a simulated GPU, for `bench_overlap.py`. Only their forward passes are replaced.

A forward pass occupies the device for its latency, and uses no core. The code around it is the real one, and copies in
main memory stand for the transfers to and from the device. The outputs come from the ground truth of one synthetic
clip, and flow from DIS. They are computed when that clip is recorded, and looked up when it is replayed.

The simulation leaves out that Python must launch each kernel, and gives the small motion network no time. On the other
hand, the host pays about 0.1 s a clip for subsampling MoGe-2's points, which a real GPU does itself.
"""

import functools
import math
import os
import pickle
import threading
import time
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import cv2
import numpy as np
import pytest
import torch
import transformers

from tests.benchmarks.replayed_worker import FOLDER
from tests.support.networks import tiny_networks
from tests.support.networks.stand_in import StandIn
from tests.support.networks.true_masks import TrueMasks
from worldreel.annotate.depth import moge2
from worldreel.annotate.flow import sea_raft, warping
from worldreel.annotate.flow.dis import Dis
from worldreel.annotate.instances import detector, segmenter
from worldreel.annotate.motion import evidence
from worldreel.annotate.motion import options as motion_options
from worldreel.annotate.networks import sharing
from worldreel.annotate.text import transformers as captioner
from worldreel.pipelines.annotate import worker
from worldreel.pipelines.recipes import AnnotateRecipe, annotate_recipe
from worldreel.shared.clip import AnnotatedClip


@dataclass(frozen=True, kw_only=True)
class Latencies:
    """The seconds that the device takes for one pair of frames in `flow`, and for one frame in the other networks."""

    flow: float
    depth: float
    detector: float
    segmenter: float


LATENCIES = {
    "cautious": Latencies(
        flow=0.071 * (480 * 720) / (540 * 960),  # SEA-RAFT M at 540x960 on an RTX 3090 (arXiv 2405.14793)
        depth=0.060,  # ViT-L in float16 on an A100 or an RTX 3090 (README of microsoft/MoGe)
        detector=0.036,  # `inf_time` of DETR R50 (README of facebookresearch/detr)
        segmenter=1 / 91.2,  # SAM 2.1 tiny on an A100 (README of facebookresearch/sam2)
    ),
    "hopeful": Latencies(flow=1.05 / 96, depth=1.2 / 49, detector=0.46 / 13, segmenter=0.14 / 13),
}
"""The cautious ones are published. The hopeful ones assume that flow and depth reach 35 % of an A100's peak."""
CAPTION_SECONDS, CAPTIONS_AT_ONCE = 1.6, 8
"""The assumed time for a batch of captions, and the most captions that it holds."""

TIMES, FACTOR = "SIMULATION_TIMES", "SIMULATION_FACTOR"
"""Environment variables: a key of `LATENCIES`, and a factor on its latencies."""
_EMBEDDING_BYTES = 16 << 20
_MASK_SIZE = (256, 256)


class Device:
    """A simulated GPU. It runs one forward pass at a time, and logs when each began and ended."""

    def __init__(self, log: Path, latencies: Latencies, factor: float, caption_seconds: float) -> None:
        self._log = log
        self._seconds = {name: factor * seconds for name, seconds in vars(latencies).items()}
        self._seconds["caption"] = caption_seconds
        self._lock = threading.Lock()

    @contextmanager
    def running(self, network: str, count: int) -> Iterator[None]:
        """Makes the block last as long as a network takes for `count` frames, pairs or batches of captions."""
        with self._lock:
            began = time.time()
            ended = began + count * self._seconds[network]
            with self._log.open("a") as log:
                print(network, began, ended, count, file=log)
            yield
            time.sleep(max(ended - time.time(), 0))


@dataclass(frozen=True)
class Pass:
    """One line of a device's log."""

    network: str
    began: float
    ended: float
    count: int

    def seconds_between(self, began: float, ended: float) -> float:
        return max(min(self.ended, ended) - max(self.began, began), 0.0)


def read_passes(log: Path) -> list[Pass]:
    lines = map(str.split, log.read_text().splitlines())
    return [Pass(network, float(began), float(ended), int(count)) for network, began, ended, count in lines]


class Outputs:
    """The networks' outputs for one synthetic clip. Each is computed once, and a pickled copy only looks them up."""

    def __init__(self, truth: AnnotatedClip) -> None:
        self._known: dict[Hashable, Any] = {}
        self._numbers = {_fingerprint(frame): number for number, frame in enumerate(truth.rgb)}
        self._rgb = truth.rgb
        self._depth = StandIn(truth.rgb, truth.depth.z, float(truth.cameras.intrinsics[0, 0]))
        ids = warping.resized(truth.motion.instances.astype(np.uint8), _MASK_SIZE, cv2.INTER_NEAREST)
        self._masks = TrueMasks(SimpleNamespace(rgb=truth.rgb, motion=SimpleNamespace(instances=ids)), {1: "car"})

    def __getstate__(self) -> dict[str, Any]:
        return {"_known": self._known, "_numbers": self._numbers}

    def once(self, key: Hashable, compute: Callable[[], Any]) -> Any:
        if key not in self._known:
            self._known[key] = compute()
        return self._known[key]

    def number_of(self, frame: np.ndarray) -> int:
        return self._numbers[_fingerprint(frame)]

    def flow(self, rgb: np.ndarray, pairs: np.ndarray) -> list[np.ndarray]:
        def compute() -> list[np.ndarray]:
            flow = Dis().load()(rgb, pairs).flow
            return [flow, np.full(flow.shape[:3], 0.1, np.float32)]

        return self.once(("flow", rgb.shape, pairs.tobytes()), compute)

    def depth(self, rgb: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        def compute() -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
            points, _, mask, scale = self._depth(rgb.permute(0, 3, 1, 2) / 255, 0)
            return points, mask > 0, scale

        return self.once(("depth", *map(self.number_of, rgb.numpy())), compute)

    def detections(self, frame: np.ndarray) -> list[detector.Detection]:
        return self.once(("detections", self.number_of(frame)), lambda: self._masks.detect_in(frame))

    def masks(self, number: int, prompts: np.ndarray) -> list[np.ndarray]:
        """Returns the logits and the quality of SAM's masks: three for each point, or one for each box."""

        def compute() -> list[np.ndarray]:
            masks = self._masks.segment_in(self._rgb[number], prompts)
            return [array.repeat(3 if prompts.shape[1] == 2 else 1, axis=1) for array in (masks.logits, masks.quality)]

        return self.once(("masks", number, prompts.tobytes()), compute)


def _fingerprint(frame: np.ndarray) -> bytes:
    return frame[::16, ::16].tobytes()


class _Flow(sea_raft.LoadedSeaRaft):
    def __init__(self, device: Device, outputs: Outputs) -> None:
        self.source = self._name = "simulated"
        self._simulated = device
        self._outputs = outputs

    def _predict(self, rgb: np.ndarray, pairs: np.ndarray) -> list[np.ndarray]:
        torch.tensor(rgb)  # the upload; the downloads overlap with the next pairs
        with self._simulated.running("flow", len(pairs)):
            return self._outputs.flow(rgb, pairs)


class _Depth(moge2.MoGePredictor):
    def __init__(self, config: moge2.MoGe2, device: Device, outputs: Outputs) -> None:
        super().__init__(config, torch.nn.Identity())
        self._simulated = device
        self._outputs = outputs

    def _run(self, rgb: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        with self._simulated.running("depth", len(rgb)):
            return self._outputs.depth(rgb)


class _Segmenter(segmenter.Segmenter):
    def __init__(self, device: Device, outputs: Outputs) -> None:
        super().__init__("simulated", torch.nn.Identity(), "cpu")
        self._device = "cpu:0"  # only the name "cpu" selects the code for a CPU
        self._frames_at_once = segmenter.FRAMES_AT_ONCE
        self._simulated = device
        self._outputs = outputs
        self._embedding = torch.ones(_EMBEDDING_BYTES, dtype=torch.uint8)

    def _embed(self, rgb: np.ndarray) -> list[torch.Tensor]:
        """Returns the frames' numbers in place of their embeddings, which would take 200 MB for each worker."""
        torch.tensor(rgb)  # the upload
        with self._simulated.running("segmenter", len(rgb)):
            numbers = torch.tensor([self._outputs.number_of(frame) for frame in rgb])
        self._embedding.repeat(len(rgb))  # the download
        return [numbers]

    def _decode(self, levels: list[torch.Tensor], prompts: np.ndarray) -> list[np.ndarray]:
        self._embedding.clone()  # the upload
        return [array.copy() for array in self._outputs.masks(int(levels[0]), prompts)]


def install(device: Device, outputs: Outputs, patch: pytest.MonkeyPatch) -> None:
    """Makes the annotators of `open` load simulated networks."""
    load_motion_network = functools.cache(evidence._load_network.__wrapped__)

    def predict_motion(rgb: np.ndarray, cameras: Any, flow: Any, frames: list[int]) -> np.ndarray:
        return outputs.once(("motion", *frames), lambda: load_motion_network("cpu")(rgb, cameras, flow, frames))

    def detect(rgb: np.ndarray) -> list[list[detector.Detection]]:
        torch.tensor(rgb)  # the upload
        with device.running("detector", len(rgb)):
            return [outputs.detections(frame) for frame in rgb]

    def generate(_: Any, *, input_ids: torch.Tensor, **options: Any) -> torch.Tensor:
        with device.running("caption", math.ceil(len(input_ids) / CAPTIONS_AT_ONCE)):
            return torch.nn.functional.pad(input_ids, (0, 20))  # token 0 is a word

    loaders = {
        (sea_raft.SeaRaft, "load"): lambda config: _Flow(device, outputs),
        (moge2.MoGe2, "_load_network"): lambda config: _Depth(config, device, outputs),
        (detector, "load"): lambda *_: detect,
        (segmenter, "load"): lambda *_: _Segmenter(device, outputs),
        (evidence, "_load_network"): lambda *_: predict_motion,
    }
    for (owner, name), load in loaders.items():  # workers request a network by its loader's name
        patch.setattr(owner, name, sharing.shareable(functools.wraps(getattr(owner, name))(load)))
    for module in (moge2, motion_options, captioner):
        patch.setattr(module, "device_of", lambda gpus: "cpu")
    patch.setattr(transformers.Idefics3ForConditionalGeneration, "generate", generate)


def save_captioner(folder: Path) -> None:
    """Saves a tiny captioning model whose processor prepares images of SmolVLM2's size."""
    processor = transformers.Idefics3Processor.from_pretrained(tiny_networks.captioner(folder / "captioner"))
    processor.image_processor.size = {"longest_edge": 1536}
    processor.image_processor.max_image_size = {"longest_edge": 384}
    processor.save_pretrained(folder / "captioner")


def open_recipe(folder: Path) -> AnnotateRecipe:
    return annotate_recipe("open", [f"caption.model={folder / 'captioner'}"])


def load_host(folder: Path) -> sharing.Host:
    """Loads the networks of `open` as its network process does."""
    recipe = open_recipe(folder)
    stages = [stage.name for stage in recipe.plan.stages if stage.is_shareable and stage.gpus]
    return worker.load_networks(recipe=recipe.model_dump(mode="json"), stages=stages, threads=1)


def load_networks(**_: Any) -> sharing.Host:
    """Returns the real host of a network process, with simulated networks that know the recorded clip."""
    folder = Path(os.environ[FOLDER])
    device = Device(folder / "replay.log", LATENCIES[os.environ[TIMES]], float(os.environ[FACTOR]), CAPTION_SECONDS)
    with (folder / "outputs.pickle").open("rb") as file:
        install(device, pickle.load(file), pytest.MonkeyPatch())
    return load_host(folder)
