"""With this folder in PYTHONPATH, every process that imports torch has the simulated GPU of `second_device`."""

import importlib.machinery
import runpy
import sys
from pathlib import Path


class _AfterTorch:
    """An import hook that installs the simulated GPU when torch is imported, so that other processes start quickly."""

    def find_spec(self, name, path=None, target=None):
        """Returns torch's module spec, with a loader that installs the simulated GPU after the import."""
        if name != "torch" or not (spec := importlib.machinery.PathFinder.find_spec(name)):
            return None
        run = spec.loader.exec_module

        def run_and_install(module):
            run(module)
            if hasattr(module, "Tensor"):  # the torch of a fake external model has none
                importlib.import_module("second_device").install()

        spec.loader.exec_module = run_and_install
        return spec


sys.meta_path.insert(0, _AfterTorch())
# Python runs only the first file of this name, so this one hides the suite's other one.
runpy.run_path(str(Path(__file__).parents[1] / "processes" / "startup" / "sitecustomize.py"))
