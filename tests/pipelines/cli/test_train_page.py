"""Every command of docs/train.md runs at a tiny size, including those that `make docs-check` skips for lack of GPUs."""

import re
import shlex
import shutil
from pathlib import Path

import pytest

from tests.support import manual
from tests.support.command import worldreel
from worldreel.pipelines import recipes

PAGE = manual.ROOT / "docs" / "train.md"
SUBSTITUTES = {
    "--recipe paper": "--recipe tiny",
    "--ranks 8": "",  # `test_ranks` starts several
    "> my.yaml": "",
    "rooms:8": "rooms:1",
}
ONE_STEP = (
    "--set=phases=[{stage: {kind: generator}, steps: 1}]",
    "--set=sizes=[{frames: 9, height: 32, width: 48}]",
    "--set=preflight=false",
)


@pytest.mark.slow
@pytest.mark.usefixtures("without_plots")
def test_commands_of_the_training_guide_run_at_a_tiny_size(
    trained: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    shutil.copytree(trained / "data", "out")

    for command, shown, _ in manual.find_examples(PAGE):
        if "weights fetch" in command:  # it downloads 21 GB; `export/test_hub` runs it on less
            continue
        for text, substitute in SUBSTITUTES.items():
            command = command.replace(text, substitute)
        words = shlex.split(command)[1:]
        is_refused = "worldreel: " in (shown or "")
        worldreel(*words, *(ONE_STEP if words[0] == "train" else ()), code=int(is_refused))

    trained_runs = {path.parent.name for path in tmp_path.glob("*/model")}
    assert trained_runs == {"run", "large", "lean", "tuned", "mixed"}


@pytest.mark.parametrize("row", re.findall(r"^\| (`[\w.]+=.*?) \|", PAGE.read_text(), re.MULTILINE))
def test_options_in_the_training_guide_exist(row: str) -> None:
    recipes.train_recipe("paper", re.findall(r"`(.+?)`", row))
