"""A model of the transformers library by its name: here a tiny one with random weights, saved as the hub would serve it."""

from dataclasses import replace
from importlib.metadata import version
from importlib.util import find_spec

import numpy as np
import pytest

from annotate.depth import alignment
from annotate.depth.scale import from_parallax
from annotate.depth.transformers import Transformers
from annotate.depth.triangulate import Dense
from annotate.flow.dis import Dis
from annotate.flow.pairs import PairFlows
from tests import scene


def dinov2():
    from transformers import Dinov2Config

    return Dinov2Config(
        hidden_size=16,
        num_hidden_layers=2,
        num_attention_heads=2,
        image_size=56,
        patch_size=14,
        out_indices=[1, 2],
        reshape_hidden_states=False,
        apply_layernorm=True,
    )


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    from transformers import DepthAnythingConfig, DepthAnythingForDepthEstimation

    config = DepthAnythingConfig(
        backbone_config=dinov2(),
        reassemble_hidden_size=16,
        reassemble_factors=[1, 0.5],
        neck_hidden_sizes=[8, 8],
        fusion_hidden_size=8,
        head_hidden_size=8,
        depth_estimation_type="metric",
        max_depth=10,
    )
    folder = tmp_path_factory.mktemp("model")
    return save(DepthAnythingForDepthEstimation(config), folder)


def save(net, folder):
    from transformers import DPTImageProcessor

    net.save_pretrained(folder)
    size = {"height": 56, "width": 70}
    DPTImageProcessor(size=size, keep_aspect_ratio=True, ensure_multiple_of=14).save_pretrained(folder)
    return str(folder)


def test_a_model_labels_a_clip_by_its_name(saved):
    truth = scene.clip("lateral", frames=9, height=120, width=160, focal=150.0)
    cameras = replace(truth.cameras, metric=False)
    flow = PairFlows(truth.rgb, Dis().load())
    bare = truth.with_(depth=None, cameras=cameras, motion=None)
    clip = alignment.join(Transformers(model=saved).load()(bare, flow), flow)
    assert clip.depth.source == f"transformers({saved})"
    assert clip.depth.metric
    assert clip.depth.valid.mean() > 0.9


def test_a_dpt_network_on_dinov2_gives_meters_also_if_it_was_saved_in_half_precision(tmp_path):
    from transformers import DPTConfig, DPTForDepthEstimation

    sizes = {"reassemble_factors": [1, 0.5], "neck_hidden_sizes": [8, 8], "fusion_hidden_size": 8}
    net = DPTForDepthEstimation(DPTConfig(backbone_config=dinov2(), **sizes))
    clip = scene.clip("lateral", frames=1, height=56, width=70, focal=70.0).with_(depth=None)
    assert Transformers(model=save(net.half(), tmp_path)).load()(clip, Dis().load()).depth.metric


def test_relative_depth_gets_scale_and_shift_from_parallax():
    z = scene.clip("lateral", frames=9, height=120, width=160, focal=150.0).depth.z
    known = np.zeros(z.shape, bool)
    known[:, 40:] = True
    known[8] = False  # nothing triangulated in the last frame
    seen = Dense(
        z=np.where(known, z, 0),
        valid=known,
        noise=np.zeros_like(z),
        dynamic=~known,
        stability=1.0,
        residual_px=0.0,
    )
    found = from_parallax(np.stack([5 / z[t] + 3 for t in (0, 4, 8)]).astype(np.float32), [0, 4, 8], seen)
    np.testing.assert_allclose(found, z[[0, 4, 8]], rtol=1e-3)
    nothing = replace(seen, valid=np.zeros(z.shape, bool))
    assert not from_parallax(z[:3], [0, 4, 8], nothing).any()


def test_a_model_that_is_none_is_refused(tmp_path):
    with pytest.raises(ValueError, match="transformers cannot load it for depth"):
        Transformers(model=str(tmp_path)).load()


@pytest.mark.skipif(find_spec("torchvision") is not None, reason="torchvision is installed")
@pytest.mark.skipif(version("transformers") < "5", reason="ZoeDepth does without torchvision")
def test_a_model_without_its_torchvision_is_refused_in_words(tmp_path):
    from transformers import BeitConfig, ZoeDepthConfig, ZoeDepthForDepthEstimation, ZoeDepthImageProcessor

    backbone = BeitConfig(
        image_size=32,
        patch_size=16,
        hidden_size=8,
        num_hidden_layers=1,
        num_attention_heads=1,
        intermediate_size=8,
        use_relative_position_bias=True,
        reshape_hidden_states=False,
        out_indices=[1],
    )
    config = ZoeDepthConfig(
        backbone_config=backbone,
        reassemble_factors=[1],
        neck_hidden_sizes=[8],
        fusion_hidden_size=8,
        bottleneck_features=8,
        num_relative_features=8,
    )
    ZoeDepthForDepthEstimation(config).save_pretrained(tmp_path)
    ZoeDepthImageProcessor().save_pretrained(tmp_path)
    with pytest.raises(ValueError, match="needs torchvision: install the version that fits your torch"):
        Transformers(model=str(tmp_path)).load()
