"""Where the latent cache is, when it is filled, and that no window is encoded twice."""

import os
import shutil
import threading
from contextlib import nullcontext
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.support.command import refusal, worldreel
from tests.support.training import corpus, ranks
from tests.support.training.runs import events, losses, train, without_export
from worldreel.shared import files
from worldreel.shared.files import paths
from worldreel.train import loop
from worldreel.train.config import Size
from worldreel.train.encoding import latents
from worldreel.train.forecast import disk_space, memory
from worldreel.train.run import cache_folder
from worldreel.train.saved import loading

pytestmark = pytest.mark.slow

NUM_CLIPS = 6


def recipe(steps=8, **changes):
    return ranks.quick(("generator", steps), **{"latent_cache": "latents"} | changes)


def entries(cache):
    return list(files.list_files(cache, [".clip"])) if files.exists(cache) else []


class Encodings(list):
    """The clip ID of every window that the VAE has encoded."""

    def after_each(self):
        """A test may replace this hook."""


@pytest.fixture
def encodings(monkeypatch):
    """Spies on the VAE, and returns a list that collects the clip ID of every sample that it encodes."""
    clip_ids = Encodings()
    encode_batch = latents.encode_batch

    def encode_and_note(vae, batch, *arguments, **options):
        clip_ids.extend(batch.ids)
        clip_ids.after_each()
        return encode_batch(vae, batch, *arguments, **options)

    monkeypatch.setattr(latents, "encode_batch", encode_and_note)
    return clip_ids


@pytest.fixture(autouse=True)
def no_local_export(request):
    """No test here reads a model. Runs in a bucket still export theirs, because the upload could harm their cache."""
    with nullcontext() if "bucket" in request.fixturenames else without_export():
        yield


@pytest.fixture(scope="module")
def plain_losses(small, tmp_path_factory):
    run = tmp_path_factory.mktemp("plain")
    train(recipe(latent_cache=""), small, run)
    return losses(run)


def test_latents_of_repeated_samples_are_cached_once_before_the_first_step(
    small, tmp_path, plain_losses, encodings, before_step
):
    cached_at_start = []
    before_step[0] = lambda *_: cached_at_start.extend(entries(tmp_path / "latents"))

    train(recipe(), small, tmp_path)

    assert len(cached_at_start) == len(encodings) == NUM_CLIPS
    assert losses(tmp_path) == plain_losses


def test_latent_cache_size_is_announced_before_encoding_starts(small, tmp_path, encodings):
    announcements = []
    encodings.after_each = lambda: announcements.append(events(tmp_path, "encoding"))

    train(recipe(sizes=[{"frames": 9, "height": 96, "width": 96}]), small, tmp_path)

    mib = sum(map(files.size, entries(tmp_path / "latents"))) / 2**20
    assert f"will grow by {mib:.1f} MiB" in announcements[0][0]["message"]


def test_status_reports_encoding_only_while_the_latent_cache_is_being_filled(small, tmp_path, encodings, before_step):
    reports = []
    encodings.after_each = before_step[0] = lambda *_: reports.append(worldreel("status", tmp_path))

    train(recipe(), small, tmp_path)

    assert "encoding 6 windows" in reports[0]
    assert "encoding 6 windows" not in reports[-1]


def test_short_run_starts_training_without_precomputing_latents(small, tmp_path, encodings, before_step):
    encoded_at_start = []
    before_step[0] = lambda *_: encoded_at_start.append(len(encodings))

    train(recipe(2), small, tmp_path)

    assert encoded_at_start == [0]
    assert [event["windows"] for event in events(tmp_path, "caching")] == [2]


def test_the_windows_of_later_phases_are_encoded_in_the_same_pass(small, tmp_path):
    train(ranks.quick(("generator", 1), ("decoder", 7), latent_cache="latents"), small, tmp_path)

    assert [event["windows"] for event in events(tmp_path, "encoded")] == [NUM_CLIPS]


def test_a_resumed_run_encodes_only_for_its_remaining_steps(small, tmp_path):
    train(recipe(7, latent_cache=""), small, tmp_path)

    train(recipe(8), small, tmp_path)

    assert [event["windows"] for event in events(tmp_path, "caching")] == [1]


def test_a_clip_that_is_listed_twice_is_encoded_once(small, tmp_path, encodings):
    dataset = shutil.copytree(small, tmp_path / "out")
    first_row = pq.read_table(dataset / "selection.parquet").slice(0, 1)
    pq.write_table(pa.concat_tables([first_row] * 4), dataset / "selection.parquet")

    train(recipe(4), dataset, tmp_path / "run")

    assert len(encodings) == 1


def test_interrupted_latent_caching_resumes_without_encoding_a_clip_twice(small, tmp_path, plain_losses, encodings):
    stop = threading.Event()
    encodings.after_each = stop.set
    assert loop.train(recipe(), str(small), str(tmp_path), stop).message.startswith("Stopped at step 0 of 8.")
    assert len(entries(tmp_path / "latents")) == 1

    train(recipe(), small, tmp_path)

    assert len(encodings) == NUM_CLIPS
    assert losses(tmp_path) == plain_losses


def test_damaged_and_missing_latent_cache_entries_are_rewritten(small, tmp_path, plain_losses):
    cache = tmp_path / "cache"
    train(recipe(latent_cache=str(cache)), small, tmp_path / "first")
    contents = {Path(entry): files.read_bytes(entry) for entry in entries(cache)}
    missing, empty, truncated, altered, *_ = contents
    missing.unlink()
    empty.write_bytes(b"")
    truncated.write_bytes(contents[truncated][:3000])
    altered.write_bytes(contents[altered][:4000] + b"####" + contents[altered][4004:])

    train(recipe(latent_cache=str(cache)), small, tmp_path / "second")

    assert losses(tmp_path / "second") == plain_losses
    assert {path: path.read_bytes() for path in contents} == contents


def test_damaged_clip_is_left_out_of_the_latent_cache_and_reported_once(small, tmp_path):
    dataset = shutil.copytree(small, tmp_path / "out")
    clip_id = corpus.damage(dataset, 2)

    train(recipe(), dataset, tmp_path / "run")

    assert len(entries(tmp_path / "run" / "latents")) == NUM_CLIPS - 1
    assert [event["clip"] for event in events(tmp_path / "run", "corrupt")] == [clip_id]


def test_latent_cache_respects_a_small_size_limit_and_warns(small, tmp_path, plain_losses):
    train(recipe(latent_cache_gb=10_000 / 2**30), small, tmp_path)

    assert "latent_cache_gb=null" in events(tmp_path, "cache_too_small")[0]["message"]
    assert 0 < len(entries(tmp_path / "latents")) < NUM_CLIPS
    assert losses(tmp_path) == plain_losses


def test_latent_cache_does_not_use_disk_space_that_checkpoints_need(small, tmp_path, monkeypatch):
    monkeypatch.setattr(memory, "on_disk", lambda *_: float(shutil.disk_usage(tmp_path).total))

    assert train(recipe(), small, tmp_path).finished

    assert "has room for only 0.0 MiB" in events(tmp_path, "cache_too_small")[0]["message"]
    assert entries(tmp_path / "latents") == []


def test_latent_cache_reserves_disk_space_for_the_larger_checkpoints_of_a_later_phase(small, tmp_path, monkeypatch):
    monkeypatch.setattr(cache_folder, "_MAX_MARGIN_BYTES", 0)
    saving = {"every": 1, "keep": 2}
    train(recipe(2, checkpoints=saving), small, tmp_path)
    longer_recipe = ranks.quick(("generator", 2), ("joint", 3), checkpoints=saving)
    models = loading.build(longer_recipe.model)
    saved_bytes = sum(path.stat().st_size for path in tmp_path.glob("checkpoints/*/*.safetensors"))

    reserved_bytes = cache_folder.reserved_bytes(tmp_path / "latents", tmp_path, longer_recipe, models, previews=())

    assert saved_bytes + reserved_bytes == pytest.approx(memory.on_disk(longer_recipe, models), rel=0.01)


@pytest.mark.parametrize(("step", "num_previews"), [(0, 3), (3, 2)])
def test_latent_cache_leaves_the_disk_space_of_the_remaining_previews(tmp_path, step, num_previews):
    options = ranks.quick(("generator", 5), checkpoints={"every": 2})
    models = loading.build(options.model)
    previews = [Size(frames=9, height=96, width=96)] * 4

    without_previews, with_previews = (
        cache_folder.reserved_bytes(tmp_path / "latents", tmp_path, options, models, sizes, step)
        for sizes in ((), previews)
    )

    preview_bytes = 4 * (9 * 96 * 96) * disk_space.PREVIEW_FILE_BYTES_PER_PIXEL
    assert with_previews - without_previews == pytest.approx(num_previews * preview_bytes)


def test_training_caches_no_latents_if_its_previews_need_the_whole_disk(small, tmp_path, monkeypatch):
    monkeypatch.setattr(disk_space, "PREVIEW_FILE_BYTES_PER_PIXEL", shutil.disk_usage(tmp_path).total)
    options = recipe(logging=ranks.BASE.logging.changed(sample_every=100), model={"sampling_steps": 1})

    assert train(options, small, tmp_path).finished

    assert events(tmp_path, "cache_too_small")
    assert entries(tmp_path / "latents") == []


@pytest.mark.parametrize(("cache", "room_bytes"), [("latents", 5000), ("../shared", 0)])
def test_cache_forecast_counts_existing_latents_as_usable_space_only_inside_the_run_folder(
    tmp_path, monkeypatch, cache, room_bytes
):
    monkeypatch.setattr(memory, "on_disk", lambda *_: float(shutil.disk_usage(tmp_path).total))
    run = tmp_path / "run"
    run.mkdir()
    files.write_whole(run / cache / "vae" / "window.clip", bytes(5000))
    options = recipe(latent_cache=cache)
    models = loading.build(options.model)

    assert cache_folder.room_bytes(run / cache, run, options, models, previews=()) == room_bytes


def test_run_in_a_bucket_reuses_its_cached_latents_on_another_machine(small, bucket, encodings, before_step):
    run = paths.of(f"{bucket}/run")
    before_step[1] = lambda _, stop: stop.set()
    train(recipe(), small, run)
    shutil.rmtree(Path(os.environ["XDG_CACHE_HOME"], "worldreel"))

    assert train(recipe(), small, run).finished

    assert len(entries(run / "latents")) == len(encodings) == NUM_CLIPS


def test_two_runs_can_share_a_latent_cache_in_a_bucket(small, tmp_path, bucket, encodings):
    options = f"--set=latent_cache={bucket}/latents", "--set=phases=[{stage: {kind: generator}, steps: 4}]"
    for seed in range(2):
        worldreel("train", small, tmp_path / f"run{seed}", *options, f"--set=seed={seed}", "--set=preflight=false")

    assert len(entries(f"{bucket}/latents")) == len(encodings) == NUM_CLIPS


def test_relative_cache_path_with_dots_is_resolved_in_a_bucket():
    folder = cache_folder.locate("./../latents/", paths.BucketPath("s3://bucket/runs/first"))

    assert str(folder) == "s3://bucket/runs/latents"


def test_a_web_address_is_refused_as_a_cache(small, tmp_path):
    message = refusal("train", small, tmp_path, "--set=latent_cache=https://127.0.0.1/latents")

    assert "Set latent_cache to a local path, or to an s3:// or gs:// address" in message
