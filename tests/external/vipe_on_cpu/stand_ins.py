"""Lets ViPE run without a GPU and without weights. Its environment calls `install` whenever its Python starts."""

import functools
import os
import sys
from types import ModuleType
from unittest.mock import MagicMock

import torch
import true_networks

NETWORKS = {
    "moge": (),
    "moge.model.v1": ("MoGeModel",),
    "vipe.priors.depth.dav3.api": ("DepthAnything3",),
    "vipe.priors.depth.priorda.priorda": ("PriorDepthAnything",),
    "vipe.priors.depth.unidepth.models.unidepthv2.unidepthv2": ("Pinhole", "UniDepthV2"),
    "vipe.priors.depth.videodepthanything.video_depth": ("VideoDepthAnything",),
    "vipe.priors.geocalib.extractor": ("GeoCalib",),
    "vipe.priors.track_anything.aot_tracker": ("get_aot",),
    "vipe.priors.track_anything.detector": ("Detector",),
    "vipe.priors.track_anything.segmentor": ("Segmentor",),
}
"""The modules that define networks, and the names from `true_networks` that take their place."""
DROID = ("DroidNet", "CorrBlock", "AltCorrBlock")
UNUSED_LIBRARIES = ("pycg", "pycg.isometry", "rerun", "torchvision", "torchvision.transforms")
"""ViPE imports these, but only its networks and its viewers call them."""
TENSOR_FACTORIES = ("arange", "as_tensor", "empty", "eye", "full", "ones", "tensor", "zeros")


def install():
    send_cuda_to_cpu()
    torch.jit.script = lambda function: function  # ViPE's own environment has an older torch, which still has this
    torch.hub.download_url_to_file = refuse_download
    sys.modules["gdown"] = MagicMock(download=refuse_download)
    sys.modules |= {name: MagicMock() for name in UNUSED_LIBRARIES}

    for name, classes in NETWORKS.items():
        sys.modules[name] = ModuleType(name)
        vars(sys.modules[name]).update({name: getattr(true_networks, name) for name in classes})
    if os.environ.get("VIPE_HAS_DAV3"):  # as in ViPE's repository; its package lacks this network's backbone
        sys.modules["vipe.priors.depth.dav3.model.dinov2"] = MagicMock()

    from vipe.slam.networks import droid_net  # it also has the function that caches the network, which stays

    vars(droid_net).update({name: getattr(true_networks, name) for name in DROID})


def refuse_download(*source, **options):
    raise FileNotFoundError(f"ViPE did not find the weights that worldreel has prepared: {source} {options}")


def send_cuda_to_cpu():
    """Makes torch report a GPU, and keep on the CPU whatever is sent there."""
    torch.cuda.is_available = lambda: True
    torch.cuda.current_device = lambda: 0
    torch.Tensor.is_cuda = True
    torch.Tensor.cuda = lambda tensor: tensor
    torch.Tensor.to = on_cpu(torch.Tensor.to)
    for name in TENSOR_FACTORIES:
        setattr(torch, name, on_cpu(getattr(torch, name)))


def on_cpu(function):
    def replace_device(value):
        return "cpu" if isinstance(value, str | torch.device) and str(value).startswith("cuda") else value

    @functools.wraps(function)
    def call(*arguments, **options):
        return function(*map(replace_device, arguments), **{key: replace_device(options[key]) for key in options})

    return call
