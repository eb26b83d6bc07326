"""The project's set-up: where its code is imported from, its lowest versions, and how fast its command starts."""

import importlib
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tests.support.commits import PACKAGES

ROOT = Path(__file__).resolve().parent.parent
HEAVY = ("torch", "ray", "cv2", "numpy", "diffusers", "pydantic", "pyarrow")


@pytest.mark.parametrize("name", PACKAGES)
def test_packages_resolve_to_this_checkout(name):
    assert Path(importlib.import_module(f"worldreel.{name}").__file__).resolve().parent == (ROOT / name).resolve()


def test_lowest_constraints_match_the_minimum_versions_in_pyproject():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    promised = project["dependencies"] + project["optional-dependencies"]["tensorboard"]
    lowest = {re.sub(">=", "==", re.split("[;,]", name)[0]) for name in promised}
    assert lowest == {line for line in (ROOT / "constraints/lowest.txt").read_text().splitlines() if line[0] != "#"}


def test_the_command_line_imports_nothing_heavy():
    code = f"import sys, worldreel.pipelines.cli; print(*(m for m in {HEAVY} if m in sys.modules))"
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True)
    assert done.stdout.strip() == ""
