"""Builds the networks of the base `tiny` once in a process, and gives each training a copy.

A copy is used only for the same options and the same state of torch's random generator, which then advances as if the
networks had been built. No result changes, as `test_built_once.py` checks.
"""

import copy
from collections import OrderedDict

import torch
from torch import nn
from torch.utils._python_dispatch import is_in_torch_dispatch_mode

from worldreel.train.experiments.bases.small import SmallCogVideoX

PLAIN_BUILD = SmallCogVideoX.networks
_CONTAINERS = (dict, OrderedDict, list, set)
_built = {}


def install() -> None:
    SmallCogVideoX.networks = _build_or_copy


def _build_or_copy(base, folder, config):
    if config.base != "tiny" or torch.get_default_device().type != "cpu" or is_in_torch_dispatch_mode():
        return PLAIN_BUILD(base, folder, config)

    key = config.model_dump_json(), torch.get_default_dtype(), torch.get_rng_state().numpy().tobytes()
    if key not in _built:
        _built[key] = PLAIN_BUILD(base, folder, config), torch.get_rng_state()
    networks, state_afterwards = _built[key]
    torch.set_rng_state(state_afterwards)
    return tuple(map(_clone, networks))


def _clone(module: nn.Module) -> nn.Module:
    """Copies a network without shared weights or hooks. `deepcopy` would take almost as long as building it."""
    clone = object.__new__(type(module))
    containers = {name: copy.copy(value) for name, value in vars(module).items() if type(value) in _CONTAINERS}
    vars(clone).update(vars(module) | containers)

    for name, child in module.named_children():
        clone.register_module(name, _clone(child))
    for name, weight in module.named_parameters(recurse=False):
        clone.register_parameter(name, nn.Parameter(weight.detach().clone(), weight.requires_grad))
    for name, buffer in module.named_buffers(recurse=False):
        setattr(clone, name, buffer.clone())
    return clone
