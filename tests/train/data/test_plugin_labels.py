"""A plug-in gets the labels that it declares, with and without cached latents, as they are in the whole clip."""

from dataclasses import replace

import pyarrow.parquet as pq
import pytest
import torch

from tests.support.training import examples
from worldreel.shared import config, shards
from worldreel.shared.errors import InputError
from worldreel.train.config import Augmentations, Conditions, Decoder, Decoding, Generator, ModelConfig, Reading, Size
from worldreel.train.data import reader, sample, targets
from worldreel.train.data.latent_cache import LatentCache, LatentWriter
from worldreel.train.data.stream import Stream
from worldreel.train.inputs.augmentation import Augmentation, Variant
from worldreel.train.inputs.condition import Condition
from worldreel.train.loss import Term

SIZE = Size(frames=9, height=16, width=32)
FIELDS = {
    "depth": ("depth", "depth_valid", "key_depth", "depth_weight"),
    "cameras": ("world_from_cam", "intrinsics", "next_from_cam"),
    "flow": ("flow", "key_flow", "key_flow_weight"),
    "dynamic": ("dynamic", "frame_dynamic", "scene_flow", "across_weight"),
}


class WithCondition(Conditions):
    own: Condition


class WithLoss(Decoding):
    own: Term


class WithAugmentation(Augmentations):
    own: Augmentation


class SwapFlow(Augmentation):
    """Needs the backward flow, which no loss reads. Its options cannot be hashed."""

    names: list[str]

    def __call__(self, clip, variant):
        return clip.with_(flow=replace(clip.flow, forward=clip.flow.backward))


def stream_of(root, **inputs):
    return Stream(pq.read_table(root / "selection.parquet").slice(3, 1), sizes=[SIZE], **inputs)


def read_in_every_way(root, stream, stage, folder):
    """Yields the first batch from memory, then before and after its latents are cached."""
    cache = LatentCache(folder=folder, identity="vae")
    models = replace(examples.built(), cache=LatentWriter(cache, 1))
    for latents in None, cache, cache:
        options = {"first_step": 0, "last_step": 2, "micro_batch": 1, "latents": latents}
        batch = reader.Samples(stream, str(root), [stage], Reading(workers=0, memory_gb=1), **options)[0].batch
        yield batch
        models.latents(batch)
        models.cache.finish()
    assert batch.encoded is not None


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["condition", "loss"])
@pytest.mark.parametrize("label", FIELDS)
def test_plugin_receives_the_labels_it_declares_with_and_without_cached_latents(small, tmp_path, kind, label):
    class OwnCondition(Condition):
        labels = (label,)
        from_batch = read = maps = lambda *_: None

    class OwnLoss(Term):
        labels = (label,)

        def __call__(self, predicted, batch): ...

    stream = stream_of(small, conditions=WithCondition(own=OwnCondition()) if kind == "condition" else None)
    stage = Generator() if kind == "condition" else Decoder(decoding=WithLoss(own=OwnLoss()))
    expected = sample.collate([targets.from_clip(shards.read_clip(small, stream.row(stream[0])), 9, 16, 32)])

    for batch in read_in_every_way(small, stream, stage, tmp_path):
        for name in (*FIELDS[label], "rgb"):
            assert getattr(expected, name).any(), name
            assert torch.equal(getattr(batch, name), getattr(expected, name)), name


def test_an_augmentation_gets_both_directions_of_the_flow(small, tmp_path):
    stream = stream_of(small, augmentations=WithAugmentation(own=SwapFlow(probability=1, names=["a"])))
    backward = torch.tensor(shards.read_clip(small, stream.row(stream[0])).flow.backward)
    assert backward.any()
    for batch in read_in_every_way(small, stream, Generator(), tmp_path):
        assert torch.equal(batch.flow[0], backward)


def test_camera_condition_and_mirror_need_no_video_decoding_if_latents_are_cached(small, tmp_path):
    stream = stream_of(small, conditions=Conditions(camera={}), augmentations=Augmentations(mirror={}))
    *_, batch = read_in_every_way(small, stream, Decoder(), tmp_path)
    assert batch.rgb.shape[1] == 1


def test_plugin_that_declares_an_unknown_label_is_rejected(small):
    class Mistaken(SwapFlow):
        labels = ("normals",)

    with pytest.raises(InputError, match=r"Mistaken.*normals.*depth"):
        stream_of(small, augmentations=WithAugmentation(own=Mistaken(names=[])))


def test_model_config_with_an_unknown_condition_asks_to_install_its_plugin():
    with pytest.raises(InputError, match=r"first_depth.*install"):
        config.load(ModelConfig, {"conditions": {"first_depth": {}}})


@pytest.mark.parametrize("trusted", [["video"], ["video", "flow"]])
def test_augmentation_is_skipped_if_the_clip_lacks_a_label_that_it_needs(small, trusted):
    class NeedsFlow(SwapFlow):
        labels = ("flow",)

    table = pq.read_table(small / "selection.parquet").slice(3, 1).append_column("trusted", [[trusted]])
    stream = Stream(table, sizes=[SIZE], augmentations=WithAugmentation(own=NeedsFlow(probability=1, names=[])))

    assert bool(stream[0].variants) == ("flow" in trusted)


def test_augmentation_cache_key_differs_from_the_old_key_that_ignored_its_labels():
    earlier_name = 'own/1/{"names":[]}/0'
    assert str(Variant(name="own", augmentation=SwapFlow(names=[]), number=0)) != earlier_name
