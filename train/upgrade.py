"""Reads models and checkpoints of earlier releases in today's form: those of b531e8c, the renderers of 4adf171, and states
without a record."""

import json
import pickle
import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
import torch.distributed.checkpoint as dcp
from torch import Tensor
from torch.distributed.checkpoint.metadata import StorageMeta, TensorStorageMetadata

from shared.config import load
from shared.errors import InputError
from train.config import DecoderConfig, TrainRecipe
from train.models import pose
from train.models.dpt import TemporalDPT
from train.monitoring import log

_METADATA = "torch.distributed.checkpoint.metadata"
_ALLOWED_GLOBALS = {
    ("pathlib", "PosixPath"),
    ("torch", "Size"),
    ("torch", "bfloat16"),
    ("torch", "float32"),
    ("torch.distributed.checkpoint.filesystem", "_StorageInfo"),
    (_METADATA, "BytesStorageMetadata"),
    (_METADATA, "ChunkStorageMetadata"),
    (_METADATA, "Metadata"),
    (_METADATA, "MetadataIndex"),
    (_METADATA, "StorageMeta"),
    (_METADATA, "TensorProperties"),
    (_METADATA, "TensorStorageMetadata"),
    (_METADATA, "_MEM_FORMAT_ENCODING"),
    ("torch.serialization", "_get_layout"),
}
"""The only globals that the pickled metadata of an old checkpoint may name. None of them can run code or touch a file."""


_CAMERA_OUTPUT_LAYER = "heads.camera.2."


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


def rename_checkpoint_tensor(stored: str) -> str:
    """Today's name of a tensor in a checkpoint."""
    group, is_old, weight = stored.partition("/painter.")
    return f"{group}/renderer.{rename_renderer_weight(weight)}" if is_old else stored


def may_be_missing(name: str) -> bool:
    """True for tensors that checkpoints of the releases up to 4adf171 lack: the running statistics of the VAE."""
    return name.startswith("statistics/")


def add_record(state: dict[str, Any], run: Path) -> dict[str, Any]:
    """The state of a checkpoint of the releases up to 53f2311, with the spans that its recipe and the run's events tell of."""
    events = log.read(run / "events.jsonl")
    skipped = {int(event["step"]) for event in events if event["event"] == "spike_skipped"}
    data = next((Path(str(event["data"])).name for event in reversed(events) if "data" in event), "unknown data")
    spans, first = [], 0
    for phase in state["recipe"].phases:
        if steps := range(first, min(first + phase.steps, state["step"])):
            counts = {"first": first, "steps": len(steps), "skipped": len(skipped.intersection(steps))}
            spans.append(counts | {"stage": phase.stage.kind, "learning_rate": phase.learning_rate, "data": data})
        first += phase.steps
    return state | {"spans": spans, "healthy_step": state["step"]}


def upgrade_decoder(weights: Mapping[str, Tensor], config: DecoderConfig) -> dict[str, Tensor]:
    """Converts the weights of an old decoder to today's, with the same output. Current ones are returned unchanged.

    The camera head gave the nine numbers themselves. Today it gives their difference from a camera at rest, in units of
    `pose.SPREAD`, and two linear layers add to it, which are 0 here.
    """
    if "heads.camera_linear.weight" in weights:
        return dict(weights)
    with torch.device("meta"):
        names = TemporalDPT(config).state_dict()
    unit = torch.tensor(pose.SPREAD)
    weight, bias = weights[f"{_CAMERA_OUTPUT_LAYER}weight"], weights[f"{_CAMERA_OUTPUT_LAYER}bias"]
    return {
        **{name: torch.zeros(value.shape, dtype=weight.dtype) for name, value in names.items()},
        **weights,
        f"{_CAMERA_OUTPUT_LAYER}weight": (weight / unit[:, None]).to(weight.dtype),
        f"{_CAMERA_OUTPUT_LAYER}bias": ((bias - torch.tensor(pose.REST)) / unit).to(bias.dtype),
    }


def has_old_layout(folder: Path) -> bool:
    """True for a model that b531e8c exported. Loading and saving it gives today's layout."""
    return "learned_positions" in (folder / "model.yaml").read_text()


def read_checkpoint(path: Path) -> tuple[dict[str, Tensor], dict[str, Any]] | None:
    """The tensors of a checkpoint of b531e8c by today's names, and its state; None if the checkpoint is not an old one."""
    if not (path / ".metadata").exists():
        return None
    state = json.loads((path / "state.json").read_text())
    state["recipe"] = load(TrainRecipe, state["recipe"]).model_dump(mode="json")
    state["selection"] = None  # that release hashed selections differently
    reader = _Reader(path)
    entries = {
        name: torch.empty(entry.size, dtype=entry.properties.dtype)
        for name, entry in reader.read_metadata().state_dict_metadata.items()
        if isinstance(entry, TensorStorageMetadata)
    }
    with warnings.catch_warnings(action="ignore"):  # torch warns that there is only one process
        dcp.load(entries, storage_reader=reader, no_dist=True)
    tensors = {_rename_old_tensor(name): value if value.ndim else value.view(1) for name, value in entries.items()}
    _upgrade_decoder_in(tensors, load(TrainRecipe, state["recipe"]).model.decoder_config)
    return tensors, state


def _rename_old_tensor(old: str) -> str:
    """`optimizer.state.dpt.embed.weight.exp_avg` is `optimizer/dpt.embed.weight/exp_avg` today."""
    if old.startswith("optimizer.state."):
        parameter, _, part = old.removeprefix("optimizer.state.").rpartition(".")
        return f"optimizer/{parameter}/{part}"
    return old.replace(".", "/", 1)


def _upgrade_decoder_in(tensors: dict[str, Tensor], config: DecoderConfig) -> None:
    """Upgrades the decoder's weights, their averages and the state of their optimizer in a checkpoint."""
    for group in ("model/dpt.", "ema/dpt."):
        weights = {name.removeprefix(group): value for name, value in tensors.items() if name.startswith(group)}
        if weights:
            tensors.update({group + name: value for name, value in upgrade_decoder(weights, config).items()})
    unit = torch.tensor(pose.SPREAD)
    for part, factor in ("exp_avg", unit), ("exp_avg_sq", unit**2):  # of gradients, which change with the unit
        for name, shape in (f"{_CAMERA_OUTPUT_LAYER}weight", (-1, 1)), (f"{_CAMERA_OUTPUT_LAYER}bias", (-1,)):
            if (moment := tensors.get(f"optimizer/dpt.{name}/{part}")) is not None:
                moment *= factor.view(shape)


class _Reader(dcp.FileSystemReader):
    """Torch's checkpoint reader with a restricted unpickler: its own would unpickle whatever the metadata names."""

    def read_metadata(self, *args: Any, **kwargs: Any) -> Any:
        path = Path(self.path) / ".metadata"
        try:
            with path.open("rb") as file:
                metadata = _Harmless(file).load()
        except Exception as error:  # damaged bytes can raise nearly everything
            raise InputError(f"{path}: is not a checkpoint of an earlier release ({error})") from None
        metadata.storage_meta = StorageMeta(load_id=self.load_id)
        return metadata


class _Harmless(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        if (module, name) not in _ALLOWED_GLOBALS:
            raise InputError(f"it names {module}.{name}, which does not belong there")
        return super().find_class(module, name)
