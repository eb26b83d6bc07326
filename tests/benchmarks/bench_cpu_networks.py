"""CPU seconds a frame of the networks, as published and as tuned: `python tests/benchmarks/bench_cpu_networks.py [VIDEO]`.

One thread, and the first frame of the video at the size of a clip; without a video, a rendered frame. The first call is not
counted. The last column is the mean change of the output, relative to its mean size. MoGe-2 has weights by formula; the others
download theirs.
"""

import argparse
import time
from collections.abc import Callable
from dataclasses import dataclass

import cv2
import numpy as np
import torch
from torch import Tensor

from tests.support import scene
from tests.support.networks import filling
from worldreel.annotate.depth.moge2 import MoGe2 as MoGe2Options
from worldreel.annotate.depth.transformers import ZOE_DEPTH
from worldreel.annotate.ingest.options import Cut
from worldreel.annotate.instances import detector, segmenter
from worldreel.annotate.networks import weights
from worldreel.annotate.networks.cpu import zoedepth
from worldreel.annotate.networks.detr import Detr
from worldreel.annotate.networks.moge2 import MoGe2
from worldreel.annotate.networks.sam2 import Sam2
from worldreel.pipelines.engine.workers import heap
from worldreel.shared import video


@dataclass(frozen=True, kw_only=True)
class Case:
    published: Callable[[], Tensor]
    tune: Callable[[], None]
    tuned: Callable[[], Tensor]


def zoe_depth(rgb: np.ndarray) -> Case:
    from transformers import AutoImageProcessor, AutoModelForDepthEstimation

    processor = AutoImageProcessor.from_pretrained(ZOE_DEPTH.source)
    net = AutoModelForDepthEstimation.from_pretrained(ZOE_DEPTH.source)
    return Case(
        published=lambda: zoedepth.predict(net, processor, rgb[None]).depth,
        tune=lambda: zoedepth.tune_for_cpu(net),
        tuned=lambda: zoedepth.predict_small(net, processor, rgb[None]).depth,
    )


def moge(rgb: np.ndarray) -> Case:
    net = MoGe2("S")
    net.load_checkpoint(filling.state(net)).to(memory_format=torch.channels_last)

    def run() -> Tensor:
        return net(_image(rgb), MoGe2Options().num_tokens, normals=False)[0]

    def tune() -> None:
        net.to(memory_format=torch.contiguous_format).tune_for_cpu()

    return Case(published=run, tune=tune, tuned=run)


def detr(rgb: np.ndarray) -> Case:
    from transformers import DetrImageProcessor

    net = Detr().load_checkpoint(weights.get(detector.default_weights())).eval()
    side = detector.SHORT_SIDE_ON_CPU_PX
    processor = DetrImageProcessor(size={"shortest_edge": side, "longest_edge": 2 * side})

    def run() -> Tensor:
        return net.model(**processor(images=[rgb], return_tensors="pt")).logits.softmax(-1)

    return Case(published=run, tune=net.tune_for_cpu, tuned=run)


def sam(rgb: np.ndarray) -> Case:
    net = Sam2("tiny", segmenter.SIZE_ON_CPU_PX).load_checkpoint(weights.get(segmenter.weights_of("tiny"))).eval()

    def run() -> Tensor:
        return net(net.embed(_image(rgb)), torch.tensor([(0.3, 0.3, 0.7, 0.7)]))[0]

    return Case(published=run, tune=net.tune_for_cpu, tuned=run)


def _image(rgb: np.ndarray) -> Tensor:
    return torch.tensor(rgb).permute(2, 0, 1)[None] / 255


def measure(run: Callable[[], Tensor], repeats: int) -> tuple[float, Tensor]:
    """The fewest CPU seconds of a call, and its output."""
    output = run()
    seconds = []
    for _ in range(repeats):
        began = time.process_time()
        run()
        seconds.append(time.process_time() - began)
    return min(seconds), output


@torch.no_grad()
def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("video", nargs="?")
    parser.add_argument("--repeats", type=int, default=2)
    asked = parser.parse_args()
    cut = Cut()
    torch.set_num_threads(1)
    heap.keep()  # as a worker does
    if asked.video:
        _, rgb = next(iter(video.frames(video.probe(asked.video))))
        rgb = cv2.resize(rgb, (cut.width, cut.height), interpolation=cv2.INTER_AREA)
    else:
        rgb = scene.clip("lateral", frames=1, height=cut.height, width=cut.width, focal=float(cut.width)).rgb[0]
    print(f"{'network':<22}{'published':>10}{'tuned':>8}{'ratio':>8}{'change':>9}")
    for name, build in {"ZoeDepth": zoe_depth, "MoGe-2 S": moge, "DETR": detr, "SAM 2.1 tiny, one box": sam}.items():
        case = build(rgb)
        before, expected = measure(case.published, asked.repeats)
        case.tune()
        after, found = measure(case.tuned, asked.repeats)
        change = (found - expected).abs().mean() / expected.abs().mean()
        print(f"{name:<22}{before:>10.2f}{after:>8.2f}{after / before:>8.2f}{change:>9.4f}", flush=True)


if __name__ == "__main__":
    main()
