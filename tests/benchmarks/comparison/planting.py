"""Runs the comparison between the present source and a copy with planted faults."""

import io
import re
from contextlib import redirect_stderr, redirect_stdout
from types import SimpleNamespace

import pytest

from tests.benchmarks.comparison import command
from tests.support import commits

SMALL = "cut.frames=5 cut.min_frames=5 cut.height=64 cut.width=96 cut.max_clips_per_shot=1"


def plant(fault, source):
    """Appends a text to the source, or replaces the first text of a pair with the second."""
    text = source.decode()
    assert isinstance(fault, str) or fault[0] in text, f"the source no longer has {fault[0]!r}"
    return (text + fault if isinstance(fault, str) else text.replace(*fault)).encode()


def run_compare(folder, faults, *options):
    """Compares the present source, as the commit, with a checkout that has `faults` in its files."""
    source = commits.read_source(None)
    faulty = source | {path: plant(fault, source[path]) for path, fault in faults.items()}
    places = "--out", str(folder / "compare.txt"), "--cache", str(folder / "cache")
    with pytest.MonkeyPatch.context() as patch, redirect_stdout(io.StringIO()) as out, redirect_stderr(out):
        patch.setattr(commits, "read_source", lambda commit: source if commit else faulty)
        status = command.main(["HEAD", *places, "--set", SMALL, *options])

    sections = re.findall(r"^(\[.*)\n((?: .*\n)*)", (folder / "compare.txt").read_text(), re.MULTILINE)
    return SimpleNamespace(status=status, printed=out.getvalue(), differences=dict(sections))


def find(result, pattern):
    return {heading: lines for heading, lines in result.differences.items() if re.search(pattern, heading)}


def list_names(lines):
    """Returns the names of the values that differ under one heading."""
    return re.findall(r"^    (\S.*?):", lines, re.MULTILINE)
