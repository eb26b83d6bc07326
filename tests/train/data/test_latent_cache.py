"""Cached latents give bit-identical losses, and save reading the frames and the optical flow."""

import shutil
from copy import deepcopy
from dataclasses import replace

import pytest
import torch
import webdataset

from tests.support import scene
from tests.support.training import examples, ranks, runs
from worldreel.shared import files
from worldreel.shared.labels.pixel_filter import PixelFilter
from worldreel.shared.shards import codecs, members
from worldreel.train import loop, stages
from worldreel.train.config import Decoder, Generator, Joint, Parallel, Reading, SelfSupervised, Size
from worldreel.train.data import latent_cache, reader
from worldreel.train.data.latent_cache import CachedWindow, LatentCache, LatentWriter
from worldreel.train.data.noise import Noise
from worldreel.train.data.sample import Encoded
from worldreel.train.data.stream import Stream
from worldreel.train.data.window import Window
from worldreel.train.encoding.latents import encode_batch
from worldreel.train.run.monitoring.log import read

SIZE = Size(frames=9, height=32, width=48)


@pytest.fixture
def decoded(monkeypatch):
    """Records the names of the arrays that training decodes.

    It turns off the preview of the first samples, which decodes their frames even if latents are cached.
    """
    monkeypatch.setattr("worldreel.train.run.monitoring.first_samples.write", lambda *_: None)
    names = []
    decode_rgb = codecs.decode_rgb
    monkeypatch.setattr(codecs, "decode_rgb", lambda *a: names.append("rgb") or decode_rgb(*a))
    pairs = {name: (pair[0], _record_calls(names, name, pair[1])) for name, pair in members._COMPACT.items()}
    monkeypatch.setattr(members, "_COMPACT", pairs)
    return names


def _record_calls(names, name, decode):
    return lambda *args: names.append(name) or decode(*args)


@pytest.fixture
def ranges(monkeypatch):
    """Records the URI, offset and length of every ranged read."""
    reads = []
    read_up_to = files.read_up_to
    monkeypatch.setattr(files, "read_up_to", lambda *a: reads.append(a) or read_up_to(*a))
    return reads


def read_losses_and_gradient_norms(run):
    return [{k: v for k, v in r.items() if k.startswith(("loss", "grad"))} for r in read(run / "metrics.jsonl")]


def train(root, run, cache="", **changes):
    recipe = ranks.recipe(latent_cache=str(cache), **changes)
    with runs.without_export():
        assert loop.train(recipe, str(root), str(run)).finished
    return read_losses_and_gradient_norms(run)


@pytest.mark.slow
def test_cached_latents_give_identical_losses_in_all_stages_without_decoding_frames_or_flow(
    root, tmp_path, decoded, monkeypatch
):
    """It compares losses and gradient norms without a cache, while the cache is filled, and with a full cache."""
    uncached = train(root, tmp_path / "live")
    assert train(root, tmp_path / "filling", tmp_path / "cache") == uncached
    assert {"rgb", "flow.forward"} < set(decoded)

    # The third run finds all latents in the cache.
    decoded.clear()
    # validation decodes a few clips after the last step
    monkeypatch.setattr("worldreel.train.run.callbacks.validation.Validation.on_run_end", lambda _: None)
    assert train(root, tmp_path / "kept", tmp_path / "cache") == uncached
    assert len(uncached) == 3
    assert not {"rgb", "flow.forward"} & set(decoded)
    assert "motion.dynamic" in decoded  # the decoder's labels are still read


@pytest.mark.slow
def test_joint_training_reuses_latents_that_the_generator_stage_cached(root, tmp_path):
    """The stages read different labels, but their latents must be bit-identical."""
    phases = [{**phase, "steps": 1} for phase in ranks.BASE.model_dump()["phases"]]
    train(root, tmp_path / "first", tmp_path / "cache", phases=[phases[0]])
    cached_names = sorted(path.name for path in (tmp_path / "cache").glob("*/*.clip"))
    assert len(cached_names) == 4  # the batch of the step, and the next one, on which the last weights are measured

    assert train(root, tmp_path / "live", phases=[phases[2]]) == train(
        root, tmp_path / "joint", tmp_path / "cache", phases=[phases[2]]
    )
    assert sorted(path.name for path in (tmp_path / "cache").glob("*/*.clip")) == cached_names


@pytest.mark.slow
def test_partly_cached_batches_give_the_same_losses_as_uncached_ones(root, tmp_path):
    options = {
        "parallel": Parallel(activation_checkpointing="none", micro_batch=2),
        "phases": ranks.generator(2).phases,
    }
    uncached = train(root, tmp_path / "live", **options)
    assert train(root, tmp_path / "filling", tmp_path / "cache", **options) == uncached

    for path in sorted((tmp_path / "cache").glob("*/*.clip"))[::2]:
        path.write_bytes(path.read_bytes()[:-3000])  # a truncated file counts as missing
    assert train(root, tmp_path / "half", tmp_path / "cache", **options) == uncached
    assert train(root, tmp_path / "kept", tmp_path / "cache", **options) == uncached


def samples(root, stage, cache, **config):
    stream = Stream(root, batch=1, sizes=[SIZE], splits=("train", "validation"))
    config = Reading(workers=0, threads=1, ahead=1, **config)
    return reader.Samples(stream, str(root), [stage], config, first_step=0, last_step=1, micro_batch=1, latents=cache)


def fill_cache(folder, root, gates="") -> LatentCache:
    """Returns a latent cache that holds the latents of the first training sample."""
    models = examples.built()
    cache = LatentCache(folder=folder, identity=latent_cache.identity(models.vae, "options", gates))
    loaded = samples(root, Generator(), cache)[0]
    writer = LatentWriter(cache, 1.0)
    replace(models, cache=writer).latents(loaded.batch)
    writer.finish()
    return cache


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stage", "more"),
    [
        (Generator(), set()),
        (Decoder(), {"cameras.npz", "depth.wrz", "motion.dynamic.wrz", "motion.key_scene_flow.wrz",
                     "motion.key_scene_flow_valid.wrz"}),
        (SelfSupervised(), {"cameras.npz", "key_flow.forward.wrz", "key_flow.backward.wrz", "motion.dynamic.wrz"}),
    ],
    ids=lambda value: getattr(value, "kind", ""),
)  # fmt: skip
def test_loader_reads_only_metadata_and_loss_targets_if_latents_are_cached(root, tmp_path, ranges, stage, more):
    """`more` lists the tar members that the stage's losses need. The generator stage needs none."""
    cache = fill_cache(tmp_path, root)
    dataset = samples(root, stage, cache)
    ranges.clear()

    loaded = dataset[0]

    row = dataset.stream.row(dataset.stream[0])
    size_of = {part["name"]: part["size"] for part in row["parts"]}
    bytes_read = sum(length for uri, _, length in ranges if uri.endswith(".tar"))
    assert bytes_read == sum(size_of[name] for name in more) + (2 if more else 1) * size_of["json"]
    assert loaded.failures == ()
    assert loaded.batch.encoded is not None
    assert loaded.batch.rgb.shape == (1, 1, 32, 48, 3)


def test_cached_sample_has_the_same_first_frame_and_labels_as_an_uncached_one(root, tmp_path):
    uncached = samples(root, Joint(), None)[0].batch
    cached = samples(root, Joint(), fill_cache(tmp_path, root))[0].batch

    assert torch.equal(cached.rgb[:, 0], uncached.rgb[:, 0])
    for name in ("has_depth", "has_flow", "has_cameras", "weight", "points", "key_depth", "dynamic", "scene_flow"):
        assert torch.equal(getattr(cached, name), getattr(uncached, name)), name
    assert cached.captions == uncached.captions


def test_cache_key_depends_on_clip_content_start_and_size_but_not_on_the_row_number(root, tmp_path):
    models = examples.built()
    cache = LatentCache(folder=tmp_path, identity=latent_cache.identity(models.vae, "options", "gates"))
    window = Window(row=0, start=4, size=SIZE)

    name = cache.name("clip", {"json": b"abc"}, window)

    assert name == cache.name("clip", {"json": b"abc"}, replace(window, row=1))
    assert name != cache.name("clip", {"json": b"abd"}, window)
    assert name != cache.name("clip", {"json": b"abc"}, replace(window, start=8))
    assert name != cache.name("clip", {"json": b"abc"}, replace(window, size=Size(frames=9, height=48, width=32)))


def test_cache_identity_depends_on_vae_weights_precision_options_and_pixel_filter():
    models = examples.built()

    identities = {
        latent_cache.identity(vae, config, repr(pixel_filter))
        for vae in (models.vae, _perturb_one_weight(models.vae), _to_bfloat16(models.vae))
        for config in ("a", "b")
        for pixel_filter in (PixelFilter(), PixelFilter(edge_px=2.0))
    }

    assert len(identities) == 12


def _to_bfloat16(vae):
    return deepcopy(vae).bfloat16()


def _perturb_one_weight(vae):
    other = deepcopy(vae)
    with torch.no_grad():
        next(other.parameters()).view(-1)[0] += 1e-3
    return other


@pytest.mark.slow
def test_bfloat16_latents_round_trip_through_the_cache_exactly(tmp_path):
    batch = examples.batch("orbit", "lateral")
    vae = _to_bfloat16(examples.built().vae)
    encoded = encode_batch(vae, batch, examples.built().config.latent)
    assert encoded.rgb_mean.dtype == torch.bfloat16

    writer = LatentWriter(LatentCache(folder=tmp_path, identity="x"), 1.0)
    writer.put(replace(batch, cache_names=("a", "b")), encoded)
    writer.finish()
    windows = [window for name in ("a", "b") if (window := writer.cache.read(name))]
    restored = Encoded.cat([window.encoded for window in windows])

    assert restored.tensors().keys() == encoded.tensors().keys()
    assert all(torch.equal(value, getattr(restored, name)) for name, value in encoded.tensors().items())
    assert torch.equal(windows[1].first_frame, batch.rgb[1, 0])


def test_ranks_together_may_fill_exactly_the_cache_size_limit(tmp_path):
    writer = LatentWriter(LatentCache(folder=tmp_path, identity="x"), 2**-10, num_writers=4)

    assert writer.room_bytes() == 2**20


def test_latent_cache_stops_growing_at_its_size_limit_without_evicting(tmp_path):
    batch = examples.batch("orbit")
    encoded = encode_batch(examples.built().vae, batch, examples.built().config.latent)
    cache = LatentCache(folder=tmp_path, identity="x")
    entry_bytes = cache.write(
        "probe",
        "orbit",
        CachedWindow(
            encoded=encoded, first_frame=batch.rgb[0, 0], has_depth=batch.has_depth[0], has_flow=batch.has_flow[0]
        ),
    )
    writer = LatentWriter(cache, 3.5 * entry_bytes / 2**30)

    for number in range(9):
        writer.put(replace(batch, cache_names=(f"{number}",)), encoded)
        writer.finish()

    assert cache.read("0") is not None
    assert 3 <= len(list(tmp_path.glob("x/*.clip"))) <= 4


@pytest.mark.slow
def test_training_continues_with_a_warning_if_the_latent_cache_is_unwritable(root, tmp_path, caplog):
    (tmp_path / "cache").write_text("a file where the folder should be")
    assert train(root, tmp_path / "run", tmp_path / "cache", phases=ranks.generator(2).phases)
    assert "nothing more is written to latent_cache" in caplog.text


def test_sample_with_cached_latents_but_corrupt_depth_gets_zero_loss(root, tmp_path):
    cache = fill_cache(tmp_path / "cache", root)
    copy = tmp_path / "copy"
    shutil.copytree(root, copy)
    dataset = samples(copy, Decoder(), cache)
    row = dataset.stream.row(dataset.stream[0])
    depth = next(part for part in row["parts"] if part["name"].startswith("depth"))
    with (copy / row["shard"]).open("r+b") as file:
        file.seek(depth["offset"] + depth["size"] // 2)
        file.write(b"####")

    loaded = dataset[0]

    assert len(loaded.failures) == 1
    assert loaded.batch.weight.tolist() == [0]
    losses = stages.loss(Decoder(), examples.built(), loaded.batch, Noise(seed=0, positions=(0,)), torch.ones(()))
    assert losses["total"] == 0


@pytest.mark.slow
def test_unlabeled_videos_train_identically_from_cached_latents_without_decoding(tmp_path, decoded):
    rgb = scene.clip("orbit", frames=9, height=32, width=48, focal=40.0).rgb
    (tmp_path / "tars").mkdir()
    with webdataset.TarWriter(str(tmp_path / "tars" / "x.tar")) as writer:
        writer.write({"__key__": "one", "mp4": codecs.encode_rgb(rgb, 8.0, 0), "txt": "a room"})
    config = {"unlabeled": True, "phases": ranks.generator(1).phases, "batch": 1}

    uncached = train(tmp_path / "tars", tmp_path / "live", **config)
    assert train(tmp_path / "tars", tmp_path / "filling", tmp_path / "cache", **config) == uncached

    decoded.clear()
    assert train(tmp_path / "tars", tmp_path / "kept", tmp_path / "cache", **config) == uncached
    assert decoded == []
