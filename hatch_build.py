"""Lays out the wheel. An editable installation gets no folder `worldreel`, which would hide the checkout's `worldreel.py`."""

from contextlib import suppress
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

STUBS = "build/editors/worldreel-stubs"
"""Type checkers take this folder for the package `worldreel`, and Python cannot import it. Its parent is in `dev-mode-dirs`."""
PACKAGES = ("annotate", "curate", "pipelines", "shared", "train")


class PackageRoot(BuildHookInterface):
    """Makes `worldreel` a typed package, in a wheel and in an editable installation."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version == "editable":
            self._link_stubs()
        else:
            build_data["force_include"]["worldreel.py"] = "worldreel/__init__.py"
            build_data["force_include"]["pipelines/py.typed"] = "worldreel/py.typed"

    def _link_stubs(self) -> None:
        """Editors do not follow the `__path__` of `worldreel.py`, so they get links with the layout of a wheel."""
        stubs = Path(self.root, STUBS)
        stubs.mkdir(parents=True, exist_ok=True)
        links = {"__init__.pyi": "worldreel.py", **{name: name for name in PACKAGES}}
        for link, source in links.items():
            with suppress(FileExistsError):
                (stubs / link).symlink_to(f"../../../{source}")
