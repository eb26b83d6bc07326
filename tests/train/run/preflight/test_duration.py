"""The forecast of hours, for costs that are round numbers, so that the expected hours can be computed by hand."""

import re

import pytest

from tests.support.training import ranks
from worldreel.train.data import timing
from worldreel.train.run.preflight import checks, dry_run, duration
from worldreel.train.step.costs import encoders, flops, memory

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


def test_forecast_for_several_machines_counts_eight_network_bytes_per_weight_and_step(forecast, monkeypatch):
    monkeypatch.setattr(duration, "_count_parameters", lambda _: 10**9)

    text = forecast("decoder", gpus=16)

    assert "need 43 Gbit/s" in text
    assert "alone would take 25.6 hours" in text


def test_one_machine_needs_no_network(forecast):
    assert "Gbit/s" not in forecast("decoder", gpus=8)
