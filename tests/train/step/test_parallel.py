"""Any number of ranks trains the same model."""

import json
import math
import shutil
import traceback
from pathlib import Path

import pytest
import torch
from diffusers.models.transformers.cogvideox_transformer_3d import CogVideoXBlock
from safetensors.torch import load_file
from torch import nn
from torch.distributed.tensor import DTensor

from tests.support.training import corpus, ranks, runs
from tests.support.training import two_ranks as launched
from tests.support.training.runs import after_backward
from worldreel.shared.errors import InputError
from worldreel.train import loop
from worldreel.train.bases import sequence
from worldreel.train.config import Autoencoder, Generator, Joint, ModelConfig, Parallel, Phase, Rendering, Size
from worldreel.train.data.noise import Noise
from worldreel.train.models import world_model
from worldreel.train.run.checkpoint import record
from worldreel.train.run.checkpoint.checkpoints import committed
from worldreel.train.run.monitoring.log import read
from worldreel.train.run.preflight import checks
from worldreel.train.step import parallel, stages

pytestmark = pytest.mark.timeout(1800)  # the first test waits for all trainings on two ranks

SHARDED = Parallel(mode="fsdp", activation_checkpointing="none")
STAGE_ENDS = [launched.STEPS * number for number in (1, 2, 3)]


@pytest.fixture(scope="module")
def two_ranks(root, small, tmp_path_factory):
    """Folders of runs that two ranks trained."""
    folder = tmp_path_factory.mktemp("two")
    corpus.damage(shutil.copytree(small, folder / "out"), 0)
    launched.launch(root, folder / "out", folder)
    return folder


@pytest.fixture(scope="module")
def one_rank(root, tmp_path_factory):
    """Folders of the same recipes trained here, alone."""
    folder = tmp_path_factory.mktemp("one")
    for name in ("stages", "validated", "odd"):
        loop.train(ranks.RECIPES[name], str(root), str(folder / name))
    return folder


def losses(run):
    return [record["loss.total"] for record in read(run / "metrics.jsonl") if "loss.total" in record]


def weights(run):
    return {
        f"{part}.{name}": value
        for part in ("transformer", "decoder")
        for name, value in load_file(run / "model" / part / "diffusion_pytorch_model.safetensors").items()
    }


def assert_close(left, right, tolerance):
    left, right = weights(left), weights(right)
    assert left.keys() == right.keys()
    largest = max(float((left[name] - right[name]).abs().max()) for name in left)
    assert largest <= tolerance, largest


@pytest.mark.slow
def test_two_ranks_train_what_one_trains(two_ranks, one_rank):
    """Every stage; the same samples and noise, and reductions in another order."""
    assert losses(two_ranks / "stages") == pytest.approx(losses(one_rank / "stages"), rel=2e-5)


@pytest.mark.slow
def test_replicas_and_shards_have_the_gradient_norm_of_one_rank(two_ranks, one_rank):
    expected = read(one_rank / "stages" / "metrics.jsonl")[0]["grad_norm"]
    for name in ("stages", "replicas", "offloaded"):
        assert read(two_ranks / name / "metrics.jsonl")[0]["grad_norm"] == pytest.approx(expected, rel=2e-4), name


@pytest.mark.slow
def test_muon_orthogonalizes_whole_matrices_on_two_ranks(root, two_ranks, tmp_path):
    loop.train(ranks.RECIPES["muon"], str(root), str(tmp_path))
    one, two = ([step["loss.total"] for step in read(run / "metrics.jsonl")] for run in (tmp_path, two_ranks / "muon"))
    assert two == pytest.approx(one, rel=1e-4)


@pytest.mark.slow
def test_replicas_train_what_shards_train(two_ranks):
    """And shards that wait in the memory of the host."""
    assert losses(two_ranks / "replicas") == pytest.approx(losses(two_ranks / "two")[:1], rel=2e-5)
    assert losses(two_ranks / "offloaded") == pytest.approx(losses(two_ranks / "two")[:1], rel=2e-5)


def checkpoint(run: Path, step: int) -> dict[str, torch.Tensor]:
    """Every tensor, joined from the rows of all ranks."""
    shards = [load_file(path) for path in sorted(run.glob(f"checkpoints/{step:08d}/*.safetensors"))]
    assert len(shards) == launched.NUM_RANKS
    return {name: torch.cat([shard[name] for shard in shards if name in shard]) for name in shards[0]}


@pytest.mark.slow
def test_a_rehearsal_of_paper_does_all_that_the_recipe_asks_for(two_ranks):
    run = two_ranks / "full"
    assert [record["step"] for record in read(run / "metrics.jsonl") if "validation.total" in record] == STAGE_ENDS
    assert sorted(int(path.stem) for path in run.glob("samples/*.mp4")) == STAGE_ENDS
    starts = [event["step"] for event in read(run / "events.jsonl") if event["event"] == "start"]
    assert starts == [0, launched.STEPS + 1]
    assert any(path.is_file() for path in (run / "latents").rglob("*"))


@pytest.mark.slow
def test_each_stage_changes_every_tensor_that_it_trains_and_no_other(two_ranks):
    built = world_model.build(launched.FULL.model)
    before = {
        f"model/{name}": parameter.detach()
        for network in ("dit", "dpt")
        for name, parameter in getattr(built, network).named_parameters(network)
    }
    for step, trained in zip(STAGE_ENDS, ("model/dit.", "model/dpt.", "model/")):
        after = checkpoint(two_ranks / "full", step)
        assert {tensor.dtype for tensor in after.values()} == {torch.float32}
        changed = {name for name in before if not torch.equal(before[name], after[name])}
        assert changed == {name for name in before if name.startswith(trained)}, step
        before = {name: after[name] for name in before}


@pytest.mark.slow
@pytest.mark.parametrize("step", STAGE_ENDS)
def test_validating_previewing_saving_and_resuming_change_no_weight(two_ranks, step):
    """Nor an average or a moment of the optimizer."""
    full, plain = (checkpoint(two_ranks / name, step) for name in ("full", "plain"))
    assert full.keys() == plain.keys()
    assert [name for name in full if not torch.equal(full[name], plain[name])] == []


@pytest.mark.slow
def test_all_ranks_stop_a_run_that_has_diverged(two_ranks):
    first, second = ((two_ranks / f"diverged-{rank}.txt").read_text() for rank in range(2))
    assert first == second
    assert "--back-to 2 " in first
    assert [int(path.name) for path in committed(two_ranks / "diverged" / "checkpoints")] == [2, 6]


@pytest.mark.slow
def test_a_damaged_clip_and_an_error_of_one_rank_cost_nothing_else(two_ranks, tmp_path):
    """Both ranks saved the step before the error, and resumed from it. One rank that nothing interrupts trains the same."""
    run = two_ranks / "damaged"
    assert {(two_ranks / f"damaged-{rank}.txt").read_text() for rank in range(2)} == {"the bucket is gone"}
    assert [event["step"] for event in runs.events(run, "start")] == [0, 3]
    assert len(runs.events(run, "corrupt")) == 1
    runs.train(launched.DAMAGED, two_ranks / "out", tmp_path)
    assert record.of_model(run / "model").damaged == record.of_model(tmp_path / "model").damaged
    assert losses(run) == pytest.approx(losses(tmp_path), rel=1e-4)


@pytest.mark.slow
def test_ranks_remember_different_latents_of_a_vae_that_they_trained(two_ranks, tmp_path):
    runs.train(launched.OWN_VAE, two_ranks / "out", tmp_path)
    assert losses(two_ranks / "own_vae") == pytest.approx(losses(tmp_path), rel=1e-3)


@pytest.mark.slow
def test_ranks_divide_the_windows_of_a_shared_cache(two_ranks):
    """One of the six clips is damaged."""
    first, second = ((two_ranks / f"one_cache-{rank}.txt").read_text().split() for rank in range(2))

    assert sorted([len(first), len(second)]) == [2, 3]
    assert len({*first, *second}) == 5
    assert losses(two_ranks / "one_cache") == losses(two_ranks / "damaged")


@pytest.mark.slow
def test_ranks_with_separate_caches_warn_and_encode_during_the_steps(two_ranks):
    run = two_ranks / "two_caches"

    assert runs.events(run, "cache_not_shared")
    assert not runs.events(run, "encoding")
    assert losses(run) == losses(two_ranks / "damaged")


@pytest.mark.slow
def test_a_run_resumes_with_another_number_of_ranks(root, two_ranks, tmp_path):
    """A step by two ranks, one more by one: the samples and noise of the run that never changed."""
    shutil.copytree(two_ranks / "two", tmp_path / "run", ignore=shutil.ignore_patterns("00000002", "model"))
    loop.train(ranks.RECIPES["two"], str(root), str(tmp_path / "run"))
    assert losses(tmp_path / "run") == pytest.approx(losses(two_ranks / "two"), rel=1e-4)
    assert losses(tmp_path / "run")[:1] == losses(two_ranks / "two")[:1]


@pytest.mark.slow
def test_validation_ends_though_ranks_do_not_divide_it(two_ranks, one_rank):
    """Three samples on two ranks: the fourth place only keeps the ranks together."""
    found = {}
    for folder in (two_ranks, one_rank):
        (record,) = (r for r in read(folder / "validated" / "metrics.jsonl") if "validation.total" in r)
        found[folder] = {name: value for name, value in record.items() if name.startswith("validation.")}
    assert set(found[two_ranks]) == {"validation.total", "validation.diffusion_rgb", "validation.diffusion_geometry"}
    assert found[two_ranks] == pytest.approx(found[one_rank], rel=1e-4)


@pytest.mark.slow
def test_a_preview_that_runs_out_of_memory_leaves_no_weight_gathered(root, tmp_path, monkeypatch):
    """It fails in the middle of the sharded transformer, while the averaged weights are in place."""
    forward = CogVideoXBlock.forward

    def fail_in_previews(self, **inputs):
        if any(frame.filename.endswith("previews.py") for frame in traceback.extract_stack()):
            raise torch.OutOfMemoryError("out of memory")
        return forward(self, **inputs)

    monkeypatch.setattr(CogVideoXBlock, "forward", fail_in_previews)
    recipe = ranks.generator(2, parallel=SHARDED, adam={"ema_decay": 0.5})
    loop.train(recipe, str(root), str(tmp_path / "plain"))
    loop.train(recipe.changed(logging=recipe.logging.changed(sample_every=1)), str(root), str(tmp_path / "failing"))
    assert [event["event"] for event in read(tmp_path / "failing" / "events.jsonl")].count("no_sample") == 2
    assert_close(tmp_path / "failing", tmp_path / "plain", 0)


@pytest.mark.slow
def test_the_stages_beside_the_papers_have_the_same_gradients_when_sharded(root, tmp_path):
    """The VAE is not called by `forward`, the renderer returns dataclasses, and adapters and heads train inside frozen networks."""
    others = Autoencoder(), Joint(freeze_backbone=True), Rendering(latent_weight=1.0)
    recipe = ranks.recipe(
        batch=1,
        sizes=(Size(frames=9, height=16, width=32),),
        model=ModelConfig(renderer=True, lora_rank=2),
        phases=[Phase(stage=stage, steps=1) for stage in others],
    )
    norms = {}
    for name, config in (("whole", recipe.parallel), ("sharded", SHARDED)):
        loop.train(recipe.changed(parallel=config), str(root), str(tmp_path / name))
        norms[name] = [record["grad_norm"] for record in read(tmp_path / name / "metrics.jsonl")]
    assert norms["sharded"] == pytest.approx(norms["whole"], rel=1e-3)


@pytest.mark.slow
def test_a_decoder_with_a_motion_branch_has_the_same_gradients_when_sharded(root, tmp_path):
    """The recipes `decoder` and `small` have such a decoder, and every run on a GPU is sharded."""
    model = ModelConfig(decoder=ModelConfig().decoder_config.changed(motion_branch=32))
    phases = [
        {"stage": {"kind": "decoder", "trains": part}, "steps": 1} for part in ("motion_branch", "motion_blend", "all")
    ]
    recipe = ranks.recipe(batch=1, model=model, phases=phases)
    norms = {}
    for name, config in (
        ("whole", recipe.parallel),
        ("sharded", SHARDED),
        ("half", SHARDED.changed(precision="bfloat16")),
    ):
        loop.train(recipe.changed(parallel=config), str(root), str(tmp_path / name))
        norms[name] = [record["grad_norm"] for record in read(tmp_path / name / "metrics.jsonl")]
    assert norms["sharded"] == pytest.approx(norms["whole"], rel=1e-4)
    assert norms["half"] == pytest.approx(norms["whole"], rel=0.2)


@pytest.mark.slow
def test_gradients_are_sharded_after_every_micro_batch(root, tmp_path):
    """FSDP2 sets `grad` when it reduces. Until then it keeps the whole gradient elsewhere."""
    gradients = []
    with after_backward(lambda networks, _: gradients.append({type(p.grad) for p in networks.parameters().values()})):
        loop.train(ranks.generator(1, parallel=SHARDED), str(root), str(tmp_path))
    assert gradients == [{DTensor}, {DTensor}]


def test_a_model_with_offloaded_weights_computes_on_the_device_of_its_mesh():
    built = world_model.build(ModelConfig())
    with parallel.join() as world:
        parallel.place(built.dit, SHARDED.changed(offload=True), world)
        weight = next(built.dit.parameters())
        weight.device_mesh._device_type = "cuda"  # as on a machine with a GPU
        try:
            assert (weight.device.type, built.device.type) == ("cpu", "cuda")
        finally:
            weight.device_mesh._device_type = "cpu"


def test_float8_computes_gradients_for_any_number_of_tokens(monkeypatch):
    """On the device `meta`, which checks shapes as a GPU does."""
    pytest.importorskip("torchao")
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: (9, 0))
    transformer = nn.ModuleDict({"blocks": nn.ModuleList([nn.Sequential(nn.Linear(32, 64, device="meta"))])})
    parallel._convert_to_float8(transformer, torch.device("cuda"))
    (layer,) = transformer.blocks[0]
    assert type(layer) is not nn.Linear
    layer(torch.empty(257, 32, device="meta", requires_grad=True)).sum().backward()
    assert layer.weight.grad.shape == (64, 32)


@pytest.mark.slow
def test_half_precision_is_close_and_its_weights_stay_whole(two_ranks):
    """bfloat16 arithmetic, recomputed blocks, two ranks: the same loss within half precision, and float32 weights."""
    assert losses(two_ranks / "half")[0] == pytest.approx(losses(two_ranks / "two")[0], rel=0.01)
    assert math.isfinite(losses(two_ranks / "half")[1])  # of both networks
    assert losses(two_ranks / "half")[0] != losses(two_ranks / "two")[0]
    assert {value.dtype for value in weights(two_ranks / "half").values()} == {torch.float32}


@pytest.mark.slow
def test_two_ranks_that_share_a_sample_train_what_one_trains(two_ranks, one_rank):
    """Losses and lengths of gradients; also of 27 video tokens, which two ranks cannot divide, with blocks recomputed."""
    mine, theirs = (read(folder / "metrics.jsonl") for folder in (two_ranks / "shared", one_rank / "odd"))
    assert len(mine) == len(theirs) == 2
    for name in ("loss.total", "grad_norm"):
        assert [r[name] for r in mine] == pytest.approx([r[name] for r in theirs], rel=2e-4), name


@pytest.mark.parametrize(("tokens", "padded"), [(4, 4), (5, 6), (6, 6), (1, 2)])
def test_tokens_are_padded_only_where_ranks_do_not_divide_them(tokens, padded):
    assert sequence._pad(torch.ones(1, tokens, 3), 2, axis=1).shape == (1, padded, 3)


def test_heads_that_ranks_cannot_share_are_refused():
    with pytest.raises(InputError, match="the transformer's 2 heads do not divide among so many ranks"):
        sequence.divide_tokens(world_model.build(ModelConfig()).dit, None, 3)


@pytest.mark.slow
def test_the_first_rank_alone_writes_logs(two_ranks):
    steps = [record["step"] for record in read(two_ranks / "two" / "metrics.jsonl")]
    assert steps == [1, 2]
    events = [json.loads(line) for line in (two_ranks / "full" / "events.jsonl").read_text().splitlines()]
    ends = [event for event in events if event["event"] in ("start", "finished")]
    assert [(event["event"], event.get("step"), event.get("ranks")) for event in ends] == [
        ("start", 0, 2), ("start", 3, 2), ("finished", 6, None),
    ]  # fmt: skip


@pytest.fixture(scope="module")
def batch(root):
    from worldreel.train.data import reader
    from worldreel.train.data.stream import Stream

    stream = Stream(root, batch=1, sizes=ranks.BASE.sizes)
    return reader.read(stream, str(root), Joint().parts, ranks.BASE.reading, [0]).batch


def gradient(batch, what):
    built = world_model.build(ModelConfig())
    with parallel.join() as world:
        for module in (built.dit, built.dpt):
            parallel.place(module, Parallel(activation_checkpointing=what), world)
        stages.loss(Joint(), built, batch, Noise(seed=0, positions=(0,)))["total"].backward()
    return {n: p.grad for part in (built.dit, built.dpt) for n, p in part.named_parameters() if p.grad is not None}


@pytest.mark.slow
def test_what_is_recomputed_is_what_was_computed(batch):
    """Gradients are the same bits whether blocks are kept, recomputed, or recomputed but for attention."""
    kept = gradient(batch, "none")
    assert len(kept) > 50
    for what in ("full", "selective"):
        again = gradient(batch, what)
        assert again.keys() == kept.keys()
        assert all(torch.equal(again[name], kept[name]) for name in kept), what


@pytest.mark.slow
def test_attention_is_not_run_again(batch, monkeypatch):
    """Counts attention calls of the transformer: twice as many with full recomputation, no more with selective."""
    from torch.utils._python_dispatch import TorchDispatchMode

    class Counting(TorchDispatchMode):
        calls = 0

        def __torch_dispatch__(self, function, types, args=(), kwargs=None):
            name = str(function)
            Counting.calls += parallel.ATTENTION in name and "backward" not in name
            return function(*args, **(kwargs or {}))

    def attentions(what):
        built = world_model.build(ModelConfig())
        parallel.checkpoint_activations(built.dit, what)
        Counting.calls = 0
        with Counting():
            stages.loss(Generator(), built, batch, Noise(seed=0, positions=(0,)))["total"].backward()
        return Counting.calls

    plain = attentions("none")
    full = attentions("full")
    selective = attentions("selective")
    layers = world_model.build(ModelConfig()).dit.config.num_layers
    assert full == plain + layers
    assert selective == plain


def test_half_precision_masters_are_refused():
    """Small updates would be rounded away."""
    with (
        parallel.join() as world,
        pytest.raises(InputError, match=r"weight is torch.bfloat16, but trained weights must be float32"),
    ):
        parallel.place(nn.Linear(2, 2).bfloat16(), Parallel(), world)


def test_batches_that_ranks_cannot_share_are_refused():
    with pytest.raises(InputError, match="batch is 2, which does not divide among 3 ranks"):
        checks.check_machine(ranks.BASE, 3)
    with pytest.raises(
        InputError, match=r"is 6, not a multiple of parallel\.micro_batch=4: set parallel\.micro_batch=2"
    ):
        checks.check_machine(ranks.recipe(batch=12, parallel=Parallel(micro_batch=4)), 2)
    with pytest.raises(InputError, match=r"parallel\.sequence_parallel is 2, which does not divide 3 ranks"):
        checks.check_machine(ranks.recipe(parallel=Parallel(sequence_parallel=2)), 3)
    with pytest.raises(ValueError, match=r"with compile=true is not supported: set parallel\.compile=false"):
        Parallel(sequence_parallel=2, compile=True)


def test_every_repeated_block_is_found():
    built = world_model.build(ModelConfig())
    assert set(built.dit.transformer_blocks) <= set(parallel.blocks(built.dit))
    assert set(built.dpt.backbone.blocks) <= set(parallel.blocks(built.dpt))


def test_a_group_that_is_there_is_joined_and_left_alone():
    """As under Ray Train, which makes the group itself."""
    with parallel.join() as outer, parallel.join() as inner:
        assert (inner.rank, inner.size) == (outer.rank, outer.size) == (0, 1)
        assert inner.sum([1.0, 2.0]) == [1.0, 2.0]
    assert not torch.distributed.is_initialized()


def test_float8_is_refused_where_no_device_has_it(root, tmp_path):
    with pytest.raises(InputError, match="needs an H100"):
        loop.train(ranks.recipe(parallel=Parallel(precision="float8")), str(root), str(tmp_path))
