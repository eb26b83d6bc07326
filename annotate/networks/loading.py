"""Loads published weights into networks. No code is unpickled, and keys and shapes must match exactly."""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, TypeVar

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import Tensor, nn

from ...shared.errors import InputError

Weights = str | Path | Mapping[str, Any]
"""A file (safetensors, or written by `torch.save`) or a state dict, which may be nested in another dict."""
Net = TypeVar("Net", bound=nn.Module)


def read_state_dict(weights: Weights, device: str = "cpu") -> tuple[dict[str, Any], str]:
    """The content of a weights file, and its name for error messages. A state dict is returned as it is.

    Raises InputError if the file is missing, or is neither safetensors nor readable by `torch.load(weights_only=True)`.
    """
    if isinstance(weights, Mapping):
        return dict(weights), "the state dict"
    path = Path(weights)
    if not path.is_file():
        raise InputError(f"{path}: no such file, expected weights (.safetensors, .pth or .pt)")
    try:
        if path.suffix == ".safetensors":
            return load_file(path, device), str(path)
        content = torch.load(path, map_location=device, weights_only=True, mmap=True)
        if not isinstance(content, dict):
            raise InputError(f"holds a {type(content).__name__}")
        return content, str(path)
    except Exception as error:  # zip, tar, pickle and safetensors readers each raise their own
        reason = str(error).split("\n")[0][:200]
        raise InputError(
            f"{path}: not readable as weights ({reason}). For safety, a checkpoint may contain only tensors, and "
            "no pickled code."
        ) from None


def read_shapes(path: Path) -> dict[str, Any]:
    """Reads shapes and dtypes onto the meta device, without values, so that a file of any size is checked quickly."""
    if path.suffix != ".safetensors" or not path.is_file():
        return read_state_dict(path, "meta")[0]
    try:
        return {key: tensor.to("meta") for key, tensor in load_file(path).items()}  # the file is only mapped, not read
    except SafetensorError as error:
        raise InputError(
            f"{path}: is not a valid safetensors file ({error}). Delete it and download the weights again."
        ) from None


def load_strictly(net: Net, state: Mapping[str, Tensor], name: str) -> Net:
    """Copies the tensors into the network, cast to its dtype. Both must have exactly the same keys and shapes.

    A network on the meta device gets its memory here, so that the largest one never exists twice.
    """
    _check_keys(net, state, name)
    own = net.state_dict()
    if any(tensor.is_meta for tensor in own.values()):
        net.load_state_dict({key: tensor.to(own[key].dtype) for key, tensor in state.items()}, assign=True)
    else:
        net.load_state_dict(dict(state))
    return net


def load_tuned(build: Callable[[], Any], path: Path, device: str) -> Any:
    """Builds a network, loads its checkpoint, and tunes the network for speed if it will run on a CPU."""
    with torch.device("meta"):  # random weights would take longer than the real ones
        net = build()
    net.load_checkpoint(path)
    if device == "cpu":
        net.tune_for_cpu()
    return net


def _check_keys(net: nn.Module, state: Mapping[str, Tensor], name: str) -> None:
    """Raises InputError naming up to three keys that are missing, unexpected, or of another shape or dtype."""
    own = net.state_dict()
    shared = [(key, state[key], own[key]) for key in sorted(own.keys() & state.keys())]
    shapes = [
        f"{key} of shape {_shape(found)} instead of {_shape(expected)}"
        for key, found, expected in shared
        if found.shape != expected.shape
    ]
    dtypes = [
        f"{key} of {found.dtype} instead of {expected.dtype}"
        for key, found, expected in shared
        if found.is_floating_point() != expected.is_floating_point()
    ]
    problems = {
        "lacks": sorted(own.keys() - state.keys()),
        "has the surplus": sorted(state.keys() - own.keys()),
        "holds": shapes or dtypes,
    }
    sentences = [f"{verb} {_first_three(keys)}" for verb, keys in problems.items() if keys]
    if sentences:
        raise InputError(
            f"{name}: the checkpoint {' and '.join(sentences)}, expected exactly the keys of {type(net).__name__}"
        )


def _first_three(keys: list[str]) -> str:
    more = f" (and {len(keys) - 3} more)" if len(keys) > 3 else ""
    return ", ".join(keys[:3]) + more


def _shape(tensor: Tensor) -> str:
    return "×".join(map(str, tensor.shape)) or "()"
