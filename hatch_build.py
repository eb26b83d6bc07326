"""Lays out the wheel. An editable installation gets no folder `worldreel`, which would hide the checkout's `worldreel.py`."""

from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class PackageRoot(BuildHookInterface):
    """Adds the files that make the wheel's folder `worldreel` a typed package."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version != "editable":
            build_data["force_include"]["worldreel.py"] = "worldreel/__init__.py"
            build_data["force_include"]["pipelines/py.typed"] = "worldreel/py.typed"
