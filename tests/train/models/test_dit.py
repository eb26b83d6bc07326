"""Tests widening, which adds geometry channels to a transformer without changing its RGB output."""

import pytest
import torch
from diffusers.models.transformers.cogvideox_transformer_3d import CogVideoXTransformer3DModel
from diffusers.pipelines.cogvideo.pipeline_cogvideox_image2video import CogVideoXImageToVideoPipeline

from worldreel.shared.errors import InputError
from worldreel.train import bases
from worldreel.train.bases import cogvideox, diffusion
from worldreel.train.models import dit, lora


def _base(**changes) -> CogVideoXTransformer3DModel:
    """Builds a tiny CogVideoX image-to-video transformer with fixed random weights."""
    torch.manual_seed(0)
    config = {
        "num_attention_heads": 2,
        "attention_head_dim": 16,
        "in_channels": 32,
        "out_channels": 16,
        "time_embed_dim": 32,
        "text_embed_dim": 32,
        "num_layers": 2,
        "sample_height": 6,
        "sample_width": 8,
        "sample_frames": 9,
        "max_text_seq_length": 16,
        "use_rotary_positional_embeddings": True,
    }
    return CogVideoXTransformer3DModel(**config | changes)


def _inputs(channels: int, height: int = 6, width: int = 8) -> tuple[torch.Tensor, ...]:
    rng = torch.Generator().manual_seed(1)
    noisy = torch.randn(2, 3, channels, height, width, generator=rng)
    image = torch.randn(2, 3, 16, height, width, generator=rng)
    return noisy, image, torch.randn(2, 16, 32, generator=rng), torch.tensor([3, 900])


@pytest.mark.parametrize(("height", "width"), [(6, 8), (2, 4), (10, 6)])
def test_adding_geometry_channels_keeps_the_rgb_output_bit_identical(height, width):
    base = _base()
    wide = dit.widen(base)
    noisy, image, text, t = _inputs(32, height, width)

    with torch.no_grad():
        old = dit.predict(base, noisy[:, :, :16], image, text, t)
        new = dit.predict(wide, noisy, image, text, t)

    assert torch.equal(new[:, :, :16], old)
    assert not new[:, :, 16:].any()


def test_adding_geometry_channels_changes_only_the_input_and_output_layers():
    base = _base().state_dict()
    wide = dit.widen(_base()).state_dict()
    assert base.keys() == wide.keys()
    changed = {name for name in base if base[name].shape != wide[name].shape}
    assert changed == {"patch_embed.proj.weight", "proj_out.weight", "proj_out.bias"}
    assert all(torch.equal(base[name], wide[name]) for name in base.keys() - changed)


def test_added_input_and_output_channels_get_gradients_in_the_first_step():
    wide = dit.widen(_base())
    noisy, image, text, t = _inputs(32)
    loss = (dit.predict(wide, noisy, image, text, t) - 1).square().mean()
    loss.backward()
    assert wide.proj_out.weight.grad[64:].abs().max() > 0
    assert wide.patch_embed.proj.weight.grad[:, 32:].abs().max() > 0


def test_adding_image_and_geometry_channels_keeps_a_text_to_video_models_output():
    """Like CogVideoX-2B, the model has 16 input channels, no rotary embeddings, and an SNR shift of 3."""
    base = _base(in_channels=16, use_rotary_positional_embeddings=False)
    wide = dit.widen(base, 32, 16)
    noisy, image, text, t = _inputs(32)

    with torch.no_grad():
        old = base(noisy[:, :, :16], encoder_hidden_states=text, timestep=t, return_dict=False)[0]
        new = dit.predict(wide, noisy, image, text, t)

    assert torch.equal(new[:, :, :16], old)
    assert not new[:, :, 16:].any()
    assert torch.equal(bases.of(wide).alpha_bar(wide), diffusion.alpha_bar(snr_shift_scale=3.0))


def test_geometry_output_equals_rgb_output_if_initialized_by_copying():
    wide = dit.widen(_base(), rows="copy")
    noisy, image, text, t = _inputs(32)
    v = dit.predict(wide, noisy, image, text, t)
    assert torch.equal(v[:, :, 16:], v[:, :, :16])


def test_widening_does_not_modify_the_original_transformer():
    base = _base()
    before = {name: value.clone() for name, value in base.state_dict().items()}
    dit.widen(base).proj_out.weight.data += 1
    assert base.config.in_channels == 32
    assert all(torch.equal(value, before[name]) for name, value in base.state_dict().items())


def test_adding_geometry_channels_to_cogvideox_5b_gives_the_expected_shapes():
    with torch.device("meta"):
        base = CogVideoXTransformer3DModel(
            num_attention_heads=48,
            in_channels=32,
            num_layers=42,
            use_rotary_positional_embeddings=True,
            use_learned_positional_embeddings=True,
        )

    wide = dit.widen(base)

    assert sum(value.numel() for value in base.parameters()) == 5_570_479_680
    before = base.state_dict()
    after = wide.state_dict()
    assert before.keys() == after.keys()
    assert {name for name in before if before[name].shape != after[name].shape} == {
        "patch_embed.proj.weight",
        "proj_out.weight",
        "proj_out.bias",
    }
    assert all(value.is_meta for value in after.values())
    assert wide.patch_embed.proj.weight.shape == (3072, 48, 2, 2)
    assert wide.proj_out.weight.shape == (128, 3072)
    assert wide.config.in_channels == 48
    assert wide.config.out_channels == 32


def test_widening_rejects_cogvideox_1_5_and_already_widened_models():
    with pytest.raises(InputError, match=r"1\.5"):
        dit.widen(_base(patch_size_t=2, patch_bias=False))
    with pytest.raises(InputError, match="have been widened"):
        dit.widen(dit.widen(_base()))


def test_learned_position_embeddings_are_used_only_at_their_native_video_size(monkeypatch):
    """By itself, diffusers would refuse other resolutions, and use sinusoids for other numbers of frames."""
    base = _base(use_learned_positional_embeddings=True)
    base.patch_embed.pos_embedding.add_(1)  # as training would have moved it
    monkeypatch.setattr(type(base.patch_embed), "_get_positional_embeddings", lambda *a, **k: pytest.fail("sines"))
    noisy, image, text, t = _inputs(32)

    with torch.no_grad():
        native_output = dit.predict(base, noisy[:, :, :16], image, text, t)
        assert torch.equal(dit.predict(dit.widen(base), noisy, image, text, t)[:, :, :16], native_output)

        # Other resolutions and lengths run too.
        assert dit.predict(base, *_inputs(16, 8, 8)).shape == (2, 3, 16, 8, 8)
        longer = tuple(torch.cat((value, value[:, :2]), dim=1) for value in (noisy[:, :, :16], image))
        assert dit.predict(base, *longer, text, t).shape == (2, 5, 16, 6, 8)

        # Back at the native size, the embeddings are used again.
        assert torch.equal(dit.predict(base, noisy[:, :, :16], image, text, t), native_output)
        base.patch_embed.pos_embedding.zero_()
        assert not torch.equal(dit.predict(base, noisy[:, :, :16], image, text, t), native_output)


def test_adding_geometry_channels_shares_all_other_layers_with_the_original():
    base = _base()
    wide = dit.widen(base)

    addresses = {name: value.data_ptr() for name, value in wide.named_parameters()}
    assert {name for name, value in base.named_parameters() if value.data_ptr() != addresses[name]} == {
        "patch_embed.proj.weight", "patch_embed.proj.bias", "proj_out.weight", "proj_out.bias",
    }  # fmt: skip
    assert base.patch_embed.proj.in_channels == 32


@pytest.mark.parametrize("size", [(6, 8), (4, 10)])
def test_rotary_embeddings_match_the_diffusers_pipeline(size):
    transformer = _base()
    pipeline = CogVideoXImageToVideoPipeline.__new__(CogVideoXImageToVideoPipeline)
    pipeline.transformer = transformer
    pipeline.vae_scale_factor_spatial = 8

    theirs = pipeline._prepare_rotary_positional_embeddings(size[0] * 8, size[1] * 8, 3, torch.device("cpu"))
    ours = cogvideox.rotary(transformer, 3, *size, torch.device("cpu"))

    assert all(torch.equal(a, b) for a, b in zip(ours, theirs))


def test_widened_transformer_survives_save_pretrained_and_from_pretrained(tmp_path):
    wide = dit.widen(_base())
    wide.save_pretrained(tmp_path)
    loaded = CogVideoXTransformer3DModel.from_pretrained(tmp_path)
    inputs = _inputs(32)
    assert torch.equal(dit.predict(loaded, *inputs), dit.predict(wide, *inputs))


def test_lora_adapters_start_as_identity_then_train_and_merge_without_changing_the_output():
    wide = dit.widen(_base())
    inputs = _inputs(32)
    before = dit.predict(wide, *inputs)

    adapted = lora.add(wide, 4)
    assert torch.equal(dit.predict(adapted, *inputs), before)

    # Train only the adapters and the first and last layers.
    adapted.requires_grad_(False)
    trainable = list(lora.trainable(adapted).requires_grad_(True).parameters())
    assert sum(value.numel() for value in trainable) < 0.5 * sum(value.numel() for value in adapted.parameters())
    optimizer = torch.optim.SGD(trainable, lr=0.1)
    for _ in range(2):
        optimizer.zero_grad()
        (dit.predict(adapted, *inputs) - 1).square().mean().backward()
        optimizer.step()
    assert all(value.grad is not None for value in trainable)

    merged = lora.merge(adapted)
    after = dit.predict(adapted, *inputs)
    assert (after - before).abs().max() > 1e-3
    assert torch.allclose(dit.predict(merged, *inputs), after, atol=1e-5)
    assert merged.state_dict().keys() == _base().state_dict().keys()
