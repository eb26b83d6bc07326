"""Converts the decoders, renderers and text caches that earlier releases saved to the current format."""

from collections.abc import Mapping
from pathlib import Path

import torch
from torch import Tensor

from .. import bases
from ..config import DecoderConfig, ModelConfig
from ..config.model import TextConfig
from ..encoding.text_encoders import CachedText
from ..models import pose
from ..models.dpt import TemporalDPT, build_sky_head

CAMERA_OUTPUT_LAYER = "heads.camera.2."
SKY_HEAD = "heads.tasks.sky."
PLAIN_SCENE_FLOW_HEAD = {"heads.tasks.scene_flow.leak": 0.0, "heads.tasks.scene_flow.unit": 1.0}
"""The buffer values with which `SceneFlowHead` equals the plain head of the releases up to 0.2.1363."""
RENDERER_FOLDERS = ("renderer", "painter")
"""The names that the folder of a model's renderer may have."""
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
    """Returns the folder of a model's renderer, which release 0.2.730 called `painter`."""
    return model / ("painter" if (model / "painter").is_dir() else "renderer")


def rename_renderer_weight(stored: str) -> str:
    """Translates the stored name of a renderer's weight to its current name."""
    for old_prefix, new_prefix in _RENDERER_NAMES.items():
        if stored.startswith(old_prefix):
            return new_prefix + stored.removeprefix(old_prefix)
    return stored


def upgrade_decoder(weights: Mapping[str, Tensor], config: DecoderConfig) -> dict[str, Tensor]:
    """Converts the state dict of an earlier release's decoder to the current layout, preserving its output.

    The old camera head predicted the pose encoding directly. The current one predicts the offset from a camera at rest,
    in units of `pose.SPREAD`, and has two more linear layers, which are set to 0. Decoders up to 0.2.1253 also get an
    untrained sky head. Current weights are returned unchanged.
    """
    with torch.device("cpu"):
        scene_flow_buffers = {name: torch.tensor([value]) for name, value in PLAIN_SCENE_FLOW_HEAD.items()}
        weights = {**build_sky_head(config).state_dict(prefix=SKY_HEAD), **scene_flow_buffers, **weights}
    if "heads.camera_linear.weight" in weights:
        return dict(weights)

    with torch.device("meta"):
        template = TemporalDPT(config).state_dict()
    unit = torch.tensor(pose.SPREAD)
    weight = weights[f"{CAMERA_OUTPUT_LAYER}weight"]
    bias = weights[f"{CAMERA_OUTPUT_LAYER}bias"]
    return {
        **{name: torch.zeros(value.shape, dtype=weight.dtype) for name, value in template.items()},
        **weights,
        f"{CAMERA_OUTPUT_LAYER}weight": (weight / unit[:, None]).to(weight.dtype),
        f"{CAMERA_OUTPUT_LAYER}bias": ((bias - torch.tensor(pose.REST)) / unit).to(bias.dtype),
    }


def has_old_layout(folder: Path) -> bool:
    """Checks whether a saved model is from release 0.1.0 or lacks its text encoder, and so must be saved anew."""
    options = (folder / "model.yaml").read_text()
    return "learned_positions" in options or "kind: cached" in options


def infer_text_options(model: ModelConfig, trained: tuple[Path, ModelConfig] | None) -> TextConfig:
    """Infers which text encoder wrote an embedding cache. Releases up to 0.2.1253 did not record that.

    `trained` is the folder and the options of the model's base if worldreel trained it.
    """
    embedding = CachedText(Path(model.text.folder))([""])[0]
    if trained and trained[1].text.kind != "cached":
        text = trained[1].text
    elif bases.is_published(model.base):
        text = TextConfig()
    else:
        text = TextConfig(kind="t5" if model.base.startswith("rooms") else "bytes", width=embedding.shape[1])
    return text.changed(length=len(embedding), dtype="bfloat16" if embedding.element_size() == 2 else "float32")
