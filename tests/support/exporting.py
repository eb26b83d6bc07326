"""Exports a dataset with whichever version of worldreel is first on Python's path. Run it with `reimported.run`."""

import sys
from pathlib import Path

import worldreel
from worldreel.pipelines import cli


def main(code: str, exports: dict[str, list[str]]) -> None:
    """Runs `worldreel export` with the arguments for each target folder, after checking that `code` is imported."""
    assert Path(worldreel.__file__).is_relative_to(code)
    for folder, arguments in exports.items():
        sys.argv = ["worldreel", "export", *arguments, "--to", folder]
        cli.run()  # a format that this version does not know leaves its folder empty
