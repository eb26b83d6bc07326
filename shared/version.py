"""Derives worldreel's version from git. Each commit has its own, so `pip install -U` never keeps an older one."""

import subprocess
from contextlib import suppress
from functools import cache
from importlib import metadata
from pathlib import Path


@cache
def version() -> str:
    """Returns worldreel's version, `0.2.COMMITS+gHASH`, from git in a checkout, or else from the package metadata."""
    root = Path(__file__).resolve().parents[1]
    if (root / ".git").exists():
        with suppress(OSError, subprocess.CalledProcessError):
            return f"0.2.{_git(root, 'rev-list', '--count', 'HEAD')}+g{_git(root, 'rev-parse', '--short=7', 'HEAD')}"
    with suppress(metadata.PackageNotFoundError):
        return metadata.version("worldreel")
    return "0.2.0"


def _git(root: Path, *arguments: str) -> str:
    return subprocess.run(["git", "-C", root, *arguments], capture_output=True, text=True, check=True).stdout.strip()
