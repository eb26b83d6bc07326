"""Builds 4RC's network with random weights. All tensors of one shape share them, so they take little memory."""

# pyright: reportMissingImports=false
from unittest import mock

import torch
from arc.models.arc.arc import Arc


def build():
    linspace = torch.linspace
    with mock.patch("torch.linspace", lambda *args: linspace(*args, device="cpu")), torch.device("meta"):
        model = Arc()

    torch.manual_seed(0)
    shared = {}
    weights = {}
    for name, tensor in model.state_dict().items():
        is_gain = tensor.ndim == 1 and not name.endswith("bias")
        key = tensor.shape, is_gain
        if key not in shared:
            spread = 0.05 if tensor.ndim == 1 else tensor[0].numel() ** -0.5
            shared[key] = spread * torch.randn(tensor.shape) + 0.5 * is_gain
        weights[name] = shared[key]
    weights["cam_dec.fc_fov.0.bias"] = torch.ones(2)  # a field of view of 0 would hide a wrong focal length
    model.load_state_dict(weights, assign=True)
    return model
