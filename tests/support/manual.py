"""Finds the shell examples in the manual, and compares the output that they show with real output.

A `bash` block holds commands. A `console` block holds commands that begin with `$`, each followed by its output.
Comments on the lines directly above a block say how `make docs-check` treats it:

    <!-- not run: needs a GPU -->           the commands are only parsed
    <!-- prepare: cp video.mp4 videos -->   this shell command runs first, to make a file that the reader would have
    <!-- check with: --steps 2 -->          these arguments are added to each command, to save time
"""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]
USER_PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]

_BLOCK = re.compile(r"^((?:<!-- [^\n]* -->\n)*)```(bash|console)\n(.*?)^```", re.MULTILINE | re.DOTALL)
_PATH = re.compile(r"[\w.~:-]*/[\w./-]*\w")
_ID = re.compile(r"\b[0-9a-f]{8,}\b")
_NUMBER = re.compile(r"-?\d+(?:[.,]\d+)*(?:e[-+]?\d+)?(?: (?:s|min|hours|[kKMGT]i?B)\b)?")


class Example(NamedTuple):
    command: str
    output: str | None
    """The output that the page shows, or None in a `bash` block."""
    comments: dict[str, str]


def find_examples(page: Path) -> Iterator[Example]:
    """Yields each shell command in a Markdown page, with the output shown for it and the comments above its block."""
    for above, language, text in _BLOCK.findall(page.read_text()):
        comments = dict(re.findall(r"<!-- ([\w ]+): (.*) -->", above))
        text = text.replace("\\\n", " ")
        entries = text.splitlines() if language == "bash" else re.split(r"^\$ ", text, flags=re.MULTILINE)[1:]
        for entry in entries:
            command, _, output = entry.partition("\n")
            if command := re.sub(r"(^|\s)# .*", "", command).strip():
                yield Example(command, output if language == "console" else None, comments)
                comments = {name: value for name, value in comments.items() if name != "prepare"}


def matches(shown: str, real: str) -> bool:
    """Returns whether two outputs agree, apart from numbers, IDs, paths and line breaks. `...` matches any text.

    The manual leaves out the line with which every command starts.
    """
    real = re.sub(r"^Starting worldreel [a-z -]+\.\.\.\n", "", real, flags=re.MULTILINE)
    parts = (re.escape(_normalize(part)) for part in shown.split("..."))
    return re.fullmatch(".*".join(parts), _normalize(real)) is not None


def _normalize(text: str) -> str:
    text = _PATH.sub("PATH", " ".join(text.split()))
    return _NUMBER.sub("0", _ID.sub("0", text))
