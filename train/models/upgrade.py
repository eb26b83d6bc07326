"""Reads models of earlier releases in today's form: their decoders, and the renderers of 4adf171."""

from collections.abc import Mapping
from pathlib import Path

import torch
from torch import Tensor

from ..config import DecoderConfig
from . import pose
from .dpt import TemporalDPT, sky_head

CAMERA_OUTPUT_LAYER = "heads.camera.2."
SKY_HEAD = "heads.tasks.sky."
PLAIN_SCENE_FLOW_HEAD = {"heads.tasks.scene_flow.leak": 0.0, "heads.tasks.scene_flow.unit": 1.0}
"""The numbers with which `SceneFlowTask` is the head of the releases up to 0aa322a."""
_RENDERER_NAMES = {
    "join.": "blend.",
    "surveyor.picture.": "geometry_head.image_encoder.",
    "surveyor.later.": "geometry_head.motion_encoder.",
    "surveyor.sharp.": "geometry_head.dense_out.",
    "surveyor.fill.": "geometry_head.inpaint_out.",
    "surveyor.lens.": "geometry_head.intrinsics_out.",
    "surveyor.path.": "geometry_head.pose_out.",
    "surveyor.steps.": "geometry_head.motion_out.",
    "surveyor.trust": "geometry_head.dpt_weight",
}
"""How the names of a renderer's weights began when it was called `painter`, and how they begin today."""


def renderer_folder(model: Path) -> Path:
    """The folder of a model's renderer."""
    return model / ("painter" if (model / "painter").is_dir() else "renderer")


def rename_renderer_weight(stored: str) -> str:
    """Today's name of one of a renderer's weights."""
    return next(
        (new + stored.removeprefix(old) for old, new in _RENDERER_NAMES.items() if stored.startswith(old)), stored
    )


def upgrade_decoder(weights: Mapping[str, Tensor], config: DecoderConfig) -> dict[str, Tensor]:
    """Converts the weights of an old decoder to today's, with the same output. Current ones are returned unchanged.

    The camera head gave the nine numbers themselves. Today it gives their difference from a camera at rest, in units of
    `pose.SPREAD`, and two linear layers add to it, which are 0 here. Decoders up to 30c196c lack the head of the sky.
    """
    with torch.device("cpu"):
        plain = {name: torch.tensor([value]) for name, value in PLAIN_SCENE_FLOW_HEAD.items()}
        weights = {**sky_head(config).state_dict(prefix=SKY_HEAD), **plain, **weights}
    if "heads.camera_linear.weight" in weights:
        return dict(weights)
    with torch.device("meta"):
        names = TemporalDPT(config).state_dict()
    unit = torch.tensor(pose.SPREAD)
    weight = weights[f"{CAMERA_OUTPUT_LAYER}weight"]
    bias = weights[f"{CAMERA_OUTPUT_LAYER}bias"]
    return {
        **{name: torch.zeros(value.shape, dtype=weight.dtype) for name, value in names.items()},
        **weights,
        f"{CAMERA_OUTPUT_LAYER}weight": (weight / unit[:, None]).to(weight.dtype),
        f"{CAMERA_OUTPUT_LAYER}bias": ((bias - torch.tensor(pose.REST)) / unit).to(bias.dtype),
    }


def has_old_layout(folder: Path) -> bool:
    """True for a model that b531e8c exported, or that lacks its text encoder. Loading and saving it gives today's layout."""
    options = (folder / "model.yaml").read_text()
    return "learned_positions" in options or "kind: cached" in options
