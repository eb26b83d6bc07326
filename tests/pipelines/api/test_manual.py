"""The Python code of docs/use-labels.md runs, and prints what the page shows."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import manual
from tests.support.command import KNOWN_FOCAL, SMALL, worldreel


def find_blocks(language: str) -> str:
    """The page's blocks in this language, without the included example files, which have their own tests."""
    page = (manual.ROOT / "docs" / "use-labels.md").read_text()
    return "".join(re.findall(rf"(?<!-->\n)^```{language}\n(.*?)^```", page, re.MULTILINE | re.DOTALL))


@pytest.mark.slow
def test_python_examples_in_the_manual_print_their_documented_output(annotated: Path, tmp_path: Path) -> None:
    out = shutil.copytree(annotated / "data", tmp_path / "out")
    shutil.copy(annotated / "videos" / "good.mp4", tmp_path / "video.mp4")
    shutil.copy(manual.ROOT / "shared" / "read_member.py", tmp_path)
    worldreel("curate", out, "--set=report.previews=0", "--set=splits={validation: 0, test: 0}")
    worldreel("publish", out, tmp_path / "published", "--kept")
    quick = [option.removeprefix("--set=") for option in (*SMALL, KNOWN_FOCAL, "cut.max_clips_per_shot=1")]
    code = find_blocks("python").replace('["cut.frames=25"]', repr(quick))

    offline = os.environ | {"HF_HUB_OFFLINE": "1", "HF_HOME": str(tmp_path / "cache")}
    process = subprocess.run([sys.executable, "-c", code], cwd=tmp_path, env=offline, capture_output=True, text=True)
    assert process.returncode == 0, process.stderr
    assert manual.matches(find_blocks("text"), process.stdout), process.stdout
