"""Checks which clips each training stage samples, how losses are averaged, and how that is reported."""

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
from worldreel.shared.labels.pixel_filter import PixelFilter
from worldreel.train import stages
from worldreel.train.config import (
    LABELS,
    Decoder,
    Generator,
    ModelConfig,
    Reading,
    Size,
)
from worldreel.train.data import latent_cache, moving_pixels, reader, targets
from worldreel.train.data.noise import Noise
from worldreel.train.data.stream import Stream
from worldreel.train.losses import supervised
from worldreel.train.stages.clean_latents import encode_clean_latent

SIZE = Size(frames=9, height=48, width=64)
OPTIONS = ["duplicates=null", "splits.validation=0", "splits.test=0"]
SCORES = {"good": {}, "dancer": {"unseen_share": 0.9}, "flat": {"is_planar": 1.0}, "drawn": {"is_drawn": 1.0}}


def curated(out: Path, clips: list, *options: str) -> str:
    """Writes the clips as a dataset, runs `curate` on it with these options, and returns its folder."""
    items = [
        (clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip, dataset="a", work_key="a"))
        for clip in clips
    ]
    shards.write_shard(out / "shards", "a", items)
    select.curate(str(out), curation.curate_recipe(curation.ALL, [*OPTIONS, *options]))
    return str(out)


@pytest.fixture(scope="module")
def out(tmp_path_factory) -> str:
    """Builds a dataset of four clips with the same moving pixels, but with different usable labels.

    `curate` keeps two, one of them without scene flow along the viewing ray. The other two lack depth and cameras.
    """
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
def test_training_stage_samples_only_clips_with_the_labels_it_needs(out, stage, geometry_latent, sampled):
    stream = Stream(out, partial_clips=True).with_labels(stage.needs(ModelConfig(geometry_latent=geometry_latent)))
    assert {stream[position].clip_id for position in range(10)} == sampled


def test_sampling_prefers_frame_ranges_with_usable_depth_and_flow_even_without_scene_flow(tmp_path):
    scores = {"score_unseen_share": 0.9, "score_rigid_flow_px": 99.0, "score_rigid_flow_px@1": 99.0}
    row = curation.row("clip", annotators=dict.fromkeys(("flow", "cameras", "depth", "motion"), "x"), **scores)
    out = curation.write(tmp_path, [row])
    select.curate(out, curation.curate_recipe(curation.ALL, OPTIONS))

    stream = Stream(out, sizes=[SIZE.changed(frames=49), SIZE.changed(frames=25)], partial_clips=True)
    samples = [stream[position] for position in range(30)]

    assert {sample.start for sample in samples} == {16, 20, 24}
    assert {sample.unusable_labels for sample in samples} == {frozenset({"scene_flow"})}


@pytest.mark.slow
@pytest.mark.parametrize("micro_batch", [1, 5])
@torch.no_grad()
def test_accumulated_loss_is_the_mean_over_only_the_samples_that_have_its_labels(out, micro_batch):
    stream = Stream(out, batch=5, sizes=[SIZE.changed(height=16, width=32)], partial_clips=True)
    samples = reader.Samples(
        stream, out, [Decoder()], Reading(workers=0), first_step=0, last_step=1, micro_batch=micro_batch
    )
    models = examples.built()

    total = 0.0
    labeled_losses = []
    for loaded in map(samples.__getitem__, range(len(samples))):
        batch = loaded.batch
        noise = Noise(seed=0, positions=loaded.positions)
        total += stages.loss(Decoder(), models, batch, noise, torch.tensor(5.0))["mask"].item()
        sample_losses = supervised.mask(models.dpt(encode_clean_latent(models, batch)), batch).tolist()
        labeled_losses += [loss for loss, name in zip(sample_losses, batch.ids) if name in ("good", "dancer")]

    assert len(labeled_losses) == 3
    assert total == pytest.approx(np.mean(labeled_losses))


def parse_table(output: str) -> dict[str, list[str]]:
    cells = (re.split(r"\s{2,}", line.strip()) for line in output.splitlines())
    return {name: rest for name, *rest in cells}


@pytest.mark.slow
@pytest.mark.parametrize("command", ["curate", "train"])
def test_verbose_output_lists_the_share_of_samples_and_moving_pixels_that_each_loss_uses(out, command, tmp_path):
    options = (
        [tmp_path / "run", "--dry-run", "--verbose", "--set=partial_clips=true"]
        if command == "train"
        else ["--verbose", *(f"--set={option}" for option in OPTIONS)]
    )

    output = worldreel(command, out, *options)

    assert parse_table(output)["diffusion_rgb"] == ["generator", "100%", "100%"]
    assert parse_table(output)["diffusion_geometry"] == [
        "generator",
        "66%",
        "50%",
        "their clips were rejected by the check degenerate (50%)",
    ]
    assert parse_table(output)["scene_flow"][:3] == ["decoder", "100%", "50%"]
    assert parse_table(output)["scene_flow along the ray"][2] == "25%"
    assert "without a caption: 3 of 4" in output


@pytest.mark.slow
def test_curate_shows_no_loss_table_unless_it_is_asked_for(out):
    output = worldreel("curate", out, "--set=report.previews=1")
    assert "diffusion_rgb" not in output
    assert "diffusion_rgb" not in Path(out, "report", "index.html").read_text()


@pytest.mark.slow
def test_dry_run_names_the_pixel_filter_as_the_cause_of_unsupervised_pixels(tmp_path):
    out = curated(tmp_path / "out", [unreliable.make().clip], "pixels.min_confidence=0.9")
    assert parse_table(worldreel("train", out, tmp_path / "run", "--dry-run", "--verbose"))["depth"][3].startswith(
        "the pixel filter"
    )


@pytest.mark.slow
def test_training_saves_an_image_of_the_targets_of_its_first_samples(trained):
    image = cv2.imread(str(trained / "run" / "targets.png"))
    columns = np.array_split(image, 8, axis=1)
    assert len({column.tobytes() for column in columns}) == 8
    assert all(column.std() > 20 for column in columns)


@pytest.mark.slow
@pytest.mark.parametrize("open_clips", [ClipDataset, stream_clips])
def test_python_api_returns_the_same_per_pixel_loss_weights_as_the_trainer(open_clips, tmp_path):
    example = unreliable.make()
    out = curated(tmp_path, [example.clip], "pixels.min_confidence=0.3")

    item = next(iter(open_clips(out, labels=["depth", "motion"], weights=True)))
    batch = reader.read(Stream(out), out, LABELS, Reading(workers=0), [0]).batch

    assert torch.equal(item["depth_weight"][::4], batch.depth_weight[0])
    assert torch.equal(item["dynamic_weight"][::4], batch.dynamic_weight[0])
    assert not item["across_weight"][example.unknown[:-1]].any()
    np.testing.assert_allclose(item["depth"], example.clip.depth.z, rtol=1e-3)


def test_latent_cache_identity_changes_with_the_version_of_the_targets(monkeypatch):
    today = latent_cache.identity(examples.built().vae, "", "")
    monkeypatch.setattr(targets, "VERSION", 1)
    assert latent_cache.identity(examples.built().vae, "", "") != today


def test_counts_of_moving_pixels_are_not_reused_after_a_model_has_earned_another_weight() -> None:
    row = {"clip_id": "a", "shard": "a.tar", "work_key": "a", "parts": []}
    keys = {moving_pixels.fingerprint(row | {"untested_weight": weight}, PixelFilter()) for weight in (None, 0.0, 0.5)}
    assert len(keys) == 3
