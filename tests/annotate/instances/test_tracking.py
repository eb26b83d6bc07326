"""Instances: where SAM is prompted, which masks are taken, and one ID for each object through the clip."""

from dataclasses import replace
from pathlib import Path

import cv2
import numpy as np
import pytest

from tests.support import scene
from tests.support.labeling import runner
from tests.support.networks.true_masks import TrueMasks
from worldreel.annotate.flow.dis import Dis
from worldreel.annotate.instances import detector, prompts, segmenter
from worldreel.annotate.instances.detection import DetectInstances
from worldreel.annotate.instances.tracking import iou
from worldreel.annotate.networks import weights
from worldreel.shared.clip import AnnotatedClip, Flow, Instances, Motion
from worldreel.shared.errors import InputError

GRID = (60, 80)


def disk(u: float, v: float, radius: float, shape: tuple[int, int] = GRID) -> np.ndarray:
    rows, columns = np.mgrid[: shape[0], : shape[1]]
    return np.hypot(columns - u, rows - v) < radius


def detected(clip: AnnotatedClip, masks: TrueMasks, detect: detector.Detect | None = None) -> Instances:
    stage = DetectInstances(detect=detect or masks.detect, segment=masks, every=4, long_side_px=384, source="truth")
    return stage(clip, Dis().load()).instances


def test_dense_keyframes_outvote_a_part_that_one_frame_loses() -> None:
    clip = scene.clip("lateral", frames=7, height=96, width=128, focal=120.0)
    box = clip.motion.dynamic
    told = clip.motion.instances.copy()
    told[3, : int(np.nonzero(box[3])[0].mean())] = 0
    masks = TrueMasks(clip.with_(motion=replace(clip.motion, instances=told)), {1: "person"})
    ids = DetectInstances(detect=masks.detect, segment=masks, every=1, long_side_px=384, source="truth")(
        clip, Dis().load()
    ).instances.ids
    assert iou(ids[3] == 1, box[3]) > 0.9


def test_every_region_is_prompted_and_a_large_one_more_than_once() -> None:
    small = disk(10, 10, 5)
    large = disk(50, 35, 9)
    points = prompts.points(small | large) * (80, 60)
    assert all((small | large)[int(v), int(u)] for u, v in points)
    assert 1 <= sum(u < 20 for u, _ in points) < sum(u > 20 for u, _ in points)
    assert not len(prompts.points(np.zeros(GRID, bool)))


def test_the_mask_of_what_moves_is_taken_whole_and_nothing_else() -> None:
    """A third of it shows no evidence, and some of the wall beside it does."""
    whole = disk(40, 30, 12)
    wall = disk(60, 30, 12) & ~disk(40, 30, 12)
    moves = disk(45, 30, 12).astype(np.float32)
    masks = [(mask, 0.9) for mask in (disk(44, 30, 4), wall, whole)]
    assert prompts.chosen(masks, moves, np.zeros_like(whole)) == [2]
    assert prompts.chosen(masks, moves, whole) == []


def test_water_is_no_object_but_an_arm_that_reaches_in_is() -> None:
    odds = np.full((1, *GRID), -3, np.float32)
    odds[0, 45:] = odds[0, 10:20, :30] = 3
    left = prompts.without_stuff(odds, np.zeros(odds.shape, bool))[0] > 0
    assert left[10:20, :30].all()
    assert not left[45:].any()


def test_instances_keep_their_ids_where_flow_loses_them_and_while_they_are_hidden() -> None:
    """A red disk passes behind a blue one, which hides it in the middle keyframe; a green one is new. Flow says nothing."""
    true = np.zeros((17, *GRID), np.int32)
    for t, frame in enumerate(true):
        frame[disk(22 + 2.25 * t, 30, 5)] = 1
        frame[disk(40, 30, 6)] = 2
    true[14:, disk(16, 30, 6)] = 3
    rgb = np.array([(120, 120, 120), (200, 40, 40), (40, 40, 200), (40, 200, 40)], np.uint8)[true]
    none = np.zeros((16, *GRID, 2), np.float32)
    labels = {
        "flow": Flow(forward=none, backward=none, source="lost"),
        "motion": Motion.of_masks(true > 0, "", instances=true),
    }
    clip = AnnotatedClip(id="disks", rgb=rgb, fps=8.0, source="disks", frames=np.arange(17), **labels)
    found = detected(clip, TrueMasks(clip, {1: "cat", 2: "car", 3: "dog"}))
    assert found.classes == ("cat", "car", "dog")
    assert (found.ids[::4] == true[::4]).all()


def test_a_detection_that_is_missed_is_bridged_and_an_uncertain_one_begins_nothing() -> None:
    clip = scene.clip("lateral", frames=13, height=96, width=128, focal=120.0)
    masks = TrueMasks(clip, {1: "person"})

    def only_once(rgb: np.ndarray, score: float) -> list[detector.Detection]:
        (one,) = masks.detect_in(rgb)
        return [detector.Detection(box=one.box, name=one.name, score=score)] * 2 if (rgb == clip.rgb[4]).all() else []

    found = detected(clip, masks, lambda frames: [only_once(rgb, 0.99) for rgb in frames])
    assert found.classes == ("person",)
    assert min(iou(ids == 1, true) for ids, true in zip(found.ids, clip.motion.dynamic)) > 0.9
    assert not detected(clip, masks, lambda frames: [only_once(rgb, 0.6) for rgb in frames]).ids.any()


def test_missing_weights_are_reported_with_the_way_without_them() -> None:
    with pytest.raises(InputError, match=r"SAM 2.1 tiny: not on this machine.*set motion.objects=none"):
        runner("motion.objects=sam2")
    with pytest.raises(InputError, match=r"motion.detector=\S+: cannot be loaded .*set motion.detector=null"):
        detector.load(detector.DEFAULT, "cpu")


@pytest.mark.parametrize(("names", "found"), [(["Person"], {"person"}), (["chair"], None)])
def test_any_detection_model_of_transformers_is_loaded_by_name(
    tmp_path: Path, names: list[str], found: set | None
) -> None:
    import torch
    from transformers import YolosConfig, YolosForObjectDetection, YolosImageProcessor

    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1, "intermediate_size": 8}
    net = YolosForObjectDetection(YolosConfig(**sizes, num_detection_tokens=3, id2label=dict(enumerate(names))))
    net.class_labels_classifier.layers[-1].bias.data = torch.tensor([5.0, 0.0])
    net.save_pretrained(tmp_path)
    YolosImageProcessor(size={"shortest_edge": 32, "longest_edge": 64}).save_pretrained(tmp_path)
    if found is None:
        with pytest.raises(InputError, match="knows no class that can move"):
            detector.load(str(tmp_path), "cpu")
        return
    (detections,) = detector.load(str(tmp_path), "cpu")(scene.tiny().rgb[:1])
    assert {one.name for one in detections} == found
    assert all(0 <= one.box[0] < one.box[2] <= 1 for one in detections)


@pytest.fixture
def published(monkeypatch: pytest.MonkeyPatch) -> None:
    """The published weights from the user's cache of the hub. No test reaches the hub itself."""
    from huggingface_hub import constants, hf_hub_download

    def find(network: weights.Network) -> Path:
        try:
            cache = constants.default_cache_path
            return Path(hf_hub_download(network.source, network.file, revision=network.revision, cache_dir=cache))
        except Exception as error:  # offline, or a hub that has it no longer
            pytest.skip(f"{network.source} cannot be had: {str(error)[:100]}")

    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    monkeypatch.setattr(weights, "find", find)


@pytest.mark.release
@pytest.mark.parametrize("prompt", [(0.625, 0.5), (0.46, 0.28, 0.79, 0.72)], ids=["point", "box"])
def test_sam_finds_the_boundary_of_an_object(published: None, prompt: tuple[float, ...]) -> None:
    ball = disk(100, 60, 25, (120, 160))
    rng = np.random.default_rng(0)
    frame = np.where(ball[..., None], (200, 60, 40), (90, 120, 90)) + rng.normal(0, 5, (120, 160, 3))
    found = segmenter.load("tiny", "cpu")(frame[None].clip(0, 255).astype(np.uint8))(0, np.float32([prompt]))
    assert max(iou(cv2.resize(logits, (160, 120)) > 0, ball) for logits in found.logits[0]) > 0.95


@pytest.mark.release
def test_the_default_detector_finds_the_traffic_in_the_demos_video(published: None) -> None:
    from worldreel.pipelines.demo.footage import STREET
    from worldreel.shared import video

    frames = [rgb for number, rgb in video.frames(video.probe(str(STREET.locate()))) if number in (45, 200)]
    detect = detector.load(detector.DEFAULT, "cpu")
    names = {one.name for found in detect(np.stack(frames)) for one in found if one.score > 0.9}
    assert {"person", "car", "bicycle"} <= names
