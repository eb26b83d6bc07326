"""Each built-in network gives on a GPU what it gives on a CPU, also when the memory is too small for its batches."""

import json
from collections import defaultdict
from functools import partial

import numpy as np
import pytest
import torch

from tests.support import scene
from tests.support.command import KNOWN_FOCAL, refusal, worldreel
from tests.support.gpu import card
from tests.support.gpu.card import needs_gpu
from tests.support.networks import tiny_networks, tiny_workers
from worldreel.annotate.depth.geometry_crafter import GeometryCrafter
from worldreel.annotate.depth.moge2 import MoGe2
from worldreel.annotate.flow.retrying import RetryingFlow
from worldreel.annotate.flow.sea_raft import SeaRaft
from worldreel.annotate.instances import detector, segmenter
from worldreel.annotate.networks import sharing
from worldreel.annotate.networks.sam2 import Sam2
from worldreel.annotate.networks.sharing import NoFlow
from worldreel.pipelines.recipes import ANNOTATE
from worldreel.shared import shards
from worldreel.shared.shards import codecs

pytestmark = pytest.mark.filterwarnings("default")  # of another build of torch
POINTS = np.random.default_rng(0).random((16, 2), np.float32)


@pytest.fixture(scope="module")
def clip(tmp_path_factory):
    """Four frames, and tiny networks to label them."""
    recipe = ANNOTATE["light"].changed(flow=SeaRaft(variant="S"))
    with pytest.MonkeyPatch.context() as patch:
        folder = tmp_path_factory.mktemp("weights")
        for depth in (MoGe2(), GeometryCrafter()):
            tiny_networks.install(recipe.changed(depth=depth), folder, patch)
        patch.setattr(segmenter, "SIZE_ON_CPU_PX", segmenter.SIZE_PX)
        patch.setattr("worldreel.annotate.networks.cpu.int8.is_fast", lambda: False)
        yield scene.clip("lateral", frames=4, height=64, width=96, focal=90.0)


def flow(gpus):
    model = RetryingFlow(SeaRaft(variant="S", gpus=gpus).load())
    pairs = np.array([(0, 1), (1, 0), (1, 2), (2, 3)])
    return lambda clip: model(clip.rgb, pairs).flow


def moge2(gpus):
    predict = MoGe2(gpus=gpus, num_tokens=400, frames_at_once=2)._load_network()
    return lambda clip: np.stack([frame.z for frame in predict(clip.rgb[:2])])


def masks(gpus):
    segment = segmenter.load("tiny", "cuda" if gpus else "cpu")
    return lambda clip: segment(clip.rgb[:3])(2, POINTS).logits


def geometry_crafter(gpus):
    model = GeometryCrafter(gpus=gpus, accept_licence=True, precision="float16" if gpus else "float32").load()
    return lambda clip: model(clip, NoFlow()).raw_depth.z


def error(found, expected):
    return np.abs(found - expected).mean() / np.abs(expected).mean()


@needs_gpu
@pytest.mark.parametrize("load", [flow, moge2, masks, pytest.param(geometry_crafter, marks=pytest.mark.release)])
def test_a_network_agrees_with_the_cpu_also_when_memory_is_short(clip, load):
    expected = load(0)(clip)
    run = load(1)
    assert error(run(clip), expected) < 0.03
    if card.IS_SIMULATED and load is not geometry_crafter:
        with card.memory() as memory:
            run(clip)
            needed = memory.peak - memory.now
        with card.memory(free=0.9 * needed):
            assert error(run(clip), expected) < 0.03


@needs_gpu
def test_the_detector_prepares_frames_on_the_gpu_as_its_processor_does(clip):
    detect = detector.load(detector.DEFAULT, "cuda")
    expected = detect._processor(images=[clip.rgb[0][:48]], return_tensors="pt").pixel_values.numpy()
    assert error(detect._prepare(clip.rgb[:1, :48])["pixel_values"].cpu().numpy(), expected) < 0.02


@needs_gpu
def test_the_detector_finds_in_a_batch_what_it_finds_in_each_frame(clip, monkeypatch):
    monkeypatch.setattr(detector, "MIN_SCORE", 0.0)
    detect = detector.load(detector.DEFAULT, "cuda")
    detect._classes = defaultdict(lambda: "person")
    frames = np.stack((clip.rgb[0], 255 - clip.rgb[0]))
    alone = np.array([[one.score for one in detect(frame[None])[0]] for frame in frames])
    together = np.array([[one.score for one in found] for found in detect(frames)])
    assert error(together, alone) < 0.1 * error(together[::-1], alone)


@needs_gpu
def test_workers_on_one_gpu_embed_each_frame_once_and_leave_nothing_there(clip, monkeypatch):
    """All workers go through their first stage before any begins its second."""
    batches = []
    embed = Sam2.embed
    monkeypatch.setattr(Sam2, "embed", lambda net, images: batches.append(len(images)) or embed(net, images))
    monkeypatch.setattr(segmenter, "FRAMES_AT_ONCE", 2)
    motion = ANNOTATE["open"].motion
    host = sharing.Host()
    with sharing.loading_through(host):
        motion._load_segment()
    workers = []
    for number in range(14):
        with sharing.loading_through(sharing.Client(partial(host, number))):
            workers.append(motion._load_segment())

    def ask(worker, shift, k):
        return worker(np.roll(clip.rgb[:2], shift, axis=2))(k, POINTS[:1]).logits

    alone = ask(workers[0], 5, 1)
    held = torch.cuda.memory_allocated()
    batches.clear()
    for k in (0, 1):
        found = [ask(worker, number, k) for number, worker in enumerate(workers)]
    assert batches == [2] * len(workers)
    assert torch.cuda.memory_allocated() == held
    assert np.array_equal(found[5], alone)
    assert not np.array_equal(found[0], alone)


@needs_gpu
def test_a_decoder_that_runs_out_of_memory_takes_fewer_frames_and_says_so(clip):
    model = GeometryCrafter(gpus=1, accept_licence=True).load()
    with card.memory():
        assert model(clip, NoFlow()).raw_depth.source == "geometry-crafter-determ"
    vae = model._networks["pointmap_vae"]
    decode = vae.decode

    def decode_in_little_memory(latents):
        with card.memory(free=1e9 if len(latents) <= 2 else 0):
            return decode(latents)

    vae.decode = decode_in_little_memory
    assert model(clip, NoFlow()).raw_depth.source == "geometry-crafter-determ(decode_chunk=2)"


@pytest.fixture
def annotate(tmp_path):
    """The arguments that label one small video with `open`."""
    rgb = scene.clip("lateral", frames=5, height=64, width=96, focal=90.0).rgb
    (tmp_path / "a.mp4").write_bytes(codecs.encode_rgb(rgb, 8.0))
    sizes = [f"--set=cut.{option}" for option in ("frames=5", "min_frames=5", "height=64", "width=96")]
    with tiny_workers.installed(tmp_path) as options:
        yield ["annotate", tmp_path / "a.mp4", tmp_path / "out", "--recipe=open", KNOWN_FOCAL, *sizes, *options]


@needs_gpu
def test_open_labels_a_clip_through_a_network_process(annotate, tmp_path):
    worldreel(*annotate, "--set=fleet.workers=1", "--set=depth.every=4", "--set=motion.every=4")
    (clip,) = shards.read_clips(tmp_path / "out/shards")
    assert (clip.flow.source, clip.caption) == ("sea-raft-s", "word word")
    events = map(json.loads, (tmp_path / "out/journal.jsonl").read_text().splitlines())
    (shared,) = (event["network_wall"] for event in events if "network_wall" in event)
    assert {"flow", "depth", "instances", "caption"} <= shared.keys()


@needs_gpu
def test_a_recipe_that_cannot_fit_is_refused_before_a_network_is_loaded(annotate):
    with card.memory(free=2**30) as memory:
        said = refusal(*annotate, "--inline", "--set=depth={kind: geometry_crafter, accept_licence: true}")
        assert memory.peak <= memory.now + 2**20
    assert "for the weights of depth" in said
    assert "set depth.low_memory=true" in said
