"""A whole run, alone: what it leaves, how it ends, how it resumes."""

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
from worldreel.train.generate.sampling import generate
from worldreel.train.models import world_model
from worldreel.train.run.callbacks import previews
from worldreel.train.run.checkpoint.checkpoints import committed
from worldreel.train.run.monitoring.log import read
from worldreel.train.run.preflight import dry_run
from worldreel.train.run.start import WORKING
from worldreel.train.step import optimizer, parallel
from worldreel.train.step.costs import memory
from worldreel.train.step.parallel import World


@pytest.fixture(scope="module")
def four(root, tmp_path_factory):
    """Four steps of the first stage without interruption."""
    run = tmp_path_factory.mktemp("four")
    assert train(ranks.generator(4), root, run).finished
    assert (run / "loss.png").exists()
    return run


@pytest.fixture(scope="module")
def stages(root, tmp_path_factory):
    """All stages, with the checks before them."""
    run = tmp_path_factory.mktemp("stages")
    outcome = train(ranks.recipe(preflight=True), root, run)
    assert (outcome.finished, outcome.step) == (True, 3)
    return run


def test_a_run_leaves_what_it_promises(stages):
    assert {path.name for path in stages.iterdir()} == {
        "recipe.yaml", "events.jsonl", "metrics.jsonl", "checkpoints", "model", "targets.png", ".worldreel",
        "trained-on.parquet",
    }  # fmt: skip
    assert [record["phase"] for record in read(stages / "metrics.jsonl")] == ["generator", "decoder", "joint"]
    for record in read(stages / "metrics.jsonl"):
        assert 0 <= record["data_wait"] < 1
        assert record["tflops"] > 0
        assert record["grad_norm"] > 0
    assert [record["learning_rate"] for record in read(stages / "metrics.jsonl")] == [pytest.approx(1e-2 / 3)] * 3
    assert len(list((stages / "checkpoints").iterdir())) == 3
    assert load(loop.TrainRecipe, stages / "recipe.yaml") == ranks.recipe(preflight=True)
    exported = world_model.load(stages / "model")
    assert_equal(dict(exported.dpt.state_dict()), weights(stages, "decoder"))


@pytest.mark.slow
def test_preflight_changes_nothing(root, stages, tmp_path):
    train(ranks.BASE, root, tmp_path)
    assert losses(tmp_path) == losses(stages)
    for part in ("transformer", "decoder"):
        assert_equal(weights(tmp_path, part), weights(stages, part))


@pytest.mark.slow
def test_each_stage_moves_its_own_weights(root, stages, four, tmp_path):
    start = world_model.build(ranks.BASE.model)
    assert_equal(weights(four, "decoder"), dict(start.dpt.state_dict()))
    trained = weights(four)
    first = dict(start.dit.state_dict())
    moved = [name for name in first if not torch.equal(first[name], trained[name])]
    assert len(moved) > 0.8 * len(first)
    assert_equal(weights(stages, "vae"), dict(start.vae.state_dict()))


def test_a_finished_run_says_so(root, four):
    before = sorted((path.name, path.stat().st_mtime_ns) for path in four.iterdir())
    outcome = train(ranks.generator(4), root, four)
    assert outcome.finished
    assert "is finished" in outcome.message
    assert sorted((path.name, path.stat().st_mtime_ns) for path in four.iterdir()) == before


@pytest.mark.slow
def test_a_bucket_that_is_busy_for_a_while_only_costs_time(root, four, tmp_path, monkeypatch):
    """At the start and in the middle of the run it asks to slow down, as S3 does for minutes; a second is enough to see it."""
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
    assert losses(tmp_path) == losses(four)


def test_a_second_trainer_of_a_run_is_refused_and_harms_nothing(root, tmp_path):
    with write(tmp_path, kinds.TRAINING, working=WORKING):
        (tmp_path / "checkpoints" / "00000001.partial").mkdir(parents=True)
        with pytest.raises(InputError, match="another command is at work here"):
            train(ranks.generator(2), root, tmp_path)
    assert [path.name for path in (tmp_path / "checkpoints").iterdir()] == ["00000001.partial"]


@contextmanager
def signals_at(position, *numbers):
    """Signals this process, which must be a forked one, while it trains on a sample. Gives the positions trained on."""
    seen = []

    def spy(_, micro):
        seen.append(micro.noise.positions[0])
        if micro.noise.positions[0] == position:
            for number in numbers:
                signal.raise_signal(number)

    with after_backward(spy):
        yield seen


def terminate_and_resume(root, run):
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
def test_sigterm_loses_and_repeats_nothing(root, four, tmp_path):
    """The signal comes in the middle of the second step, with samples of the third already fetched ahead."""
    forked.run(terminate_and_resume, root, tmp_path)
    assert losses(tmp_path) == losses(four)
    assert_equal(weights(tmp_path), weights(four))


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
def test_a_second_ctrl_c_ends_at_once(root, tmp_path):
    forked.run(interrupt_twice, root, tmp_path)


def test_accumulated_micro_batches_are_one_batch(root, four, tmp_path, monkeypatch):
    """The same losses and gradient, one optimizer step, and clipping once, of the whole gradient."""
    clipped = []
    plain = parallel.clip
    monkeypatch.setattr(parallel, "clip", lambda *a: clipped.append(float(plain(*a))) or torch.tensor(clipped[-1]))
    train(ranks.generator(2, parallel=Parallel(activation_checkpointing="none", micro_batch=2)), root, tmp_path)
    assert len(clipped) == 2
    at_once = read(tmp_path / "metrics.jsonl")
    summed = read(four / "metrics.jsonl")[:2]
    assert [r["step"] for r in at_once] == [1, 2]
    assert [r["loss.total"] for r in at_once] == pytest.approx([r["loss.total"] for r in summed], rel=1e-5)
    assert [r["grad_norm"] for r in at_once] == pytest.approx([r["grad_norm"] for r in summed], rel=1e-4)


@pytest.mark.slow
def test_kept_clips_that_fit_no_size_are_counted_on_the_terminal(root, tmp_path, capfd):
    short = shutil.copytree(root, tmp_path / "root")
    table = pq.read_table(short / "selection.parquet")
    rows = [row | {"num_frames": 5} if number < 2 else row for number, row in enumerate(table.to_pylist())]
    pq.write_table(table.from_pylist(rows, schema=table.schema), short / "selection.parquet")
    sentence = "2 of 6 kept clips are not used, because the shortest size has 9 frames"
    assert sentence in str(dry_run.report(ranks.generator(1), str(short), str(tmp_path / "run"), 1))
    train(ranks.generator(1), short, tmp_path / "run")
    assert sentence in capfd.readouterr().err


def test_without_a_selection_the_command_to_run_is_named(tmp_path):
    with pytest.raises(InputError, match="run `worldreel curate"):
        train(ranks.BASE, tmp_path, tmp_path / "run")


def test_a_gradient_that_is_not_finite_names_its_samples(root, tmp_path, monkeypatch):
    monkeypatch.setattr(parallel, "clip", lambda *_: torch.tensor(float("nan")))
    with pytest.raises(InputError, match="At step 0, the gradient is not finite for the clips") as refusal:
        train(ranks.generator(2), root, tmp_path)
    (event,) = events(tmp_path, "gradient_not_finite")
    assert len(event["samples"]) == 2
    assert all(name in str(refusal.value) for name in event["samples"])


def test_a_loss_that_is_not_finite_names_its_terms_and_its_sample(root, tmp_path, monkeypatch):
    """Of the two samples of the step, the second has a label that is nan."""
    plain = reader.Samples.__getitem__

    def torn(self, item):
        loaded = plain(self, item)
        if loaded.positions != (1,):
            return loaded
        bad = torch.full_like(loaded.batch.scene_flow, float("nan"))
        return replace(loaded, batch=replace(loaded.batch, scene_flow=bad))

    monkeypatch.setattr(reader.Samples, "__getitem__", torn)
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
def test_the_average_of_the_weights_is_what_is_exported(root, tmp_path):
    """avg_n = d avg_{n-1} + (1 - d) w_n with d = (n + 1) / (n + 10) at first; and it survives a resume."""
    adam = Adam(warmup_steps=3, ema_decay=0.75)
    start = dict(world_model.build(ranks.BASE.model).dit.state_dict())
    raw = []
    for steps in (1, 2):
        train(ranks.generator(steps, adam=adam), root, tmp_path)
        saved = load_file(tmp_path / "checkpoints" / f"{steps:08d}" / "rank-00000.safetensors")
        raw.append({name: saved[f"model/dit.{name}"] for name in start})
    one, two = raw
    found = weights(tmp_path)
    for name, value in found.items():
        truth = 2 / 11 * (1 / 10 * start[name] + 9 / 10 * one[name]) + 9 / 11 * two[name]
        assert torch.allclose(value, truth, atol=1e-6), name


def test_the_memory_a_run_takes_is_known_before_it_starts():
    """Float32 weights of what is trained, a gradient and two moments of the largest phase; and all that is only read."""
    built = world_model.build(ranks.BASE.model)
    cpu = torch.device("cpu")
    count = {name: sum(p.numel() for p in getattr(built, name).parameters()) for name in ("dit", "dpt", "vae")}
    text = sum(p.numel() for p in built.text.encoder.parameters())
    trained = count["dit"] + count["dpt"]
    assert memory.state_bytes(ranks.BASE, built) == 4 * 4 * trained
    assert memory.state_bytes(ranks.recipe(adam=Adam(ema_decay=0.9)), built) == 4 * 5 * trained
    assert memory.frozen_bytes(ranks.BASE, built, cpu) == 4 * (count["vae"] + text)
    assert memory.frozen_bytes(ranks.generator(1), built, cpu) == 4 * (count["vae"] + count["dpt"] + text)


@pytest.mark.slow
def test_less_memory_is_needed_with_fewer_bits_and_on_a_host():
    """Of a recipe whose weights take most of it."""
    built = world_model.build(ranks.BASE.model)
    world = World(rank=0, size=1, device=torch.device("cuda"), group=None)
    plain = memory.of_step(ranks.BASE, built, world)
    moments = 2 * sum(p.numel() for module in (built.dit, built.dpt) for p in module.parameters())
    assert (
        memory.state_bytes(ranks.BASE, built) - memory.state_bytes(ranks.recipe(adam=Adam(bits=8)), built)
        == 3 * moments
    )
    offloaded = ranks.recipe(parallel=Parallel(offload=True, activation_checkpointing="none"))
    assert memory.of_step(offloaded, built, world) < plain
    assert memory.of_host(offloaded, built) == memory.state_bytes(ranks.BASE, built)
    video = {
        frames: memory.of_video(ranks.recipe(sizes=(Size(frames=frames, height=64, width=96),)), built, world)
        for frames in (9, 17)
    }
    assert 64 * 96 * 9 * 3 * 2 < video[9] < video[17]


@pytest.mark.parametrize("fault", ["copy", "no_update"])
def test_a_tensor_that_does_not_learn_stops_the_run_at_its_first_step(root, tmp_path, monkeypatch, fault):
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
def test_prompts_give_videos_by_the_weights_that_are_exported(root, tmp_path):
    """Two images, one upright; the clips of the last step are those that the finished model makes."""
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
    assert {name: clip.shape for name, clip in clips.items()} == {"00000002-0": (9, 32, 48), "00000002-1": (9, 48, 32)}
    with torch.no_grad():
        made = generate(
            world_model.load(run / "model"),
            cv2.imread(str(tmp_path / "wide.png"))[..., ::-1],
            "a <red> ball",
            **sizes[0],
            steps=previews.NUM_STEPS,
            seed=recipe.seed,
        )
    assert np.abs(made.rgb.astype(int) - clips["00000002-0"].rgb).max() <= 1
    page = (run / "samples" / "index.html").read_text()
    assert "a &lt;red&gt; ball" in page
    assert page.count("<video") == 2


@pytest.mark.slow
def test_a_run_that_is_stopped_while_it_makes_videos_has_saved_and_begins_no_other(root, tmp_path):
    cv2.imwrite(str(tmp_path / "a.png"), np.zeros((32, 48, 3), np.uint8))
    (tmp_path / "list.csv").write_text("image\na.png\na.png\n")
    run = tmp_path / "run"
    stop = threading.Event()
    saved = []

    def show(clip, to):
        saved.extend(path.name for path in committed(run / "checkpoints"))
        stop.set()

    recipe = ranks.generator(3, checkpoints={"every": 1}, validation={"prompts": str(tmp_path / "list.csv")})
    assert not loop.train(recipe, str(root), str(run), stop, show).finished
    assert saved == ["00000001"]
    assert [path.name for path in (run / "samples").glob("*.mp4")] == ["00000001-0.mp4"]


@pytest.mark.slow
def test_a_clip_that_does_not_fit_into_memory_ends_no_run(root, four, tmp_path, monkeypatch):
    def fail(*_, **__):
        raise torch.OutOfMemoryError("CUDA out of memory")

    monkeypatch.setattr(previews, "generate", fail)
    logging = ranks.BASE.logging.model_copy(update={"sample_every": 1})
    assert train(ranks.generator(2, logging=logging), root, tmp_path).finished
    assert [event["step"] for event in events(tmp_path, "no_sample")] == [1, 2]
    assert losses(tmp_path) == losses(four)[:2]


def test_running_means_in_8_bits_train_and_resume(root, four, tmp_path):
    """Close to those in 32 bits, and bit for bit over a checkpoint."""
    pytest.importorskip("torchao")
    adam = Adam(warmup_steps=3, bits=8)
    with torch.compiler.set_stance("force_eager"):  # to compile takes longer than to train
        train(ranks.generator(2, adam=adam), root, tmp_path)
        train(ranks.generator(4, adam=adam), root, tmp_path)
        train(ranks.generator(4, adam=adam), root, tmp_path / "uninterrupted")
    assert_equal(weights(tmp_path), weights(tmp_path / "uninterrupted"))
    assert dict(losses(tmp_path)) == pytest.approx(dict(losses(four)), rel=0.01)
    assert losses(tmp_path)[2:] != losses(four)[2:]


@pytest.mark.slow
def test_generated_clips_are_drawn_on_the_way(root, four, tmp_path):
    """Six rows of five frames, and six panels of nine; and drawing them changes nothing."""
    logging = ranks.BASE.logging.model_copy(update={"sample_every": 2})
    train(ranks.generator(2, logging=logging), root, tmp_path)
    video, image, _ = sorted((tmp_path / "samples").iterdir())
    assert (video.name, image.name) == ("00000002.mp4", "00000002.png")
    assert cv2.imread(str(image)).shape == (6 * 16, 5 * 48, 3)
    assert codecs.decode_rgb(video.read_bytes()).shape == (9, 3 * 16, 2 * 48, 3)
    assert losses(tmp_path) == losses(four)[:2]


def test_a_request_to_stop_ends_the_run_after_its_step(root, tmp_path):
    stop = threading.Event()
    stop.set()
    outcome = loop.train(ranks.generator(2), str(root), str(tmp_path), stop)
    assert (outcome.step, outcome.finished) == (1, False)


def test_a_step_that_fails_during_its_update_is_not_saved(small, tmp_path, monkeypatch):
    def fail(self, step):
        if step == 1:
            raise MemoryError

    monkeypatch.setattr(optimizer.Optimizer, "update_ema", fail)
    with pytest.raises(MemoryError):
        train(ranks.quick(("generator", 3)), small, tmp_path)
    assert not committed(tmp_path / "checkpoints")


def test_the_optimizer_of_a_phase_is_freed_before_the_next_phase(small, tmp_path, monkeypatch):
    build, alive = optimizer.build, weakref.WeakSet()

    def build_alone(*arguments, **options):
        gc.collect()
        assert not alive
        alive.add(built := build(*arguments, **options))
        return built

    monkeypatch.setattr(optimizer, "build", build_alone)
    assert train(ranks.quick(("generator", 1), ("generator", 1)), small, tmp_path).finished


def test_a_clip_that_was_damaged_has_no_weight_even_if_it_can_be_read(small, tmp_path, before_step):
    def mark_damaged(trainer, _):
        trainer.state.record.damaged[trainer.loader.data.stream[0].clip_id] = 0

    before_step[0] = mark_damaged
    assert "(1 skipped)" in train(ranks.quick(("generator", 1)), small, tmp_path).message
