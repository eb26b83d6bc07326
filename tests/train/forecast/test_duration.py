"""The forecast of hours, for costs that are round numbers, so that the expected hours can be computed by hand."""

import re

import pytest

from tests.support.training import ranks
from worldreel.train.data import timing
from worldreel.train.forecast import duration, encoders, flops, memory, traffic
from worldreel.train.run.preflight import checks, dry_run

pytestmark = pytest.mark.slow

NUM_STEPS = 36_000
"""At one second a step, a phase takes 10 hours."""


@pytest.fixture
def forecast(small, tmp_path, monkeypatch):
    """Returns a function that prints a dry run's report to a string, with all costs replaced by round numbers.

    There are six clips, and each GPU gets one sample in a step. Training a network on it takes 0.5 s, and its cached
    latents take 1 MiB.
    """

    def report(kind, *, gpus=2, video_seconds=1.0, miss_seconds=0.1, hit_seconds=0.1, passed_bytes=0.0, **options):
        def measure(*_, is_cached):
            seconds = hit_seconds if is_cached else miss_seconds
            return timing.SampleCost(cpu_seconds=seconds, read_bytes=0.0, passed_bytes=passed_bytes)

        video = video_seconds * duration.ENCODER_FLOPS
        counts = encoders.EncoderFlops(video=video, window=2 * video, conditioning=0.1 * duration.ENCODER_FLOPS)
        monkeypatch.setattr(timing, "measure", measure)
        monkeypatch.setattr(encoders, "count_flops", lambda *_: counts)
        recipe = ranks.quick((kind, NUM_STEPS), **{"batch": gpus, "reading": {}, "parallel": {}} | options)
        return str(dry_run.report(recipe, str(small), str(tmp_path / "run"), gpus))

    monkeypatch.setattr(flops, "per_sample", lambda *_: 0.5 * duration.TRAINING_FLOPS)
    monkeypatch.setattr(encoders, "cache_entry_bytes", lambda *_: 2**20)
    monkeypatch.setattr(memory, "of_step", lambda *_: 0.0)
    monkeypatch.setattr(checks, "LARGE_RUN_PIXELS", 1.0)
    monkeypatch.setattr("torch.cuda.device_count", lambda: 0)
    return report


def test_without_a_cache_the_generator_encodes_both_videos_in_every_step(forecast):
    assert "generator: 26.0 hours, limited by the VAE" in forecast("generator")


def test_without_a_cache_the_decoder_encodes_one_video_in_every_step(forecast):
    assert "decoder: 15.0 hours, limited by the VAE" in forecast("decoder")


def test_forecast_with_a_latent_cache_encodes_each_window_once_across_all_gpus(forecast):
    text = forecast("joint", latent_cache="latents", video_seconds=3600.0)

    assert "about 6.0 MiB for the latents of 6 windows" in text
    assert "filling the cache: 6.0 hours, limited by the VAE" in text
    assert "joint: 11.0 hours, limited by the transformer" in text
    assert "about 17.0 hours on 2 H200 GPUs" in text


@pytest.mark.parametrize(("gpus", "hours"), [(1, 16), (2, 21), (32, 26)])
def test_a_cache_for_half_of_the_windows_helps_only_if_every_rank_has_a_hit(forecast, gpus, hours):
    text = forecast("generator", gpus=gpus, latent_cache="latents", latent_cache_gb=3 / 1024)

    assert f"generator: {hours}.0 hours" in text
    assert "needs 6.0 MiB more, but has room for only 3.0 MiB" in text


def test_forecast_advises_more_workers_if_decoding_is_the_bottleneck(forecast):
    text = forecast("decoder", miss_seconds=4.0, reading={"workers": 2})

    assert re.search(r"decoder: 20.0 hours, limited by decoding the samples.*\n.*reading.workers=12", text)


def test_forecast_uses_the_loading_time_of_cache_hits_once_the_cache_is_filled(forecast):
    text = forecast("decoder", miss_seconds=120.0, hit_seconds=12.0, latent_cache="latents")

    assert "decoder: 10.0 hours, limited by decoding the samples" in text


def test_without_workers_loading_adds_to_the_step(forecast):
    assert "decoder: 55.0 hours" in forecast("decoder", miss_seconds=4.0, reading={"workers": 0})


def test_receiving_large_samples_can_be_the_bottleneck(forecast):
    text = forecast("decoder", passed_bytes=2 * duration.RECEIVED_BYTES_PER_SECOND)

    assert "decoder: 20.0 hours, limited by passing the samples" in text


@pytest.fixture
def large_decoder(monkeypatch):
    """Gives the decoder five billion weights. One of its samples takes 1.5 s."""

    def count(networks, dtype):
        weights = list(networks[0].parameters())
        return dict.fromkeys(weights, 5e9 * dtype.itemsize / len(weights))

    monkeypatch.setattr(traffic, "_bytes_by_weight", count)


def test_the_suggested_batch_fits_the_slower_network(forecast, large_decoder):
    text = forecast("decoder", gpus=16)

    assert "hybrid: 2 copies of the model, each on 8 ranks" in text
    assert "need 107 Gbit/s" in text
    assert "at 25 Gbit/s, the exchange alone would take 64.0 hours; batch=80 would fit" in text
    assert "need 22 Gbit/s" in forecast("decoder", gpus=16, batch=80)
    assert "need 54 Gbit/s" in forecast("decoder", gpus=16, parallel={"gradient_precision": "bfloat16"})


def test_a_model_that_is_too_large_for_a_machine_is_sharded_over_all(forecast, large_decoder, monkeypatch):
    monkeypatch.setattr(
        memory, "of_step", lambda recipe, *_: (75 if recipe.parallel.mode == "hybrid" else 40) * 2.0**30
    )

    text = forecast("decoder", gpus=32, batch=64)

    assert "sharded over all 32 ranks" in text
    assert "about 40 GiB on each" in text
    assert "need 207 Gbit/s" in text
    assert "would fit" not in text


def test_no_batch_is_suggested_that_would_not_fit_into_memory(forecast, large_decoder, monkeypatch):
    monkeypatch.setattr(memory, "of_step", lambda recipe, *_: (75 if recipe.batch > 16 else 60) * 2.0**30)

    text = forecast("decoder", gpus=16)

    assert "hybrid: 2 copies" in text
    assert "would fit" not in text


@pytest.mark.parametrize("options", [{"mode": "fsdp"}, {"offload": True}])
def test_fsdp_and_offloading_shard_over_all_machines(forecast, options):
    assert "sharded over all 16 ranks" in forecast("decoder", gpus=16, parallel=options)


def test_one_machine_needs_no_network(forecast):
    assert "Gbit/s" not in forecast("decoder", gpus=8)
