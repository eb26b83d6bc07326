"""Labels that are excluded, and pixels under an overlay, reach no gradient. Motion words reach the prompt."""

from dataclasses import replace
from functools import cache
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch

from tests.support import scene
from tests.support.training import ranks
from worldreel.pipelines.export.publish import model as publishing_model
from worldreel.pipelines.train import run as training
from worldreel.shared import shards
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.config import precedence
from worldreel.shared.errors import InputError
from worldreel.shared.labels.pixel_filter import PixelFilter
from worldreel.shared.shards.index import WORDS
from worldreel.shared.shards.selection import LABELS, SELECTION, USABILITY
from worldreel.train import loop, stages
from worldreel.train.config import (
    Autoencoder,
    Decoder,
    Generator,
    Joint,
    ModelConfig,
    Reading,
    Rendering,
    SelfSupervised,
)
from worldreel.train.data import reader, sample, targets
from worldreel.train.data.noise import Noise
from worldreel.train.data.stream import Stream
from worldreel.train.losses import supervised
from worldreel.train.models import world_model
from worldreel.train.run.monitoring.log import read
from worldreel.train.saved import loading
from worldreel.train.stages.clean_latents import encode_clean_latent

STAGES = (Autoencoder(geometry_share=1), Decoder(), Joint(), SelfSupervised(), Rendering(latent_weight=1.0))
SIZE = ranks.BASE.sizes[0]
HERE = Reading(workers=0)
MOTION = {
    "caption": "A room",
    "camera_motion": ["truck_left", "slow", "steady"],
    "object_motion": [
        {"instance": 1, "class": "dog", "direction": "in_place"},
        {"instance": 2, "class": "", "direction": "left"},
    ],
}
WITH_WORDS = "A room. Camera: truck left, slow, steady. Objects: dog moves in place, object moves left."


@cache
def _clip() -> AnnotatedClip:
    return scene.tiny("many_moving").with_(id="clip", fps=8.0)


@cache
def _models() -> world_model.Models:
    """Builds a model with noise on its zero-initialized layers, which would otherwise block gradients."""
    models = loading.build(ModelConfig(renderer=True))
    with torch.no_grad():
        for weight in (*models.dit.proj_out.parameters(), *models.renderer.parameters()):
            weight += 0.02 * torch.randn(weight.shape, generator=torch.Generator().manual_seed(0))
    return models


def _write_dataset(root: Path, clip: AnnotatedClip, *rows: dict, pixels: PixelFilter | None = None) -> str:
    """Writes a dataset of one clip. Its selection lists the clip once for each of `rows`, which override columns."""
    members = shards.encode(clip, shards.Store(codec="plain"))
    shards.write_shard(root / "shards", "a", [(clip.id, members, shards.index_row(clip, dataset="a", work_key="a"))])
    (row,) = shards.read_index(root / "shards").to_pylist()
    kept = {name: row.get(name) for name in SELECTION.names}
    kept |= {"keep": True, "weight": 1.0, "split": "train", "shard": f"shards/{row['shard']}"}
    optional = [field for field in (*WORDS, *USABILITY) if any(field.name in columns for columns in rows)]
    schema = pa.schema([*SELECTION, *optional], pixels and pixels.metadata())
    pq.write_table(pa.Table.from_pylist([kept | columns for columns in rows], schema), root / "selection.parquet")
    return str(root)


def _partly_usable_row(*excluded: str) -> dict:
    trusted = [label for label in LABELS if label not in excluded]
    return {"keep": False, "weight": 0.0, "partial_weight": 0.5, "trusted": trusted}


def _batch(root: str) -> sample.Batch:
    stream = Stream(root, sizes=[SIZE], partial_clips=True)
    loaded = reader.read(stream, root, Rendering().parts, HERE, [0])
    assert not loaded.failures
    return loaded.batch


def _gradient(stage, batch: sample.Batch, *, learns: bool = True) -> torch.Tensor:
    """Returns a stage's flattened gradient, and asserts that it is finite, and nonzero exactly if `learns`."""
    modules = stages.trainable(stage, _models()).values()
    weights = [weight for module in modules for weight in module.requires_grad_(True).parameters()]
    total = stages.loss(stage, _models(), batch, Noise(seed=0, positions=(0,)))["total"]
    gradient = torch.cat([grad.flatten() for grad in torch.autograd.grad(total, weights, materialize_grads=True)])
    assert gradient.isfinite().all()
    assert gradient.any() == learns
    return gradient


def _corrupted(clip: AnnotatedClip, label: str, where: np.ndarray) -> AnnotatedClip:
    """Returns a copy of the clip with wrong values of one label at the pixels `where` (T H W)."""
    motion = clip.motion
    keys = where[::4]
    match label:
        case "video":
            return clip.with_(rgb=np.where(where[..., None], 255 - clip.rgb, clip.rgb))
        case "flow":
            flow, key_flow = (
                replace(field, forward=field.forward + 9 * mask[:-1, ..., None].astype(np.float32))
                for field, mask in ((clip.flow, where), (clip.key_flow, keys))
            )
            return clip.with_(flow=flow, key_flow=key_flow)
        case "cameras":
            cameras = clip.cameras
            poses = cameras.world_from_cam[::-1].copy()
            return clip.with_(cameras=replace(cameras, world_from_cam=poses, intrinsics=cameras.intrinsics * 1.5))
        case "depth":
            return clip.with_(depth=replace(clip.depth, z=np.where(where, clip.depth.z**2, clip.depth.z)))
        case "dynamic":
            return clip.with_(motion=replace(motion, dynamic=motion.dynamic ^ where))
    return clip.with_(motion=replace(motion, key_scene_flow=motion.key_scene_flow + keys[:-1, ..., None]))


@pytest.mark.slow
@pytest.mark.parametrize("label", LABELS[1:])
def test_corrupting_a_label_that_curate_excluded_changes_no_gradient(label, tmp_path):
    """The pixel filter is on, because it compares labels with each other."""
    pair = (_clip(), _corrupted(_clip(), label, np.ones(_clip().shape, bool)))
    pixels = PixelFilter(residual_px=5)

    def batches(name: str, row: dict) -> list[sample.Batch]:
        return [
            _batch(_write_dataset(tmp_path / f"{name}{i}", clip, row, pixels=pixels)) for i, clip in enumerate(pair)
        ]

    # As a control, the corruption matters while the label is not excluded.
    right, wrong = batches("trusted", {})
    assert not torch.equal(_gradient(Decoder(), right), _gradient(Decoder(), wrong))

    right, wrong = batches("untrusted", _partly_usable_row(label))
    for stage in STAGES:
        learns = (stage.kind, label) not in (("decoder", "depth"), ("decoder", "flow"), ("self_supervised", "flow"))
        assert torch.equal(_gradient(stage, right, learns=learns), _gradient(stage, wrong, learns=learns)), stage.kind


@pytest.mark.parametrize(
    ("excluded", "masked"),
    [
        ("flow", {"total", "diffusion_geometry", *Joint().terms, *SelfSupervised().terms} - {"smooth_flow"}),
        ("cameras", {"points", "cameras", "depth_consistency"}),
        ("depth", {"diffusion_geometry", *Joint().terms} - set(SelfSupervised().terms)),
        ("dynamic", {"mask", "scene_flow", "depth_consistency", "reprojection", "static_depth"}),
        ("scene_flow", set()),
    ],
)
@torch.no_grad()
@pytest.mark.slow
def test_exactly_the_losses_that_need_an_excluded_label_are_zero(excluded, masked, tmp_path):
    batch = _batch(_write_dataset(tmp_path, _clip(), _partly_usable_row(excluded)))
    noise = Noise(seed=0, positions=(0,))

    losses = stages.loss(Joint(), _models(), batch, noise) | stages.loss(SelfSupervised(), _models(), batch, noise)

    assert {name for name, loss in losses.items() if loss == 0} - {"smooth_flow"} == masked


@pytest.mark.slow
def test_camera_translation_is_not_supervised_without_depth_to_give_it_a_scale(tmp_path):
    batch = _batch(_write_dataset(tmp_path, _clip(), _partly_usable_row("depth")))
    farther = batch.world_from_cam.clone()
    farther[..., :3, 3] *= 100
    moved = replace(batch, world_from_cam=farther)

    predicted = _models().dpt(encode_clean_latent(_models(), batch))

    assert supervised.cameras(predicted, batch) == supervised.cameras(predicted, moved) > 0
    assert torch.equal(_gradient(Rendering(), batch), _gradient(Rendering(), moved))


def _with_overlay() -> AnnotatedClip:
    overlay = np.zeros(_clip().shape, bool)
    # a strip, and a thin line in one frame
    overlay[:, -12:] = True
    overlay[2, 1, :6] = True
    return _clip().with_(overlay=overlay)


@pytest.mark.slow
def test_corrupting_frames_and_labels_under_an_overlay_changes_no_gradient():
    """An overlay is a region that does not show the scene, such as a logo or a subtitle."""
    right = wrong = _with_overlay()
    for label in ("video", "flow", "depth", "dynamic", "scene_flow"):
        wrong = _corrupted(wrong, label, right.overlay)
    right, wrong = (sample.collate([targets.from_clip(clip, **SIZE.model_dump())]) for clip in (right, wrong))

    for stage in (Autoencoder(geometry_share=0), *STAGES):
        assert torch.equal(_gradient(stage, right), _gradient(stage, wrong)), stage.kind


def test_diffusion_loss_ignores_latent_cells_that_touch_an_overlay():
    batch = sample.collate([targets.from_clip(_with_overlay(), 9, 48, 64)])
    predicted = torch.ones(1, 3, 2, 6, 8, requires_grad=True)

    supervised.diffusion(predicted, torch.zeros_like(predicted), batch.overlay).backward()

    expected = torch.zeros(3, 6, 8, dtype=torch.bool)
    expected[:, -2:] = True
    expected[1, 0, 0] = True
    assert torch.equal(predicted.grad[0, :, 0] == 0, expected)


@pytest.mark.slow
def test_latent_cache_preserves_overlay_masking_and_keys_entries_by_excluded_labels(tmp_path):
    def losses(root: str, name: str, cached: bool) -> dict:
        recipe = ranks.generator(1, batch=1, partial_clips=True, latent_cache=str(tmp_path / "cache") * cached)
        loop.train(recipe, root, str(tmp_path / name))
        return {key: value for key, value in read(tmp_path / name / "metrics.jsonl")[0].items() if "loss" in key}

    kept = _write_dataset(tmp_path / "kept", _with_overlay(), {})
    assert losses(kept, "filling", cached=True) == losses(kept, "cached", cached=True)

    # The same clip with its depth excluded must not reuse the first entry.
    partial = _write_dataset(tmp_path / "partial", _with_overlay(), _partly_usable_row("depth"))
    assert "loss.diffusion_geometry" not in losses(partial, "other-verdict", cached=True)
    assert len(list(tmp_path.glob("cache/*/*.clip"))) == 2


@pytest.mark.slow
def test_partly_usable_clips_are_sampled_by_their_weight_only_if_partial_clips_is_set(tmp_path):
    """A partly usable clip is one of which `curate` excluded some labels."""
    rejected = _partly_usable_row() | {"partial_weight": 0.0, "trusted": []}
    root = _write_dataset(
        tmp_path / "new",
        _clip(),
        {"trusted": LABELS[:3]},
        _partly_usable_row("depth"),
        _partly_usable_row("video"),
        rejected,
    )

    off, on = (Stream(root, partial_clips=option) for option in (False, True))
    assert [off[position].row for position in range(3)] == [0, 0, 0]
    assert "Training skips 1 partly usable clip" in off.describe_partial()
    assert sorted(on[position].row for position in range(3)) == [0, 0, 1]

    # The option changes the stream's hash only if it adds clips.
    old = _write_dataset(tmp_path / "old", _clip(), {})
    assert Stream(old).hash == Stream(old, partial_clips=True).hash == off.hash != on.hash

    # If there are no other clips, the error suggests the option.
    with pytest.raises(InputError, match="set partial_clips=true"):
        Stream(_write_dataset(tmp_path / "none", _clip(), _partly_usable_row("depth")))


@pytest.mark.slow
@pytest.mark.parametrize("keep", [False, True])
def test_motion_descriptions_are_appended_to_captions_with_the_configured_probability(keep, tmp_path):
    root = _write_dataset(tmp_path, _clip(), MOTION)

    def has_motion_prompt(**options) -> list[bool]:
        stream = Stream(root, sizes=[SIZE], **options)
        return [stream[position].motion_prompt is not None for position in range(200)]

    assert not any(has_motion_prompt())
    assert 40 < sum(has_motion_prompt(motion_words=0.3)) < 80
    assert (
        has_motion_prompt(motion_words=0.3)
        == has_motion_prompt(motion_words=0.3)
        != has_motion_prompt(motion_words=0.3, seed=1)
    )

    stream = Stream(root, sizes=[SIZE], motion_words=0.5)
    config = HERE.changed(keep=keep)
    samples = reader.Samples(stream, root, [Generator()], config, first_step=0, last_step=6, micro_batch=1)
    assert {samples[item].batch.captions[0] for item in range(6)} == {"A room", WITH_WORDS}


def test_prompts_omit_motion_descriptions_that_rest_on_excluded_labels(tmp_path):
    root = _write_dataset(
        tmp_path, _clip(), MOTION | _partly_usable_row("depth") | {"fps": 24.0}, MOTION | _partly_usable_row("cameras")
    )
    stream = Stream(root, partial_clips=True, motion_words=1)

    assert {stream[position].row: stream[position].motion_prompt for position in range(2)} == {
        0: "A room. Camera: truck left, slow, steady. (24 frames a second)",
        1: None,
    }


@pytest.mark.slow
def test_text_embedding_cache_covers_every_prompt_that_training_samples(tmp_path):
    root = _write_dataset(
        tmp_path / "out", _clip(), MOTION, MOTION | _partly_usable_row("depth") | {"caption": "A hall"}
    )
    recipe = ranks.generator(1, batch=6, partial_clips=True, motion_words=0.5)
    folder = tmp_path / "text"

    training.cache_text(root, str(folder), recipe)
    assert len(list(folder.glob("*.safetensors"))) == 5  # both captions with and without words, and the empty prompt

    model = recipe.model.changed(text=recipe.model.text.changed(kind="cached", folder=str(folder)))
    assert loop.train(recipe.changed(model=model), root, str(tmp_path / "run")).finished


@pytest.mark.slow
def test_the_model_card_counts_the_licences_of_partial_clips(tmp_path):
    root = _write_dataset(tmp_path / "out", _clip().with_(licence="CC-BY-4.0"), _partly_usable_row("depth"))
    loop.train(ranks.generator(1, batch=1, partial_clips=True), root, str(tmp_path / "run"))
    assert "CC-BY-4.0" in publishing_model.publish(str(tmp_path / "run"), str(tmp_path / "model"), dry_run=True)
    assert "Training also uses 1 partly usable clip" in (tmp_path / "run" / "events.jsonl").read_text()


@pytest.mark.slow
def test_training_warns_if_clips_lack_captions_or_motion_descriptions(tmp_path):
    root = _write_dataset(tmp_path / "out", _clip(), {"caption": ""})
    # Motion words that come from a base's recipe, and not from the user, are no reason to refuse the run.
    loop.train(precedence.as_defaults(ranks.generator(1, batch=1, motion_words=0.5)), root, str(tmp_path / "run"))

    events = (tmp_path / "run" / "events.jsonl").read_text()
    assert f"worldreel tools caption {root}" in events
    assert "no selected clip has a description of its motion" in events


@pytest.mark.parametrize("excluded", [(), ("scene_flow",)])
def test_mask_of_pixels_with_unknown_motion_survives_from_shard_to_batch(excluded, tmp_path):
    unknown = np.zeros(_clip().shape, bool)
    unknown[4] = ~_clip().motion.dynamic[4]
    clip = _clip().with_(motion=replace(_clip().motion, unknown=unknown))
    root = _write_dataset(tmp_path, clip, _partly_usable_row(*excluded))

    batch = _batch(root)
    assert torch.equal(batch.unknown[0, 1], ~batch.dynamic[0, 1])
    assert not batch.unknown[0, ::2].any()

    # Reading only the motion mask brings this mask along.
    (read_for_mask,) = shards.read_clips(f"{root}/shards", ["motion.dynamic"])
    assert (read_for_mask.motion.unknown == unknown).all()


@pytest.mark.slow
@pytest.mark.parametrize("num_partial", [1, 2])
def test_training_warns_only_if_it_skips_more_clips_than_it_uses(num_partial, tmp_path, caplog):
    root = _write_dataset(tmp_path / "out", _clip(), {}, *[_partly_usable_row("depth")] * num_partial)
    loop.train(ranks.generator(1, batch=1), root, str(tmp_path / "run"))
    (record,) = (record for record in caplog.records if "Training skips" in record.message)
    assert (record.levelname == "WARNING") == (num_partial == 2)
