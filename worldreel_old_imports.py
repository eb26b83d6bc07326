"""Keeps the imports of earlier releases working.

For example, `shared.shards` imports `worldreel.shared.shards`, unless the user has a package named `shared`.

No code runs when Python starts. An installation only adds a folder of five small modules with the old names to the end
of `sys.path` (see hatch_build.py). When a program imports one of those modules, the module calls `redirect`. This
module stands outside the package `worldreel`, so that `redirect` can return a user's package without importing ours.
"""

import os
import runpy
import sys
import warnings
from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec
from types import CodeType, ModuleType
from typing import Any

PACKAGES = ("annotate", "curate", "pipelines", "shared", "train")
_PREFIX = "worldreel."
_RENAMED = {
    "annotate.screen": {"*": "annotate.ingest.screen"},
    "curate.check": {"CHOICE": "curate.check.WHOLE_CLIP", "Limit": "curate.check.Thresholds"},
    "curate.corrupt": {"*": "pipelines.evaluate.thresholds.corrupt"},
    "curate.select": {"Checks": "curate.checks.Checks"},
    "curate.usable": {"*": "pipelines.evaluate.labels.criteria"},
    "pipelines.export.viewer": {"show": "pipelines.common.viewer.show", "*": "pipelines.export.look"},
    "pipelines.train.generate": {"*": "pipelines.generate.run"},
    "shared.knobs": {"Knobs": "shared.config.Config", "*": "shared.config"},
    "shared.shards": {"index_foreign": "shared.shards.index_plain_tar"},
    "train.loop": {"TINY": "train.experiments.recipes.TINY"},
    "train.losses": {"Losses": "train.config.Decoding", "Term": "train.loss.Term"},
    "train.models.parts": {"*": "train.models.world_model"},
    "train.recipe": {
        "Keeping": "train.config.Saving",
        "PAPER": "train.config.recipes.PAPER",
        "*": "train.experiments.recipes",
    },
}
"""The current names of what earlier manuals documented, by old module. `*` is the module that has all other names."""


def install() -> None:
    """Puts our finder first, because Python's own finder would load our folders a second time under their old names."""
    if _FINDER in sys.meta_path:
        sys.meta_path.remove(_FINDER)
    sys.meta_path.insert(0, _FINDER)


def redirect(name: str) -> None:
    """Restarts the running import of an old package name, to load the user's package or else `worldreel.NAME`.

    This is needed because Python prefers our alias module to a user's folder without `__init__.py`, even if that folder
    comes first in `sys.path`.
    """
    install()
    del sys.modules[name]
    import_module(name)


def run_as_main(name: str) -> None:
    """Passes `python -m train` on to the user's own `train`, if Python has found our module of that name first."""
    install()
    runpy.run_module(name, run_name="__main__", alter_sys=True)


class _Finder:
    """An import hook that keeps the module and attribute names of earlier releases working."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Resolves an old module name, such as `shared.shards`, unless the user has a package of that name.

        It also adds the deprecated attributes to the modules in `_RENAMED`. Returns None for all other imports.
        """
        if name.startswith(_PREFIX) and name.removeprefix(_PREFIX) in _RENAMED:
            return _with_old_attributes(name, _find_elsewhere(name, path))
        if name.partition(".")[0] not in PACKAGES:
            return None
        if name in PACKAGES:
            return _find_elsewhere(name, None) or _alias(name)

        parent = sys.modules.get(name.rpartition(".")[0])
        if parent is not None and parent.__name__.startswith(_PREFIX):
            return _alias(name)
        if not any(_has_python_files(folder) for folder in path or ()):  # such as a folder `train` with videos
            return _find_elsewhere(name, path) or _alias(name)
        return None


_FINDER = _Finder()


def _find_elsewhere(name: str, path: Sequence[str] | None) -> ModuleSpec | None:
    """Looks for a module with all import finders but ours. For top-level names, worldreel's folders are skipped."""
    for finder in sys.meta_path:
        if finder is _FINDER or not hasattr(finder, "find_spec"):
            continue
        folders = path
        if finder is PathFinder and path is None:
            folders = [folder for folder in sys.path if not _holds_our_packages(folder)]
        spec = finder.find_spec(name, folders)
        if spec is not None:
            return spec
    return None


def _holds_our_packages(folder: str) -> bool:
    """Whether a folder is a checkout of worldreel, or holds the installed modules with the old names."""
    is_checkout = all(os.path.isfile(os.path.join(folder, f"{name}.py")) for name in ("worldreel", __name__))
    return is_checkout or os.path.basename(folder) == "worldreel_aliases"


def _has_python_files(folder: str) -> bool:
    """False for a folder of data, which Python takes for a package too."""
    try:
        return any(name.endswith(".py") for name in os.listdir(folder))
    except OSError:  # a package in a zip file
        return True


def _alias(name: str) -> ModuleSpec | None:
    """Returns a spec that imports `worldreel.NAME` under its old name `NAME`, or None if there is no such module."""
    try:
        current_spec = find_spec(_PREFIX + name)
    except ModuleNotFoundError:
        return None
    if current_spec is None:
        return None

    loader: Any = _AliasLoader(current_spec)
    spec = ModuleSpec(name, loader, origin=current_spec.origin)
    spec.submodule_search_locations = current_spec.submodule_search_locations
    return spec


class _EmptyLoader:
    """Makes a module without content."""

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        pass


class _AliasLoader(_EmptyLoader):
    """An import loader that makes a module's old name refer to the same module object as its current name."""

    def __init__(self, new: ModuleSpec) -> None:
        self._new: Any = new

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(self._new.name)

    def get_code(self, name: str) -> CodeType:
        """Serves `python -m pipelines.cli`."""
        return self._new.loader.get_code(self._new.name)


def _with_old_attributes(name: str, spec: ModuleSpec | None) -> ModuleSpec:
    """Returns a module spec whose module also resolves deprecated attribute names, through `__getattr__`.

    If the module has been removed (`spec` is None), an empty module takes its place.
    """
    loader: Any = _EmptyLoader() if spec is None else spec.loader
    run = loader.exec_module

    def exec_module(module: Any) -> None:
        run(module)
        module.__getattr__ = lambda old: _look_up(name.removeprefix(_PREFIX), old)

    loader.exec_module = exec_module
    return spec or ModuleSpec(name, loader)


def _look_up(module: str, old: str) -> Any:
    """Returns the object that a module's deprecated attribute name refers to, and warns with its new name."""
    names = _RENAMED[module]
    if old in names:
        new = _PREFIX + names[old]
    elif "*" in names and not old.startswith("_"):
        new = f"{_PREFIX}{names['*']}.{old}"
    else:
        raise AttributeError(f"module {_PREFIX + module!r} has no attribute {old!r}")

    warnings.warn(f"{module}.{old} is now {new}", DeprecationWarning, stacklevel=3)
    new_module, _, new_name = new.rpartition(".")
    return getattr(import_module(new_module), new_name)
