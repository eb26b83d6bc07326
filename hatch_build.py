"""Records the commit in the wheel and in the source distribution, which have no git to ask for their version."""

import runpy
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class RecordCommit(BuildHookInterface):
    """A build hook that fills in the file from which `shared/version.py` reads the commit."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        self._generated = tempfile.TemporaryDirectory()
        if version == "editable":
            return

        version_module = runpy.run_path(str(Path(self.root, "shared", "version.py")))
        commit_file = Path(self._generated.name, "commit.txt")
        commit_file.write_text(version_module["describe_commit"]())

        package = "" if self.target_name == "sdist" else "worldreel/"
        build_data["force_include"][str(commit_file)] = package + version_module["COMMIT_FILE"]

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self._generated.cleanup()
