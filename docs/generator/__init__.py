"""Writes the reference pages from the code, and copies the example files into the pages that include them.

The result is committed, so that it can be read on GitHub. Run `make reference` to update it.
"""

import re
from pathlib import Path

from . import checks, commands, limits, options, python_api

ROOT = Path(__file__).resolve().parents[2]
_PAGES = {"commands": commands, "options": options, "checks": checks, "python-api": python_api, "limits": limits}
_NOTICE = "<!-- Generated from the code by `make reference`. Edit the docstrings and help texts, not this file. -->"
_INCLUDE = re.compile(r"^(<!-- include: (\S+) -->\n```\w*\n).*?^```$", re.MULTILINE | re.DOTALL)


def render() -> dict[Path, str]:
    """Returns the up-to-date text of every page of the manual, by its path."""
    pages = {path: _INCLUDE.sub(_include, path.read_text()) for path in (ROOT / "docs").rglob("*.md")}
    for name, module in _PAGES.items():
        title, *blocks = filter(None, module.blocks())
        pages[ROOT / "docs" / "reference" / f"{name}.md"] = "\n\n".join((title, _NOTICE, *blocks)) + "\n"
    return pages


def _include(block: re.Match[str]) -> str:
    opening, path = block.groups()
    return f"{opening}{(ROOT / path).read_text()}```"
