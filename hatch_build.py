"""Lays out the wheel, and records the commit in it and in the source distribution.

An editable installation gets no folder `worldreel`, which would hide the checkout's `worldreel.py`.
"""

import runpy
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
    """A build hook that makes `worldreel` a typed package, and adds its commit and aliases for its old import names."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Adds the generated files of a source distribution, an editable installation or a wheel to the build."""
        self._generated = tempfile.TemporaryDirectory()
        if self.target_name == "sdist":
            build_data["force_include"] |= self._write_commit("")
        elif version == "editable":
            self._link_stubs()
            # Python reads .pth files in the order of their names, and the aliases must come before the checkout.
            build_data["force_include"] |= self._write_aliases("_aliases_of_worldreel.pth")
        else:
            build_data["force_include"] |= self._write_aliases("worldreel.pth")
            build_data["force_include"] |= self._write_commit("worldreel/")
            build_data["force_include"]["worldreel.py"] = "worldreel/__init__.py"
            build_data["force_include"]["pipelines/py.typed"] = "worldreel/py.typed"

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self._generated.cleanup()

    def _write_commit(self, prefix: str) -> dict[str, str]:
        """Generates the file from which a copy without git learns its version. `prefix` is the package's folder.

        Returns a mapping from the temporary file to its path in the distribution.
        """
        version_module = runpy.run_path(str(Path(self.root, "shared", "version.py")))
        path = Path(self._generated.name, "commit.txt")
        path.write_text(version_module["describe_commit"]())
        return {str(path): prefix + version_module["COMMIT_FILE"]}

    def _write_aliases(self, pth_name: str) -> dict[str, str]:
        """Generates the alias modules for the old import names, and a .pth file that puts their folder on the path.

        Returns a mapping from each temporary file to its path in the wheel.
        """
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
