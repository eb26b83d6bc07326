"""From scores to losses: what each stage draws, how losses are averaged, and what the user is told of it."""

import re
from dataclasses import replace
from pathlib import Path

import cv2
import numpy as np
import pytest
import torch

from tests.support import curation, scene
from tests.support.command import worldreel
from tests.support.training import examples, unreliable
from worldreel import ClipDataset, stream_clips
from worldreel.curate import select
from worldreel.shared import shards
from worldreel.train.config import (
    LABELS,
    Decoder,
    Generator,
    ModelConfig,
    Reading,
    Size,
)
from worldreel.train.data import latent_cache, reader, targets
from worldreel.train.data.noise import Noise
from worldreel.train.data.stream import Stream
from worldreel.train.losses import supervised
from worldreel.train.step import stages

SIZE = Size(frames=9, height=48, width=64)
OPTIONS = ["duplicates=null", "splits.validation=0", "splits.test=0"]
SCORES = {"good": {}, "dancer": {"unseen_share": 0.9}, "flat": {"is_planar": 1.0}, "drawn": {"is_drawn": 1.0}}


def curated(out: Path, clips: list, *options: str) -> str:
    items = [
        (clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip, dataset="a", work_key="a"))
        for clip in clips
    ]
    shards.write_shard(out / "shards", "a", items)
    select.curate(str(out), curation.curate_recipe(curation.ALL, [*OPTIONS, *options]))
    return str(out)


@pytest.fixture(scope="module")
def out(tmp_path_factory) -> str:
    """Four clips with the same moving pixels. Two are kept, one of them without motion in depth; two lack depth and cameras."""
    clip = scene.tiny("many_moving")
    clip = clip.with_(motion=replace(clip.motion, key_scene_flow_valid=np.ones_like(clip.motion.key_scene_flow_valid)))
    clips = [
        clip.with_(id=name, scores=scores, caption="A room" if name == "good" else "")
        for name, scores in SCORES.items()
    ]
    return curated(tmp_path_factory.mktemp("supervision"), clips)


@pytest.mark.parametrize(
    ("stage", "geometry_latent", "sampled"),
    [(Generator(), True, set(SCORES)), (Decoder(), True, {"good", "dancer"}), (Decoder(), False, set(SCORES))],
)
def test_a_stage_samples_the_clips_that_have_its_labels(out, stage, geometry_latent, sampled):
    stream = Stream(out, partial_clips=True).with_labels(stage.needs(ModelConfig(geometry_latent=geometry_latent)))
    assert {stream[position].clip_id for position in range(10)} == sampled


def test_windows_seek_the_geometry_even_if_no_frame_has_all_labels(tmp_path):
    scores = {"score_unseen_share": 0.9, "score_rigid_flow_px": 99.0, "score_rigid_flow_px@1": 99.0}
    row = curation.row("clip", annotators=dict.fromkeys(("flow", "cameras", "depth", "motion"), "x"), **scores)
    out = curation.write(tmp_path, [row])
    select.curate(out, curation.curate_recipe(curation.ALL, OPTIONS))
    stream = Stream(out, sizes=[SIZE.changed(frames=49), SIZE.changed(frames=25)], partial_clips=True)
    draws = [stream[position] for position in range(30)]
    assert {draw.start for draw in draws} == {16, 20, 24}
    assert {draw.unusable_labels for draw in draws} == {frozenset({"scene_flow"})}


@pytest.mark.parametrize("micro_batch", [1, 5])
@torch.no_grad()
def test_a_loss_is_the_mean_over_the_samples_of_the_step_that_have_it(out, micro_batch):
    stream = Stream(out, batch=5, sizes=[SIZE.changed(height=16, width=32)], partial_clips=True)
    samples = reader.Samples(
        stream, out, [Decoder()], Reading(workers=0), first_step=0, last_step=1, micro_batch=micro_batch
    )
    models = examples.built()
    total = 0.0
    alone = []
    for loaded in map(samples.__getitem__, range(len(samples))):
        batch = loaded.batch
        total += stages.loss(Decoder(), models, batch, Noise(seed=0, positions=loaded.positions), torch.tensor(5.0))[
            "mask"
        ].item()
        each = supervised.mask(models.dpt(stages.clean(models, batch)), batch).tolist()
        alone += [loss for loss, name in zip(each, batch.ids) if name in ("good", "dancer")]
    assert len(alone) == 3
    assert total == pytest.approx(np.mean(alone))


def table(said: str) -> dict[str, list[str]]:
    cells = (re.split(r"\s{2,}", line.strip()) for line in said.splitlines())
    return {name: rest for name, *rest in cells}


@pytest.mark.parametrize("command", ["curate", "train"])
def test_the_user_is_told_what_reaches_each_loss(out, command, tmp_path):
    options = (
        [tmp_path / "run", "--dry-run", "--verbose", "--set=partial_clips=true"]
        if command == "train"
        else ["--verbose", *(f"--set={one}" for one in OPTIONS)]
    )
    said = worldreel(command, out, *options)
    assert table(said)["diffusion_rgb"] == ["generator", "100%", "100%"]
    assert table(said)["diffusion_geometry"] == [
        "generator",
        "66%",
        "50%",
        "their clips were rejected by the check degenerate (50%)",
    ]
    assert table(said)["scene_flow"][:3] == ["decoder", "100%", "50%"]
    assert table(said)["scene_flow along the ray"][2] == "25%"
    assert "without a caption: 3 of 4" in said


@pytest.mark.slow
def test_curate_leaves_the_table_to_the_report(out):
    said = worldreel("curate", out, "--set=report.previews=1")
    assert "diffusion_rgb" not in said
    assert "diffusion_rgb" in Path(out, "report", "index.html").read_text()


@pytest.mark.slow
def test_the_user_is_told_what_a_pixel_filter_costs(tmp_path):
    out = curated(tmp_path / "out", [unreliable.make().clip], "pixels.min_confidence=0.9")
    assert table(worldreel("train", out, tmp_path / "run", "--dry-run", "--verbose"))["depth"][3].startswith(
        "the pixel filter"
    )


def test_a_training_draws_its_first_samples(trained):
    image = cv2.imread(str(trained / "run" / "targets.png"))
    columns = np.array_split(image, 8, axis=1)
    assert len({column.tobytes() for column in columns}) == 8
    assert all(column.std() > 20 for column in columns)


@pytest.mark.parametrize("open_clips", [ClipDataset, stream_clips])
def test_the_api_offers_the_weights_of_the_trainer(open_clips, tmp_path):
    made = unreliable.make()
    out = curated(tmp_path, [made.clip], "pixels.min_confidence=0.3")
    item = next(iter(open_clips(out, labels=["depth", "motion"], weights=True)))
    batch = reader.read(Stream(out), out, LABELS, Reading(workers=0), [0]).batch
    assert torch.equal(item["depth_weight"][::4], batch.depth_weight[0])
    assert torch.equal(item["dynamic_weight"][::4], batch.dynamic_weight[0])
    assert not item["across_weight"][made.unknown[:-1]].any()
    np.testing.assert_allclose(item["depth"], made.clip.depth.z, rtol=1e-3)


def test_latents_of_other_targets_have_a_folder_of_their_own(monkeypatch):
    today = latent_cache.identity(examples.built().vae, "", "")
    monkeypatch.setattr(targets, "VERSION", 1)
    assert latent_cache.identity(examples.built().vae, "", "") != today
