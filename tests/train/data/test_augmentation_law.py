"""Law: with any augmentation, a sample is a function of its position. Caches, workers, ranks and a resume change none.

The expected sample is made by hand from the stored clip. Clips of 17 frames have three windows of 9.
"""

from collections import Counter
from dataclasses import replace
from functools import cache

import pyarrow.parquet as pq
import pytest
import torch

from tests.support.tiers import slow_except
from tests.support.training import examples
from tests.support.training.augmentations import Darken, WithDarken
from worldreel.shared import shards
from worldreel.train.config import Joint, Reading, Size
from worldreel.train.data import reader, sample, targets
from worldreel.train.data.latent_cache import LatentCache, LatentWriter
from worldreel.train.data.stream import Stream
from worldreel.train.encoding import latents
from worldreel.train.inputs.mirror import Mirror
from worldreel.train.step import stages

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
    """The sample at a position, and its latents; with `start`, of that window instead."""
    models = examples.built()

    @cache
    def make(position, start=None):
        draw = stream[position]
        start = draw.start if start is None else start
        clip = shards.read_clip(root, stream.row(draw)).cut(start, start + SIZE.frames - 1)
        caption = draw.motion_prompt or sample.prompt(clip.caption, clip.fps)
        for variant in draw.variants:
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


def assert_same_labels(found, expected):
    assert found.captions == expected.captions
    for name in LABELS:
        assert torch.equal(getattr(found, name), getattr(expected, name)), name


def test_the_draws_cover_windows_and_variants(stream):
    draws = [stream[position] for position in range(BATCH * STEPS)]
    assert {draw.start for draw in draws} == {0, 4, 8}
    assert len({draw.window for draw in draws}) < len(draws)
    counts = Counter((variant.name, variant.number) for draw in draws for variant in draw.variants)
    assert counts["mirror", 0] == len(draws) / 2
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


@pytest.mark.parametrize("way", slow_except(list(WAYS), "memory"))
def test_every_way_to_read_gives_the_same_samples_and_latents(root, stream, by_hand, way):
    config, place = WAYS[way]
    models = replace(examples.built(), clean_latents={})
    found = read(root, stream, config, **place)
    positions = range(place.get("first", 0) * BATCH + place.get("rank", 0), BATCH * STEPS, place.get("world", 1))
    assert [position for position, _ in found] == list(positions)
    for position, batch in found:
        expected, encoded = by_hand(position, 0) if way == "keep" else by_hand(position)
        assert_same_labels(batch, expected)
        assert torch.equal(batch.rgb, expected.rgb)
        assert torch.equal(batch.flow, expected.flow)
        assert torch.equal(stages.clean(models, batch), latents.scale_latents(models.vae, encoded).geometry.mean)


@pytest.mark.slow
def test_cached_latents_are_those_of_the_sample(root, stream, by_hand, tmp_path):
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
