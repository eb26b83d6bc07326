"""Law: with any augmentation, a sample is a function of its position. Caches, workers, ranks and a resume change none.

The expected sample is made by hand from the stored clip. Clips of 17 frames have three windows of 9.
"""

from collections import Counter
from dataclasses import replace
from functools import cache

import pyarrow.parquet as pq
import pytest
import torch

from tests.support.training import examples
from tests.support.training.augmentations import Darken, WithDarken
from worldreel.shared import shards
from worldreel.train.config import Joint, Reading, Size
from worldreel.train.data import reader, sample, targets
from worldreel.train.data.latent_cache import LatentCache, LatentWriter
from worldreel.train.data.stream import Stream
from worldreel.train.encoding import latents
from worldreel.train.inputs.mirror import Mirror
from worldreel.train.stages.clean_latents import encode_clean_latent

SIZE = Size(frames=9, height=16, width=32)
BATCH, STEPS = 2, 12
LABELS = ("key_depth", "world_from_cam", "intrinsics", "dynamic", "scene_flow", "across_weight", "scale")


@pytest.fixture(scope="module")
def stream(root):
    """Two clips, so that each comes back often."""
    augmentations = WithDarken(mirror=Mirror(), darken=Darken(probability=0.6))
    table = pq.read_table(root / "selection.parquet").slice(2, 2)
    splits = ("train", "validation")
    return Stream(table, batch=BATCH, sizes=[SIZE], splits=splits, augmentations=augmentations, motion_words=0.5)


@pytest.fixture(scope="module")
def by_hand(root, stream):
    """Returns a function that builds the expected batch and latents for a sample, without the data loader."""
    models = examples.built()

    @cache
    def make(position):
        sampled = stream[position]
        clip = shards.read_clip(root, stream.row(sampled)).cut(sampled.start, sampled.start + SIZE.frames - 1)
        caption = sampled.motion_prompt or sample.prompt(clip.caption, clip.fps)
        for variant in sampled.variants:
            clip = variant.augmentation(clip, variant.number)
            caption = variant.augmentation.reword(caption, variant.number)
        batch = sample.collate([targets.from_clip(clip, SIZE.frames, SIZE.height, SIZE.width)])
        return replace(batch, captions=(caption,)), latents.encode_batch(models.vae, batch, models.config.latent)

    return make


def read(root, stream, config, *, first=0, rank=0, world=1, cached=None):
    steps = {"first_step": first, "last_step": STEPS}
    config = Reading(**{"workers": 0, "threads": 1, "ahead": 1} | config)
    samples = reader.Samples(
        stream, str(root), [Joint()], config, **steps, micro_batch=1, rank=rank, world=world, latents=cached
    )
    return [(loaded.positions[0], loaded.batch) for loaded in reader.batches(samples)]


def assert_same_labels(actual, expected):
    assert actual.captions == expected.captions
    for name in LABELS:
        assert torch.equal(getattr(actual, name), getattr(expected, name)), name


def test_stream_covers_all_start_frames_and_augmentation_variants(stream):
    samples = [stream[position] for position in range(BATCH * STEPS)]

    assert {sampled.start for sampled in samples} == {0, 4, 8}
    assert len({sampled.window for sampled in samples}) < len(samples)
    counts = Counter((variant.name, variant.number) for sampled in samples for variant in sampled.variants)
    assert counts["mirror", 0] == len(samples) / 2
    assert all(4 <= counts["darken", number] <= 6 for number in range(3))


WAYS = {
    "memory": ({"memory_gb": 1}, {}),
    "plain": ({}, {}),
    "a memory that fills up": ({"memory_gb": 1e-3}, {}),
    "keep": ({"keep": True}, {}),
    "workers": ({"workers": 2, "memory_gb": 1}, {}),
    "the second of two ranks": ({"memory_gb": 1}, {"rank": 1, "world": 2}),
    "a resume": ({"memory_gb": 1}, {"first": 5}),
}


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS)
def test_augmented_samples_do_not_depend_on_caching_workers_ranks_or_resuming(root, stream, by_hand, way):
    config, loader_options = WAYS[way]
    models = replace(examples.built(), clean_latents={})

    batches = read(root, stream, config, **loader_options)

    positions = range(
        loader_options.get("first", 0) * BATCH + loader_options.get("rank", 0),
        BATCH * STEPS,
        loader_options.get("world", 1),
    )
    assert [position for position, _ in batches] == list(positions)
    for position, batch in batches:
        expected, encoded = by_hand(position)
        assert_same_labels(batch, expected)
        assert torch.equal(batch.rgb, expected.rgb)
        assert torch.equal(batch.flow, expected.flow)
        assert torch.equal(encode_clean_latent(models, batch), latents.scale_latents(models.vae, encoded).geometry.mean)


@pytest.mark.slow
def test_cached_latents_of_augmented_samples_equal_freshly_encoded_ones(root, stream, by_hand, tmp_path):
    cached = LatentCache(folder=tmp_path, identity="vae")
    models = replace(examples.built(), cache=LatentWriter(cached, 1))
    for _, batch in read(root, stream, {}, cached=cached):
        models.latents(batch)
    models.cache.finish()

    for position, batch in read(root, stream, {}, cached=cached):
        expected, encoded = by_hand(position)
        assert_same_labels(batch, expected)
        assert torch.equal(batch.rgb[:, 0], expected.rgb[:, 0])
        assert torch.equal(batch.encoded.rgb_mean, encoded.rgb_mean)
        assert torch.equal(batch.encoded.geometry_mean, encoded.geometry_mean)
