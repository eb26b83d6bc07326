"""Tests depth models of the transformers library, using tiny ones with random weights."""

from dataclasses import replace

import pytest

from tests.support import scene
from tests.support.labeling import bare, label
from worldreel.annotate.depth.transformers import Transformers
from worldreel.annotate.flow.dis import Dis
from worldreel.annotate.networks.cpu.zoedepth import without_padding
from worldreel.shared.errors import InputError


def dinov2():
    """Returns the configuration of a tiny DINOv2 backbone."""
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
    """Saves a tiny metric Depth Anything model with random weights, and returns its folder."""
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


@pytest.mark.slow
def test_transformers_model_loaded_from_a_folder_gives_metric_depth(saved):
    ground_truth = scene.clip("lateral", frames=9, height=120, width=160, focal=150.0)
    cameras = replace(ground_truth.cameras, metric=False)

    clip = label(bare(ground_truth, cameras=cameras), "depth.kind=transformers", f"depth.model={saved}")

    assert clip.depth.source == f"transformers({saved})"
    assert clip.depth.metric
    assert clip.depth.valid.mean() > 0.9


def test_half_precision_dpt_with_a_dinov2_backbone_gives_metric_depth(tmp_path):
    from transformers import DPTConfig, DPTForDepthEstimation

    sizes = {"reassemble_factors": [1, 0.5], "neck_hidden_sizes": [8, 8], "fusion_hidden_size": 8}
    net = DPTForDepthEstimation(DPTConfig(backbone_config=dinov2(), **sizes))
    clip = scene.clip("lateral", frames=1, height=56, width=70, focal=70.0).with_(depth=None)
    assert Transformers(model=save(net.half(), tmp_path)).load()(clip, Dis().load()).raw_depth.metric


def test_loading_rejects_a_folder_without_a_depth_model(tmp_path):
    with pytest.raises(InputError, match=r"depth\.model=.*: transformers cannot load it"):
        Transformers(model=str(tmp_path)).load()


def test_depth_checkpoint_may_lack_unused_weights_but_not_used_ones(saved, tmp_path):
    from transformers import AutoModelForDepthEstimation

    net = AutoModelForDepthEstimation.from_pretrained(saved)
    del net.neck.fusion_stage.layers[0].residual_layer1
    Transformers(model=save(net, tmp_path / "unused")).load()

    del net.head.conv3
    with pytest.raises(InputError, match=r"lacks weights of DepthAnything.* \(2, such as head\.conv3\.bias"):
        Transformers(model=save(net, tmp_path / "headless")).load()


def test_zoedepth_output_is_cropped_to_remove_the_input_padding():
    """ZoeDepth's image processor pads a frame of 50 x 72 by 15 rows and 18 columns on each side."""
    import torch

    padded = torch.zeros(1, 80, 108)
    padded[:, 15:-15, 18:-18] = 1

    assert (without_padding(padded, (50, 72), padded=True) == 1).all()
    assert without_padding(padded, (50, 72), padded=False).mean() < 0.5
