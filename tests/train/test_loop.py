"""Tests whole training runs in one process: their outputs, how they stop or fail, and how they resume."""

import gc
import os
import shutil
import signal
import threading
import weakref
from contextlib import contextmanager
from dataclasses import replace

import cv2
import numpy as np
import pyarrow.parquet as pq
import pytest
import torch
from safetensors.torch import load_file

from tests.support.command import worldreel
from tests.support.processes import forked
from tests.support.servers import bucket_server
from tests.support.training import ranks
from tests.support.training.runs import after_backward, assert_equal, events, late_signal, losses, train, weights
from worldreel.shared import config, files
from worldreel.shared.config import load
from worldreel.shared.errors import InputError
from worldreel.shared.files import buckets
from worldreel.shared.output import kinds, write
from worldreel.shared.shards import codecs
from worldreel.train import loop
from worldreel.train.config import Adam, Parallel, Size
from worldreel.train.data import reader
from worldreel.train.forecast import host, memory
from worldreel.train.generate.sampling import generate
from worldreel.train.run.callbacks import previews
from worldreel.train.run.checkpoint.checkpoints import list_committed
from worldreel.train.run.monitoring.log import read
from worldreel.train.run.preflight import dry_run
from worldreel.train.run.start import WORKING
from worldreel.train.saved import loading
from worldreel.train.step import optimizer, parallel
from worldreel.train.step.parallel import World


@pytest.fixture(scope="module")
def reference_run(root, tmp_path_factory):
    """Trains the generator for four steps without interruption, and returns the run folder."""
    run = tmp_path_factory.mktemp("four")
    assert train(ranks.generator(4), root, run).finished
    assert (run / "loss.png").exists()
    return run


@pytest.fixture(scope="module")
def three_stage_run(root, tmp_path_factory):
    """Trains one step of each stage, with the preflight checks, and returns the run folder."""
    run = tmp_path_factory.mktemp("stages")
    outcome = train(ranks.recipe(preflight=True), root, run)
    assert (outcome.finished, outcome.step) == (True, 3)
    return run


@pytest.mark.slow
def test_training_writes_its_recipe_logs_checkpoints_and_model(three_stage_run):
    assert {path.name for path in three_stage_run.iterdir()} == {
        "recipe.yaml", "events.jsonl", "metrics.jsonl", "checkpoints", "model", "targets.png", ".worldreel",
        "trained-on.parquet", "trained-on",
    }  # fmt: skip
    assert len(list((three_stage_run / "checkpoints").iterdir())) == 3
    assert load(loop.TrainRecipe, three_stage_run / "recipe.yaml") == ranks.recipe(preflight=True)


@pytest.mark.slow
def test_training_logs_the_metrics_of_every_step(three_stage_run):
    metrics = read(three_stage_run / "metrics.jsonl")

    assert [line["phase"] for line in metrics] == ["generator", "decoder", "joint"]
    assert [line["learning_rate"] for line in metrics] == [pytest.approx(1e-2 / 3)] * 3
    for line in metrics:
        assert 0 <= line["data_wait"] < 1
        assert line["tflops"] > 0
        assert line["grad_norm"] > 0


@pytest.mark.slow
def test_exported_model_loads_with_its_saved_decoder_weights(three_stage_run):
    exported = loading.load(three_stage_run / "model")

    assert_equal(dict(exported.dpt.state_dict()), weights(three_stage_run, "decoder"))


@pytest.mark.slow
def test_preflight_checks_do_not_change_losses_or_weights(root, three_stage_run, tmp_path):
    train(ranks.BASE, root, tmp_path)
    assert losses(tmp_path) == losses(three_stage_run)
    for part in ("transformer", "decoder"):
        assert_equal(weights(tmp_path, part), weights(three_stage_run, part))


@pytest.mark.slow
def test_training_updates_the_transformer_and_leaves_frozen_networks_unchanged(
    root, three_stage_run, reference_run, tmp_path
):
    initial_models = loading.build(ranks.BASE.model)
    assert_equal(weights(reference_run, "decoder"), dict(initial_models.dpt.state_dict()))

    trained = weights(reference_run)
    initial = dict(initial_models.dit.state_dict())
    changed = [name for name in initial if not torch.equal(initial[name], trained[name])]
    assert len(changed) > 0.8 * len(initial)
    assert_equal(weights(three_stage_run, "vae"), dict(initial_models.vae.state_dict()))


@pytest.mark.slow
def test_repeating_a_finished_run_reports_that_and_writes_nothing(root, reference_run):
    before = sorted((path.name, path.stat().st_mtime_ns) for path in reference_run.iterdir())
    outcome = train(ranks.generator(4), root, reference_run)
    assert outcome.finished
    assert "is finished" in outcome.message
    assert sorted((path.name, path.stat().st_mtime_ns) for path in reference_run.iterdir()) == before


@pytest.mark.slow
def test_training_survives_temporary_throttling_by_the_dataset_bucket(root, reference_run, tmp_path, monkeypatch):
    """The server asks the client to slow down, as S3 does, both at the start and in the middle of the run."""
    monkeypatch.setattr(buckets, "FIRST_WAIT_SECONDS", 0.01)
    monkeypatch.setattr(buckets, "MAX_WAIT_SECONDS", 0.1)
    with bucket_server.serve() as server:
        for name, value in server.environment.items():
            monkeypatch.setenv(name, value)
        bucket = server.create("store")
        for path in (*root.glob("*.parquet"), *root.glob("shards/*")):
            files.write_whole(f"{bucket}/{path.relative_to(root)}", path.read_bytes())

        server.requests.clear()
        selection = "GET store/selection.parquet"
        server.trouble = lambda: "busy" * (0 < server.requests.count(selection) < 6 or 14 < len(server.requests) < 30)
        assert train(ranks.generator(4), bucket, tmp_path).finished
        assert len(server.requests) > 30

    assert losses(tmp_path) == losses(reference_run)


@pytest.mark.slow
def test_second_trainer_on_a_locked_run_folder_is_rejected_and_deletes_nothing(root, tmp_path):
    with write(tmp_path, kinds.TRAINING, working=WORKING):
        (tmp_path / "checkpoints" / "00000001.partial").mkdir(parents=True)
        with pytest.raises(InputError, match="another command is at work here"):
            train(ranks.generator(2), root, tmp_path)
    assert [path.name for path in (tmp_path / "checkpoints").iterdir()] == ["00000001.partial"]


@contextmanager
def signals_at(position, *numbers):
    """Raises signals in this process, which must be a forked one, while it trains on the sample at `position`.

    Yields a list that collects the stream positions of all samples that are trained on.
    """
    seen = []

    def spy(_, micro):
        seen.append(micro.noise.positions[0])
        if micro.noise.positions[0] == position:
            for number in numbers:
                signal.raise_signal(number)

    with after_backward(spy):
        yield seen


def terminate_and_resume(root, run):
    """Stops a run with SIGTERM and resumes it. Asserts that each sample is trained on exactly once."""
    handler = signal.getsignal(signal.SIGTERM)
    with signals_at(2, signal.SIGTERM) as seen:
        outcome = train(ranks.generator(4), root, run)
        assert (outcome.step, outcome.finished) == (2, False)
        assert "run the same command again" in outcome.message
        assert os.listdir(run / "checkpoints") == ["00000002"]
        assert not (run / "model").exists()
        assert train(ranks.generator(4), root, run).finished
    assert seen == list(range(8))
    assert signal.getsignal(signal.SIGTERM) == handler


@pytest.mark.slow
def test_run_resumed_after_sigterm_matches_an_uninterrupted_run(root, reference_run, tmp_path):
    """The signal comes in the middle of the second step, with samples of the third already fetched ahead."""
    forked.run(terminate_and_resume, root, tmp_path)
    assert losses(tmp_path) == losses(reference_run)
    assert_equal(weights(tmp_path), weights(reference_run))


def finish_with_a_late_signal(root, run):
    with late_signal():
        worldreel("train", root, run, "--recipe", run.with_suffix(".yaml"))


@pytest.mark.slow
def test_a_signal_after_the_last_step_does_not_fail_the_command(root, tmp_path):
    (tmp_path / "run.yaml").write_bytes(config.save(ranks.generator(1)))
    forked.run(finish_with_a_late_signal, root, tmp_path / "run")


def interrupt_once(root, run, stderr):
    with stderr.open("w") as file:
        os.dup2(file.fileno(), 2)
    with signals_at(0, signal.SIGINT):
        outcome = train(ranks.generator(4), root, run)
    assert (outcome.step, outcome.finished) == (1, False)


@pytest.mark.slow
def test_ctrl_c_saves_the_current_step(root, tmp_path):
    forked.run(interrupt_once, root, tmp_path / "run", tmp_path / "stderr")
    assert os.listdir(tmp_path / "run" / "checkpoints") == ["00000001"]
    assert "Ctrl-C again to stop without saving" in (tmp_path / "stderr").read_text()


def interrupt_twice(root, run):
    with signals_at(0, signal.SIGINT, signal.SIGINT), pytest.raises(KeyboardInterrupt):
        train(ranks.generator(4), root, run)


@pytest.mark.slow
def test_second_ctrl_c_interrupts_training_immediately(root, tmp_path):
    forked.run(interrupt_twice, root, tmp_path)


@pytest.mark.slow
def test_gradient_accumulation_matches_one_large_batch(root, reference_run, tmp_path, monkeypatch):
    """Losses and gradient norms agree, and the gradient is clipped once in each optimizer step."""
    norms = []
    clip = parallel.clip
    monkeypatch.setattr(parallel, "clip", lambda *a: norms.append(float(clip(*a))) or torch.tensor(norms[-1]))

    train(ranks.generator(2, parallel=Parallel(activation_checkpointing="none", micro_batch=2)), root, tmp_path)

    assert len(norms) == 2
    at_once = read(tmp_path / "metrics.jsonl")
    accumulated = read(reference_run / "metrics.jsonl")[:2]
    assert [r["step"] for r in at_once] == [1, 2]
    assert [r["loss.total"] for r in at_once] == pytest.approx([r["loss.total"] for r in accumulated], rel=1e-5)
    assert [r["grad_norm"] for r in at_once] == pytest.approx([r["grad_norm"] for r in accumulated], rel=1e-4)


@pytest.mark.slow
def test_training_and_dry_run_report_clips_that_are_too_short_to_use(root, tmp_path, capfd):
    dataset_folder = shutil.copytree(root, tmp_path / "root")
    table = pq.read_table(dataset_folder / "selection.parquet")
    rows = [row | {"num_frames": 5} if number < 2 else row for number, row in enumerate(table.to_pylist())]
    pq.write_table(table.from_pylist(rows, schema=table.schema), dataset_folder / "selection.parquet")

    sentence = "2 of 6 kept clips are not used, because the shortest size has 9 frames"
    assert sentence in str(dry_run.report(ranks.generator(1), str(dataset_folder), str(tmp_path / "run"), 1))

    train(ranks.generator(1), dataset_folder, tmp_path / "run")
    assert sentence in capfd.readouterr().err


def test_training_on_an_uncurated_folder_tells_the_user_to_run_curate(tmp_path):
    with pytest.raises(InputError, match="run `worldreel curate"):
        train(ranks.BASE, tmp_path, tmp_path / "run")


@pytest.mark.slow
def test_nan_gradient_stops_training_and_reports_the_clips_of_the_batch(root, tmp_path, monkeypatch):
    monkeypatch.setattr(parallel, "clip", lambda *_: torch.tensor(float("nan")))
    with pytest.raises(InputError, match="At step 0, the gradient is not finite for the clips") as refusal:
        train(ranks.generator(2), root, tmp_path)
    (event,) = events(tmp_path, "gradient_not_finite")
    assert len(event["samples"]) == 2
    assert all(name in str(refusal.value) for name in event["samples"])


def test_nan_loss_stops_training_and_reports_the_loss_terms_and_the_clip(root, tmp_path, monkeypatch):
    """Only the second of the step's two samples has a NaN label."""
    load_sample = reader.Samples.__getitem__

    def load_with_nan(self, item):
        loaded = load_sample(self, item)
        if loaded.positions != (1,):
            return loaded
        nans = torch.full_like(loaded.batch.scene_flow, float("nan"))
        return replace(loaded, batch=replace(loaded.batch, scene_flow=nans))

    monkeypatch.setattr(reader.Samples, "__getitem__", load_with_nan)
    decoder = [{**phase, "steps": 1} for phase in ranks.BASE.model_dump()["phases"][1:2]]

    with pytest.raises(InputError, match="At step 0, the losses scene_flow, total are not finite") as refusal:
        train(ranks.recipe(phases=decoder), root, tmp_path)

    (event,) = events(tmp_path, "gradient_not_finite")
    assert event["losses"] == ["scene_flow", "total"]
    assert len(event["samples"]) == 1
    assert (
        f"clips {event['samples'][0]}. Either a label of these clips is damaged, or training has diverged. To go back"
        in str(refusal.value)
    )


@pytest.mark.slow
def test_exported_model_has_the_ema_weights_even_after_a_resume(root, tmp_path):
    """The EMA is avg_n = d avg_{n-1} + (1 - d) w_n, where the decay warms up as d = (n + 1) / (n + 10)."""
    adam = Adam(warmup_steps=3, ema_decay=0.75)
    initial = dict(loading.build(ranks.BASE.model).dit.state_dict())

    raw = []
    for steps in (1, 2):
        train(ranks.generator(steps, adam=adam), root, tmp_path)
        saved = load_file(tmp_path / "checkpoints" / f"{steps:08d}" / "rank-00000.safetensors")
        raw.append({name: saved[f"model/dit.{name}"] for name in initial})

    step_1, step_2 = raw
    exported = weights(tmp_path)
    for name, value in exported.items():
        expected = 2 / 11 * (1 / 10 * initial[name] + 9 / 10 * step_1[name]) + 9 / 11 * step_2[name]
        assert torch.allclose(value, expected, atol=1e-6), name


def test_memory_estimate_counts_weights_gradients_optimizer_state_and_frozen_networks():
    """A trained parameter takes four float32 values, or five with EMA. A frozen one takes one."""
    models = loading.build(ranks.BASE.model)
    cpu = torch.device("cpu")
    count = {name: sum(p.numel() for p in getattr(models, name).parameters()) for name in ("dit", "dpt", "vae")}
    text = sum(p.numel() for p in models.text.encoder.parameters())
    trained = count["dit"] + count["dpt"]

    assert memory.state_bytes(ranks.BASE, models) == 4 * 4 * trained
    assert memory.state_bytes(ranks.recipe(adam=Adam(ema_decay=0.9)), models) == 4 * 5 * trained
    assert memory.frozen_bytes(ranks.BASE, models, cpu) == 4 * (count["vae"] + text)
    assert memory.frozen_bytes(ranks.generator(1), models, cpu) == 4 * (count["vae"] + count["dpt"] + text)


@pytest.mark.slow
def test_memory_estimate_reflects_8_bit_adam_offloading_and_preview_length():
    models = loading.build(ranks.BASE.model)
    world = World(rank=0, size=1, device=torch.device("cuda"), group=None)
    default_bytes = memory.of_step(ranks.BASE, models, world)

    # 8-bit Adam saves three bytes for each moment.
    moments = 2 * sum(p.numel() for module in (models.dit, models.dpt) for p in module.parameters())
    assert (
        memory.state_bytes(ranks.BASE, models) - memory.state_bytes(ranks.recipe(adam=Adam(bits=8)), models)
        == 3 * moments
    )

    # Offloading moves the training state to the host.
    offloaded = ranks.recipe(parallel=Parallel(offload=True, activation_checkpointing="none"))
    assert memory.of_step(offloaded, models, world) < default_bytes
    added_bytes = host.of_checkpoint(offloaded, models, world, 1) - host.of_checkpoint(ranks.BASE, models, world, 1)
    assert added_bytes == memory.state_bytes(ranks.BASE, models)

    # A longer preview needs more memory.
    preview_bytes = {
        frames: memory.of_video(ranks.recipe(sizes=(Size(frames=frames, height=64, width=96),)), models, world)
        for frames in (9, 17)
    }
    assert 64 * 96 * 9 * 3 * 2 < preview_bytes[9] < preview_bytes[17]


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["copy", "no_update"])
def test_training_fails_at_the_first_step_if_the_optimizer_misses_a_parameter(root, tmp_path, monkeypatch, fault):
    """The optimizer holds a copy of the last tensor, or it holds the tensor and leaves it as it is."""
    build = optimizer.build

    def faulty(config, phase, parameters, **kwargs):
        *others, last = parameters
        if fault == "copy":
            return build(config, phase, [*others, torch.nn.Parameter(last.detach().clone())], **kwargs)
        built = build(config, phase, parameters, **kwargs)
        built.register_step_pre_hook(lambda *_: setattr(last, "grad", None))
        return built

    monkeypatch.setattr(optimizer, "build", faulty)
    with pytest.raises(InputError, match=r"step 0: the stage `generator` did not change 1 of .* dit\.proj_out\.bias"):
        train(ranks.generator(2), root, tmp_path)


@pytest.mark.slow
def test_final_preview_matches_the_video_that_the_exported_model_generates(root, tmp_path):
    """The previews start from a wide and a tall image, and must use the EMA weights. No clip has the tall size."""
    for name, shape in (("wide", (32, 48, 3)), ("tall", (48, 32, 3))):
        cv2.imwrite(str(tmp_path / f"{name}.png"), np.random.default_rng(0).integers(0, 255, shape, np.uint8))
    (tmp_path / "list.csv").write_text("image,prompt\nwide.png,a <red> ball\ntall.png,\n")
    sizes = ({"frames": 9, "height": 32, "width": 48}, {"frames": 9, "height": 48, "width": 32})
    clips = {}
    recipe = ranks.generator(
        2, sizes=sizes, adam=Adam(ema_decay=0.99, warmup_steps=0), validation={"prompts": str(tmp_path / "list.csv")}
    )
    run = tmp_path / "run"

    loop.train(recipe, str(root), str(run), show=lambda clip, to: clips.setdefault(to.rpartition("/")[2], clip))

    assert {name: clip.shape for name, clip in clips.items()} == {"00000002-0": (9, 32, 48), "00000002-1": (9, 32, 48)}
    with torch.no_grad():
        generated = generate(
            loading.load(run / "model"),
            cv2.imread(str(tmp_path / "wide.png"))[..., ::-1],
            "a <red> ball",
            **sizes[0],
            steps=previews.NUM_STEPS,
            seed=recipe.seed,
        )
    assert np.abs(generated.rgb.astype(int) - clips["00000002-0"].rgb).max() <= 1

    page = (run / "samples" / "index.html").read_text()
    assert "a &lt;red&gt; ball" in page
    assert page.count("<video") == 2


@pytest.mark.slow
def test_stop_during_previews_skips_the_remaining_ones_with_the_checkpoint_already_saved(root, tmp_path):
    cv2.imwrite(str(tmp_path / "a.png"), np.zeros((32, 48, 3), np.uint8))
    (tmp_path / "list.csv").write_text("image\na.png\na.png\n")
    run = tmp_path / "run"
    stop = threading.Event()
    saved = []

    def show(clip, to):
        saved.extend(path.name for path in list_committed(run / "checkpoints"))
        stop.set()

    recipe = ranks.generator(3, checkpoints={"every": 1}, validation={"prompts": str(tmp_path / "list.csv")})
    assert not loop.train(recipe, str(root), str(run), stop, show).finished
    assert saved == ["00000001"]
    assert [path.name for path in (run / "samples").glob("*.mp4")] == ["00000001-0.mp4"]


@pytest.mark.slow
def test_training_continues_if_a_preview_runs_out_of_memory(root, reference_run, tmp_path, monkeypatch):
    def fail(*_, **__):
        raise torch.OutOfMemoryError("CUDA out of memory")

    monkeypatch.setattr(previews, "generate", fail)
    logging = ranks.BASE.logging.model_copy(update={"sample_every": 1})

    assert train(ranks.generator(2, logging=logging), root, tmp_path).finished
    assert [event["step"] for event in events(tmp_path, "no_sample")] == [1, 2]
    assert losses(tmp_path) == losses(reference_run)[:2]


@pytest.mark.slow
def test_8_bit_adam_resumes_exactly_and_stays_close_to_32_bit_adam(root, reference_run, tmp_path):
    pytest.importorskip("torchao")
    adam = Adam(warmup_steps=3, bits=8)

    with torch.compiler.set_stance("force_eager"):  # to compile takes longer than to train
        train(ranks.generator(2, adam=adam), root, tmp_path)
        train(ranks.generator(4, adam=adam), root, tmp_path)
        train(ranks.generator(4, adam=adam), root, tmp_path / "uninterrupted")

    assert_equal(weights(tmp_path), weights(tmp_path / "uninterrupted"))
    assert dict(losses(tmp_path)) == pytest.approx(dict(losses(reference_run)), rel=0.01)
    assert losses(tmp_path)[2:] != losses(reference_run)[2:]


@pytest.mark.slow
def test_preview_is_saved_as_an_image_and_a_video_without_changing_the_losses(root, reference_run, tmp_path):
    """The image has six rows of five frames, and the video has six panels."""
    logging = ranks.BASE.logging.model_copy(update={"sample_every": 2})
    train(ranks.generator(2, logging=logging), root, tmp_path)

    video, image, _ = sorted((tmp_path / "samples").glob("[!.]*"))
    assert (video.name, image.name) == ("00000002.mp4", "00000002.png")
    assert cv2.imread(str(image)).shape == (6 * 16, 5 * 48, 3)
    assert codecs.decode_rgb(video.read_bytes()).shape == (9, 3 * 16, 2 * 48, 3)
    assert losses(tmp_path) == losses(reference_run)[:2]


def test_stop_event_ends_training_after_the_current_step(root, tmp_path):
    stop = threading.Event()
    stop.set()
    outcome = loop.train(ranks.generator(2), str(root), str(tmp_path), stop)
    assert (outcome.step, outcome.finished) == (1, False)


@pytest.mark.slow
def test_no_checkpoint_is_saved_after_an_error_during_the_weight_update(small, tmp_path, monkeypatch):
    def fail(self, step):
        if step == 1:
            raise MemoryError

    monkeypatch.setattr(optimizer.Optimizer, "update_ema", fail)
    with pytest.raises(MemoryError):
        train(ranks.quick(("generator", 3)), small, tmp_path)
    assert not list_committed(tmp_path / "checkpoints")


@pytest.mark.slow
def test_the_optimizer_of_a_phase_is_freed_before_the_next_phase(small, tmp_path, monkeypatch):
    build, alive = optimizer.build, weakref.WeakSet()

    def build_alone(*arguments, **options):
        gc.collect()
        assert not alive
        alive.add(built := build(*arguments, **options))
        return built

    monkeypatch.setattr(optimizer, "build", build_alone)
    assert train(ranks.quick(("generator", 1), ("generator", 1)), small, tmp_path).finished


@pytest.mark.slow
def test_clip_marked_as_damaged_is_skipped_even_if_it_is_readable(small, tmp_path, before_step):
    def mark_damaged(trainer, _):
        trainer.state.record.damaged[trainer.loader.data.stream[0].clip_id] = 0

    before_step[0] = mark_damaged
    assert "(1 skipped)" in train(ranks.quick(("generator", 1)), small, tmp_path).message
