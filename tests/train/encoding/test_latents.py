"""Checks the normalization of depth and flow, the VAE's latents, and the text embeddings."""

from dataclasses import replace

import pytest
import torch

from tests.support.training import examples
from worldreel.pipelines.evaluate.model import decoder
from worldreel.shared.errors import InputError
from worldreel.train.config import Generator, LatentConfig
from worldreel.train.data import sample, targets
from worldreel.train.data.noise import Noise
from worldreel.train.encoding import latents, text_encoders
from worldreel.train.encoding.geometry import depth_and_flow, geometry_video
from worldreel.train.models import dit
from worldreel.train.stages.generator import denoise

CONFIG = LatentConfig()
STORED_FLOW = LatentConfig(rigid_flow=False)


def _noise(size: int) -> Noise:
    return Noise(seed=0, positions=tuple(range(size)))


def test_depth_and_flow_are_normalized_by_their_quantiles_for_the_vae():
    batch = examples.batch("orbit")
    depth = torch.linspace(1, 2, batch.depth.numel()).reshape(batch.depth.shape)
    flow = torch.zeros_like(batch.flow)
    flow[..., 0] = 4.0
    flow[..., 1] = -2.0

    video, ranges = geometry_video(replace(batch, depth=depth, flow=flow), STORED_FLOW)

    assert ranges.depth_min.item() == pytest.approx(1.02, abs=1e-3)
    assert ranges.depth_max.item() == pytest.approx(1.98, abs=1e-3)
    assert ranges.flow_max.item() == 4
    expected = (2 * (depth - 1.02) / 0.96 - 1).clamp(-1, 1)
    assert torch.allclose(video[..., 0], expected, atol=2e-3)
    assert (video[..., 1] == 1).all()
    assert (video[..., 2] == -0.5).all()


def test_geometry_video_gives_the_sky_the_far_value_and_repeats_the_last_flow():
    batch = examples.batch("orbit")
    valid = batch.depth_valid.clone()
    valid[:, :, :10] = False
    video, _ = geometry_video(replace(batch, depth_valid=valid, frame_sky=~valid), CONFIG)

    assert (video[:, :, :10, :, 0] == 1).all()
    assert torch.equal(video[:, -1, ..., 1:], video[:, -2, ..., 1:])


def test_flow_normalization_does_not_amplify_the_noise_of_a_static_clip():
    batch = examples.batch("static")
    still = replace(batch, flow=torch.full_like(batch.flow, 1e-3))
    video, ranges = geometry_video(still, STORED_FLOW)
    assert ranges.flow_max.item() == pytest.approx(0.01 * (48**2 + 64**2) ** 0.5)
    assert video[..., 1:].abs().max() < 0.01


def test_normalizing_depth_and_flow_is_invertible_where_they_are_not_clipped():
    batch = examples.batch("orbit", "handheld")

    video, ranges = geometry_video(batch, CONFIG)
    depth, flow = depth_and_flow(video, ranges)

    unclipped = video[..., 0].abs() < 1
    assert unclipped.float().mean() > 0.9
    assert torch.allclose(depth[unclipped], batch.depth[unclipped], rtol=1e-5)
    assert (flow - batch.flow).abs().max() < 0.1 * ranges.flow_max.max()
    assert (flow - batch.flow).abs().mean() < 1e-3


def test_normalized_depth_is_invariant_to_scale_and_shift():
    batch = examples.batch("orbit")
    other = replace(batch, depth=3 * batch.depth + 2)
    assert torch.allclose(geometry_video(batch, STORED_FLOW)[0], geometry_video(other, STORED_FLOW)[0], atol=1e-5)


def test_geometry_video_of_a_sample_without_depth_is_finite():
    empty = sample.collate([targets.placeholder(9, 48, 64, id="torn")])
    video, ranges = geometry_video(empty, CONFIG)
    assert torch.isfinite(video).all()
    assert (video[..., 0] < 1).all()
    assert (ranges.depth_max > ranges.depth_min).all()


def test_encoded_latents_are_frames_first_and_multiplied_by_the_vae_scaling_factor():
    models = examples.built()
    batch = examples.batch("orbit")

    moments = latents.encode(models.vae, sample.normalize_rgb(batch.rgb))

    assert moments.mean.shape == (1, 3, 16, 6, 8)
    raw = models.vae.encode(sample.normalize_rgb(batch.rgb).permute(0, 4, 1, 2, 3)).latent_dist
    assert torch.allclose(moments.mean, 0.7 * raw.mean.transpose(1, 2))
    assert torch.allclose(moments.std, 0.7 * raw.std.transpose(1, 2))
    assert latents.decode(models.vae, moments.mean).shape == batch.rgb.shape


@pytest.mark.parametrize("frames", [9, 17])
def test_vae_and_transformer_add_no_padding_frames(frames):
    """8N + 1 frames are 2N + 1 latent frames, and the transformer gives back as many."""
    models = examples.built()
    batch = examples.batch("orbit")
    video = sample.normalize_rgb(batch.rgb)[:, :1].expand(-1, frames, -1, -1, -1)
    latent = latents.encode(models.vae, video).mean
    assert latent.shape[1] == (frames - 1) // 4 + 1

    token_counts = []
    models.dit.patch_embed.register_forward_hook(lambda _module, _inputs, tokens: token_counts.append(tokens.shape[1]))
    joint_latent = torch.cat((latent, latent), dim=2)
    image = torch.zeros_like(latent)
    prediction = dit.predict(models.dit, joint_latent, image, models.text(["a room"]), torch.tensor([500]))

    assert prediction.shape == joint_latent.shape
    num_text = 16
    patches = latent.shape[3] * latent.shape[4] // 4
    assert token_counts == [num_text + latent.shape[1] * patches]


def test_image_condition_fills_only_the_first_latent_frame_and_can_be_noised():
    models = examples.built()
    batch = examples.batch("orbit", "lateral")
    image = sample.normalize_rgb(batch.rgb[:, 0])

    clean = latents.image_condition(models.vae, image, 3, _noise(2), blur=False)
    assert clean.shape == (2, 3, 16, 6, 8)
    assert clean[:, 0].abs().max() > 0
    assert not clean[:, 1:].any()

    noised = latents.image_condition(models.vae, image, 3, _noise(2), blur=True)
    assert (noised - clean).abs().max() > 0


def test_image_dropout_makes_the_prediction_independent_of_the_first_frame():
    models = examples.built()
    batch = examples.batch("orbit", "lateral")
    batch = replace(batch, encoded=latents.encode_batch(models.vae, batch, models.config.latent))
    inverted = replace(batch, rgb=255 - batch.rgb)

    for dropout, same in ((1.0, True), (0.0, False)):
        predictions = [
            denoise(Generator(image_dropout=dropout), models, inputs, _noise(2)).x0 for inputs in (batch, inverted)
        ]
        assert torch.equal(*predictions) == same


def test_noise_on_the_conditioning_image_does_not_depend_on_the_rest_of_the_batch():
    models = examples.built()
    batch = examples.batch("orbit", "lateral")

    together = latents.image_condition(
        models.vae, sample.normalize_rgb(batch.rgb[:, 0]), 3, Noise(seed=0, positions=(5, 9)), blur=True
    )
    alone = latents.image_condition(
        models.vae, sample.normalize_rgb(batch.rgb[1:, 0]), 3, Noise(seed=0, positions=(9,)), blur=True
    )

    assert torch.allclose(together[1], alone[0], atol=1e-5)


def test_text_embeddings_are_padded_to_a_fixed_length_and_independent_of_the_batch():
    text = examples.built().text
    embeddings = text(["a room", ""])
    assert embeddings.shape == (2, 16, 32)
    assert torch.equal(text(["a room"])[0], embeddings[0])
    assert (embeddings[0] - embeddings[1]).abs().max() > 0
    assert isinstance(text, text_encoders.TextEncoder)


def test_text_cache_returns_the_encoders_embeddings_and_rejects_unknown_captions(tmp_path):
    live = examples.built().text
    text_encoders.cache_text(live, ["a room"], tmp_path)
    cached = text_encoders.CachedText(tmp_path)
    assert torch.equal(cached(["a room", ""]), live(["a room", ""]))
    with pytest.raises(InputError, match="no embedding of 'a house'"):
        cached(["a house"])


def test_vae_round_trip_errors_of_depth_and_flow_exceed_their_lower_bounds():
    errors = decoder.measure_round_trip(examples.built().vae, examples.batch("orbit"), CONFIG)
    assert 0 < errors["AbsRel limit"] < errors["AbsRel"] < 0.2
    assert 0 <= errors["EPE limit"] < errors["EPE"] < 2
