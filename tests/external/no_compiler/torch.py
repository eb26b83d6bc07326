"""Takes the place of torch while pip builds ViPE, whose `setup.py` insists on CUDA. The extension is then left out."""

import sys
from types import SimpleNamespace

from setuptools import Extension
from setuptools.command.build_ext import build_ext


class SkipExtension(build_ext):
    @classmethod
    def with_options(cls, **_):
        return cls

    def run(self):
        pass


def describe_extension(name, **_):
    return Extension(name, sources=[])


version = SimpleNamespace(cuda="none")
cpp_extension = SimpleNamespace(BuildExtension=SkipExtension, CUDAExtension=describe_extension)
sys.modules |= {"torch.version": version, "torch.utils.cpp_extension": cpp_extension}
