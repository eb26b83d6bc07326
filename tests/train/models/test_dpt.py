"""The decoder's shapes, ranges and symmetries."""

import pytest
import torch

from worldreel.shared.errors import InputError
from worldreel.train.config import SIZES, DecoderConfig, Parallel
from worldreel.train.models import dpt
from worldreel.train.models.dpt import TemporalAttention, TemporalDPT, positions
from worldreel.train.run.checkpoint import checkpoints
from worldreel.train.saved.upgrade import upgrade_decoder
from worldreel.train.step import parallel


def _latent(*shape: int) -> torch.Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(0))


@pytest.fixture(scope="module")
def decoder() -> TemporalDPT:
    torch.manual_seed(0)
    return TemporalDPT("tiny")


@pytest.mark.parametrize(("frames", "height", "width"), [(3, 6, 8), (1, 2, 2), (5, 4, 10)])
def test_decoder_outputs_have_the_expected_shapes_at_any_latent_size(decoder, frames, height, width):
    predicted = decoder(_latent(2, frames, 16, height, width))

    map_shape = (2, frames, 8 * height, 8 * width)
    assert predicted.depth.shape == predicted.dynamic_logit.shape == map_shape
    assert predicted.points.shape == predicted.scene_flow.shape == (*map_shape, 3)
    assert predicted.camera.shape == (2, frames, 9)
    assert (predicted.depth > 0).all()


def test_untrained_decoder_predicts_unit_depth_and_no_motion(decoder):
    predicted = decoder(_latent(1, 3, 16, 6, 8))
    assert (predicted.depth - 1).abs().max() < 0.1
    assert predicted.scene_flow.abs().max() < 0.1
    expected = torch.tensor([0.0, 0, 0, 0, 0, 0, 1, 1, 1])
    assert (predicted.camera - expected).abs().max() < 0.1


def test_decoder_output_does_not_depend_on_other_samples_of_the_batch(decoder):
    latent = _latent(3, 3, 16, 4, 4)
    together = decoder(latent)
    alone = decoder(latent[1:2])
    assert torch.allclose(together.points[1], alone.points[0], atol=1e-6)
    assert torch.allclose(together.camera[1], alone.camera[0], atol=1e-6)


def test_decoder_output_depends_on_other_frames(decoder):
    latent = _latent(1, 3, 16, 4, 4)
    other = latent.clone()
    other[:, 2] += 1
    assert (decoder(latent).depth[:, 0] - decoder(other).depth[:, 0]).abs().max() > 0


def test_every_decoder_parameter_gets_a_nonzero_gradient():
    torch.manual_seed(0)
    decoder = TemporalDPT("tiny")
    for module in decoder.modules():
        if isinstance(module, TemporalAttention):
            torch.nn.init.normal_(module.out.weight, std=0.02)  # past its start as the identity
    torch.nn.init.normal_(decoder.heads.tasks["sky"][-1].weight, std=0.02)  # past its start at zero

    predicted = decoder(_latent(1, 3, 16, 6, 8))
    outputs = (
        predicted.depth,
        predicted.points,
        predicted.camera,
        predicted.dynamic_logit,
        predicted.sky_logit,
        predicted.scene_flow,
    )
    sum((output * _latent(*output.shape)).sum() for output in outputs).backward()

    assert not [name for name, value in decoder.named_parameters() if value.grad is None or not value.grad.any()]


def test_heads_stay_in_single_precision_under_autocast(decoder):
    with torch.autocast("cpu", torch.bfloat16):
        predicted = decoder(_latent(1, 3, 16, 4, 4))
    assert {value.dtype for value in predicted.tensors().values()} == {torch.float32}


def test_gradient_checkpointing_does_not_change_the_decoders_gradient(decoder):
    latent = _latent(1, 3, 16, 4, 4).requires_grad_()
    decoder(latent).points.sum().backward()
    expected = latent.grad
    latent.grad = None

    decoder.backbone.gradient_checkpointing = True
    decoder(latent).points.sum().backward()
    decoder.backbone.gradient_checkpointing = False

    assert torch.equal(latent.grad, expected)


def test_attention_over_time_starts_as_the_identity():
    features = _latent(6, 8, 4, 4)
    assert torch.equal(TemporalAttention(8, 2)(features, 2), features)


def test_position_embeddings_differ_for_all_tokens():
    embeddings = positions(3, 5, 32, torch.zeros(()))
    assert torch.cdist(embeddings, embeddings).fill_diagonal_(9).min() > 0.1


def test_default_decoder_has_the_parameter_count_of_the_paper_size():
    with torch.device("meta"):
        decoder = TemporalDPT()
    assert decoder.config == SIZES["paper"]
    blocks = sum(value.numel() for value in decoder.backbone.blocks.parameters())
    assert blocks == 12 * (12 * 768**2 + 13 * 768)
    assert 1.4e8 < sum(value.numel() for value in decoder.parameters()) < 2.4e8


def test_decoder_config_rejects_inconsistent_dimensions():
    with pytest.raises(ValueError, match="width must be divisible"):
        DecoderConfig(width=100)
    with pytest.raises(ValueError, match="includes block 11"):
        DecoderConfig(depth=6)


def test_scene_flow_head_gets_gradients_even_if_all_preactivations_are_negative():
    head = TemporalDPT("tiny").heads.tasks["scene_flow"]
    torch.nn.init.constant_(head[0].bias, -100.0)
    head(_latent(1, 8, 4, 4)).sum().backward()
    assert head[0].weight.grad.all()


@pytest.mark.parametrize("is_old", [True, False])
@pytest.mark.parametrize("source", ["model", "checkpoint"])
def test_scene_flow_head_keeps_its_output_when_loaded_from_old_or_current_weights(source, is_old, tmp_path):
    """The releases up to 0aa322a stored only the two convolutions, with a ReLU between them."""
    stored, loaded = TemporalDPT("tiny"), TemporalDPT("tiny")
    head = stored.heads.tasks["scene_flow"]
    features = _latent(1, 8, 4, 4)
    expected = head[2](head[0](features).relu()).permute(0, 2, 3, 1) if is_old else head(features)

    def as_stored(tensors):
        return {name: value for name, value in tensors if not (is_old and name.endswith((".leak", ".unit")))}

    if source == "model":
        loaded.load_state_dict(upgrade_decoder(as_stored(stored.state_dict().items()), stored.config))
    else:
        tensors = as_stored(checkpoints._named_tensors({"dpt": stored}, None, {}, frozen_weights=()))
        checkpoints._write(tmp_path / "rank-00000.safetensors", tensors, dict.fromkeys(tensors, 0))
        checkpoints._write_state(tmp_path, {"ranks": 1})
        checkpoints.Checkpoints.restore(tmp_path, {"dpt": loaded}, None, {})

    torch.testing.assert_close(loaded.heads.tasks["scene_flow"](features), expected, atol=1e-7, rtol=1e-4)


def _outputs_and_gradients(config: Parallel) -> list[torch.Tensor]:
    """Runs a tiny decoder forward and backward, and returns its outputs followed by its parameters' gradients."""
    torch.manual_seed(0)
    decoder = TemporalDPT("tiny")
    with parallel.join() as world:
        parallel.prepare_for_training(decoder, config, world)
        outputs = list(decoder(_latent(3, 3, 16, 4, 6).to(world.device)).tensors().values())
        sum(output.square().mean() for output in outputs).backward()
        return outputs + [parallel.gather_full_tensor(parameter.grad) for parameter in decoder.parameters()]


@pytest.mark.slow
@pytest.mark.parametrize("checkpointing", ["none", "full"])
def test_running_dense_heads_on_chunks_of_frames_keeps_outputs_and_gradients(monkeypatch, checkpointing):
    config = Parallel(mode="fsdp", precision="float32", activation_checkpointing=checkpointing)
    at_once = _outputs_and_gradients(config)

    elements_per_frame = SIZES["tiny"].features // 2 * 32 * 48
    monkeypatch.setattr(dpt, "MAX_HEAD_ELEMENTS", 2 * elements_per_frame)

    torch.testing.assert_close(_outputs_and_gradients(config), at_once, rtol=1e-3, atol=1e-6)


@pytest.mark.parametrize("taps", [(0, 1, 1, 3), (0, 1, 2, -1)])
def test_decoder_with_invalid_taps_warns_when_built_and_refuses_to_run(taps, caplog):
    decoder = TemporalDPT(SIZES["tiny"].changed(taps=taps))

    with pytest.raises(InputError, match="four different blocks from 0 to 3"):
        decoder(torch.zeros(1, 3, 16, 4, 4))
    assert "four different blocks" in caplog.text
