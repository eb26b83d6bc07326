"""Lays out the wheel.

An editable installation gets no folder `worldreel`, which would hide the checkout's `worldreel.py`.
"""

import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

STUBS = "build/editors/worldreel-stubs"
"""Type checkers take this folder for the package `worldreel`, and Python cannot import it. Its parent is in
`dev-mode-dirs`."""
PACKAGES = ("annotate", "curate", "pipelines", "shared", "train")
ALIASES = "worldreel_aliases"
"""The installed folder with one small module for each of the `PACKAGES`, which keeps imports such as `shared.shards`
working."""
ALIAS = """\
import worldreel_old_imports

if __name__ == "__main__":
    worldreel_old_imports.run_as_main(__spec__.name)
else:
    worldreel_old_imports.redirect(__name__)
"""


class PackageRoot(BuildHookInterface):
    """A build hook that makes `worldreel` a typed package, and adds alias modules for its old import names."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Adds the alias modules to the build, and either the wheel's package files or an editable install's stubs."""
        if version == "editable":
            self._link_stubs()
            # Python reads .pth files in the order of their names, and the aliases must come before the checkout.
            build_data["force_include"] |= self._write_aliases("_aliases_of_worldreel.pth")
        else:
            build_data["force_include"] |= self._write_aliases("worldreel.pth")
            build_data["force_include"]["worldreel.py"] = "worldreel/__init__.py"
            build_data["force_include"]["pipelines/py.typed"] = "worldreel/py.typed"

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self._generated.cleanup()

    def _write_aliases(self, pth_name: str) -> dict[str, str]:
        """Generates the alias modules for the old import names, and a .pth file that puts their folder on the path.

        Returns a mapping from each temporary file to its path in the wheel.
        """
        self._generated = tempfile.TemporaryDirectory()
        folder = Path(self._generated.name)
        (folder / ALIASES).mkdir()
        contents = {pth_name: f"{ALIASES}\n"} | {f"{ALIASES}/{name}.py": ALIAS for name in PACKAGES}
        for name, text in contents.items():
            (folder / name).write_text(text)
        return {str(folder / name): name for name in contents}

    def _link_stubs(self) -> None:
        """Creates symlinks with the layout of a wheel for editors, which do not follow `worldreel.__path__`."""
        stubs = Path(self.root, STUBS)
        stubs.mkdir(parents=True, exist_ok=True)
        links = {"__init__.pyi": "worldreel.py", **{name: name for name in PACKAGES}}
        for link, source in links.items():
            with suppress(FileExistsError):
                (stubs / link).symlink_to(f"../../../{source}")
