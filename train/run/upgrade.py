"""Reads checkpoints of earlier releases in today's form: those of b531e8c, and states without a record."""

import json
import pickle
import warnings
from pathlib import Path
from typing import Any

import torch
import torch.distributed.checkpoint as dcp
from torch import Tensor
from torch.distributed.checkpoint.metadata import StorageMeta, TensorStorageMetadata

from ...shared.config import load
from ...shared.errors import InputError
from ...shared.files.paths import AnyPath
from ..config import DecoderConfig, TrainRecipe
from ..models import pose
from ..models.upgrade import (
    CAMERA_OUTPUT_LAYER,
    PLAIN_SCENE_FLOW_HEAD,
    SKY_HEAD,
    rename_renderer_weight,
    upgrade_decoder,
)
from .monitoring import log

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


def rename_checkpoint_tensor(stored: str) -> str:
    """Today's name of a tensor in a checkpoint."""
    group, is_old, weight = stored.partition("/painter.")
    return f"{group}/renderer.{rename_renderer_weight(weight)}" if is_old else stored


def may_be_missing(name: str) -> bool:
    """True for tensors that checkpoints of earlier releases lack: the buffers of layers, and the head of the sky."""
    return name.startswith("statistics/") or SKY_HEAD in name


def fill_missing(name: str, tensor: Tensor) -> None:
    """Gives a tensor that a checkpoint lacks the value that its release implied. Any other tensor stays as it is."""
    value = PLAIN_SCENE_FLOW_HEAD.get(name.removeprefix("statistics/dpt."))
    if value is not None:
        tensor.fill_(value)


def add_record(state: dict[str, Any], run: AnyPath) -> dict[str, Any]:
    """The state of a checkpoint of the releases up to 53f2311, with the spans that its recipe and the run's events describe."""
    events = log.read(run / "events.jsonl")
    skipped = {int(event["step"]) for event in events if event["event"] == "spike_skipped"}
    data = next((Path(str(event["data"])).name for event in reversed(events) if "data" in event), "unknown data")
    spans = []
    first = 0
    for phase in state["recipe"].phases:
        if steps := range(first, min(first + phase.steps, state["step"])):
            counts = {"first": first, "steps": len(steps), "skipped": len(skipped.intersection(steps))}
            spans.append(counts | {"stage": phase.stage.kind, "learning_rate": phase.learning_rate, "data": data})
        first += phase.steps
    return state | {"spans": spans, "healthy_step": state["step"]}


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
        for name, shape in (f"{CAMERA_OUTPUT_LAYER}weight", (-1, 1)), (f"{CAMERA_OUTPUT_LAYER}bias", (-1,)):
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
            raise InputError(
                f"{path}: this checkpoint metadata is damaged, or was not written by worldreel ({error})."
            ) from None
        metadata.storage_meta = StorageMeta(load_id=self.load_id)
        return metadata


class _Harmless(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        if (module, name) not in _ALLOWED_GLOBALS:
            raise InputError(f"the file refers to the Python object {module}.{name}, which does not belong there")
        return super().find_class(module, name)
