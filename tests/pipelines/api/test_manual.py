"""The Python code of docs/use-labels.md runs, and prints what the page shows."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.pipelines import test_weights_law as law
from tests.support import manual
from tests.support.command import KNOWN_FOCAL, SMALL, worldreel
from worldreel.curate.checks import Checks
from worldreel.shared import shards


def find_blocks(language: str) -> str:
    """The page's blocks in this language, without the included example files, which have their own tests."""
    page = (manual.ROOT / "docs" / "use-labels.md").read_text()
    return "".join(re.findall(rf"(?<!-->\n)^```{language}\n(.*?)^```", page, re.MULTILINE | re.DOTALL))


@pytest.mark.slow
def test_python_examples_in_the_manual_print_their_documented_output(annotated: Path, tmp_path: Path) -> None:
    out = shutil.copytree(annotated / "data", tmp_path / "out")
    shutil.copy(annotated / "videos" / "good.mp4", tmp_path / "video.mp4")
    worldreel("curate", out, "--set=report.previews=0", "--set=splits={validation: 0, test: 0}")
    quick = [option.removeprefix("--set=") for option in (*SMALL, KNOWN_FOCAL, "cut.max_clips_per_shot=1")]
    code = find_blocks("python").replace('["cut.frames=25"]', repr(quick))

    offline = os.environ | {"HF_HUB_OFFLINE": "1", "HF_HOME": str(tmp_path / "cache")}
    process = subprocess.run([sys.executable, "-c", code], cwd=tmp_path, env=offline, capture_output=True, text=True)
    assert process.returncode == 0, process.stderr
    assert manual.matches(find_blocks("text"), process.stdout), process.stdout


@pytest.mark.slow
def test_the_manuals_table_has_every_score_although_the_indexes_have_different_columns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in "ab":
        clip = law.labels().with_(id=name)
        row = shards.index_row(clip) | {f"score.only_{name}": 1.0}
        shards.write_shard(tmp_path / "out" / "shards", name, [(name, shards.encode(clip, shards.Store()), row)])
    no_checks = (f"--set=checks.{name}=null" for name in Checks.model_fields)
    worldreel("curate", tmp_path / "out", "--set=report.previews=0", "--set=duplicates=null", *no_checks)
    monkeypatch.chdir(tmp_path)
    names = {}

    exec(re.search(r"^import pandas\n\n(.+\n){2}", find_blocks("python"), re.MULTILINE)[0], names)

    table = names["table"].set_index("clip_id")
    assert table.loc["a", "score.only_a"] == table.loc["b", "score.only_b"] == 1
    assert table["keep"].all()
    assert table["split"].notna().all()
