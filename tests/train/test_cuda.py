"""Tests training on a GPU: in bfloat16, sharded, compiled and resumed."""

import pytest
import torch

from tests.support.gpu import card
from tests.support.training import examples, ranks, runs
from worldreel.shared.errors import InputError
from worldreel.train import stages
from worldreel.train.config import Decoder, Generator, Joint, ModelConfig, Parallel, largest_size
from worldreel.train.data.noise import Noise
from worldreel.train.encoding import latents
from worldreel.train.forecast import activations
from worldreel.train.run.preflight import trials
from worldreel.train.saved import loading
from worldreel.train.step import parallel

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a CUDA device"),
    pytest.mark.filterwarnings("default"),  # of another build of torch
]


@pytest.fixture
def float32_sums():
    """Disables TF32, so that the losses on a GPU can be compared with those on a CPU."""
    before = torch.backends.cuda.matmul.allow_tf32, torch.backends.cudnn.allow_tf32
    torch.backends.cuda.matmul.allow_tf32 = torch.backends.cudnn.allow_tf32 = False
    yield
    torch.backends.cuda.matmul.allow_tf32, torch.backends.cudnn.allow_tf32 = before


def train_on_cpu(recipe, root, run, monkeypatch):
    """Trains with CUDA hidden, and returns the loss of each step."""
    with monkeypatch.context() as patch:
        patch.setattr(torch.cuda, "is_available", lambda: False)
        runs.train(recipe, root, run)
    return dict(runs.losses(run))


@pytest.mark.release
@pytest.mark.parametrize(
    ("precision", "recompute"), [("float32", "none"), ("bfloat16", "selective"), ("bfloat16", "full")]
)
def test_gpu_losses_match_cpu_losses_in_every_stage(root, tmp_path, monkeypatch, float32_sums, precision, recompute):
    config = Parallel(activation_checkpointing=recompute, precision=precision)
    assert runs.train(ranks.recipe(preflight=True, parallel=config), root, tmp_path / "gpu").finished

    gpu_losses = dict(runs.losses(tmp_path / "gpu"))
    cpu_losses = train_on_cpu(ranks.BASE, root, tmp_path / "cpu", monkeypatch)
    assert gpu_losses == pytest.approx(cpu_losses, rel=1e-3 if precision == "float32" else 0.05)


@pytest.mark.skipif(card.IS_SIMULATED, reason="torch.compile needs a real GPU")
def test_compiled_blocks_give_the_same_losses(root, tmp_path):
    for name, compiled in (("plain", False), ("compiled", True)):
        config = Parallel(activation_checkpointing="selective", precision="float32", compile=compiled)
        assert runs.train(ranks.generator(2, parallel=config), root, tmp_path / name).finished
    assert dict(runs.losses(tmp_path / "compiled")) == pytest.approx(dict(runs.losses(tmp_path / "plain")), rel=1e-3)


@pytest.mark.release
def test_previews_work_with_offloaded_weights(root, tmp_path):
    recipe = ranks.generator(1, parallel=Parallel(offload=True), logging=ranks.BASE.logging.changed(sample_every=1))
    assert runs.train(recipe, root, tmp_path).finished
    assert (tmp_path / "samples" / "00000001.mp4").exists()


@pytest.mark.release
def test_resumed_gpu_training_is_bit_identical_to_an_uninterrupted_run(root, tmp_path):
    """At this small size, all kernels of a step are deterministic."""
    assert runs.train(ranks.generator(4), root, tmp_path / "four").finished

    runs.train(ranks.generator(2), root, tmp_path / "halves")
    assert runs.train(ranks.generator(4), root, tmp_path / "halves").finished

    assert runs.losses(tmp_path / "halves") == runs.losses(tmp_path / "four")
    runs.assert_equal(runs.weights(tmp_path / "halves"), runs.weights(tmp_path / "four"))


def test_gpu_training_resumed_between_stages_matches_cpu_losses(small, tmp_path, monkeypatch):
    stages = [("generator", 1), ("decoder", 1), ("joint", 1)]
    runs.train(ranks.quick(*stages[:2]), small, tmp_path / "gpu")
    assert runs.train(ranks.quick(*stages), small, tmp_path / "gpu").finished
    expected = train_on_cpu(ranks.quick(*stages), small, tmp_path / "cpu", monkeypatch)
    assert dict(runs.losses(tmp_path / "gpu")) == pytest.approx(expected, rel=0.05)


@pytest.mark.release
def test_latent_cache_does_not_change_gpu_losses(root, tmp_path):
    for name in ("live", "filling", "kept"):
        cache = "" if name == "live" else str(tmp_path / "cache")
        assert runs.train(ranks.recipe(latent_cache=cache), root, tmp_path / name).finished
    assert runs.losses(tmp_path / "filling") == runs.losses(tmp_path / "live")
    assert runs.losses(tmp_path / "kept") == runs.losses(tmp_path / "live")


@pytest.mark.skipif(card.IS_SIMULATED, reason="the simulated GPU has no queue to wait for")
@pytest.mark.parametrize("stage", [Generator(), Decoder(), Joint()], ids=lambda stage: stage.kind)
def test_forward_and_backward_passes_never_synchronize_with_the_gpu(stage):
    """CUDA's sync debug mode turns every synchronization into an error."""
    models = loading.build(ModelConfig())
    for module in models.modules:
        module.to("cuda")
    batch = examples.batch("orbit", "lateral").map_tensors(torch.Tensor.pin_memory).to("cuda")
    for module in stages.trainable(stage, models).values():
        module.requires_grad_(True)
    total_weight = torch.ones((), device="cuda")

    for debug_mode in ("default", "error"):  # the first time, libraries are loaded
        torch.cuda.set_sync_debug_mode(debug_mode)
        try:
            losses = stages.loss(stage, models, batch, Noise(seed=0, positions=(3, 4)), total_weight)
            losses["total"].backward()
        finally:
            torch.cuda.set_sync_debug_mode("default")

    assert losses["total"].isfinite()


def test_selective_checkpointing_recognizes_every_attention_backend():
    """Selective activation checkpointing finds attention by its operator's name, which differs between backends."""
    from torch.nn.attention import SDPBackend, sdpa_kernel
    from torch.utils._python_dispatch import TorchDispatchMode

    class Names(TorchDispatchMode):
        def __torch_dispatch__(self, function, types, args=(), kwargs=None):
            seen.add(str(function))
            return function(*args, **(kwargs or {}))

    query = torch.randn(1, 2, 128, 64, device="cuda", dtype=torch.bfloat16)
    for backend in (SDPBackend.FLASH_ATTENTION, SDPBackend.EFFICIENT_ATTENTION, SDPBackend.CUDNN_ATTENTION):
        seen = set()
        with sdpa_kernel(backend), Names():
            torch.nn.functional.scaled_dot_product_attention(query, query, query)
        assert any(parallel.ATTENTION in name for name in seen), (backend, seen)


def test_vae_memory_estimate_matches_the_measured_peak_under_autocast():
    models = loading.build(ranks.BASE.model)
    recipe = ranks.BASE
    device = torch.device("cuda")
    size = largest_size(recipe.sizes)
    forecast = activations.of_vae_encoder(models, size, torch.bfloat16)
    parallel.freeze(models.vae, recipe.parallel, device)
    vae = models.vae.to(device)
    video = torch.zeros(1, size.frames, size.height, size.width, 3, device=device)

    with card.memory() as counted, parallel.precision(recipe.parallel, device), torch.no_grad():
        before = counted.now
        latents.encode(vae, video)

    assert counted.peak - before == pytest.approx(forecast, rel=0.15)


def test_generator_can_be_trained_after_a_phase_that_trains_the_vae(small, tmp_path):
    assert runs.train(ranks.quick(("autoencoder", 1), ("generator", 1)), small, tmp_path).finished


def test_preflight_rejects_a_gpu_without_room_for_the_optimizer_state(small, tmp_path, monkeypatch):
    try_steps = trials.try_steps

    def try_on_a_small_gpu(needs, networks):
        with card.memory() as counted:
            before = counted.now
            trials._check_gradient(needs.recipe.schedule[0], needs.data, networks)
            step_bytes = counted.peak - before
        one_moment = sum(parameter.nbytes for parameter in networks.models.dit.parameters())
        with card.memory(free=step_bytes + one_moment):
            try_steps(needs, networks)

    monkeypatch.setattr(trials, "try_steps", try_on_a_small_gpu)

    with pytest.raises(InputError, match=r"ran out of memory in a trial step of the stage `generator`.*Use .*GPUs"):
        runs.train(ranks.quick(("generator", 1), preflight=True), small, tmp_path)
