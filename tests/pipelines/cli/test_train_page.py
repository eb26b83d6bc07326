"""Every command of docs/train.md and docs/runs.md runs, at tiny size.

What launchers are told is read by their own parsers, and this process does what they would start. `test_parallel` starts real ones.
"""

import re
import shlex
import shutil
from pathlib import Path

import cv2
import numpy as np
import pytest
from accelerate.commands.launch import launch_command_parser
from torch.distributed.run import get_args_parser

from tests.support.command import worldreel
from worldreel.pipelines import recipes

DOCS = Path(__file__).parents[3] / "docs"
PAGE = (DOCS / "train.md").read_text().replace("## Stop and resume\n", (DOCS / "runs.md").read_text())
"""Both pages, in the order in which their commands build on each other."""
LAUNCHERS = {"torchrun": get_args_parser, "accelerate": launch_command_parser}
OURS = {
    "$(which worldreel)": "worldreel",
    "s3://bucket/out": "out",
    "/shared/run": "run",
    "hf://USER/NAME": "published",
    "USER/NAME new …": "published made --image first.png --steps 1",
    "--recipe paper": "--recipe tiny",
    "--address head:6379": "",  # `test_ranks` has a cluster
    "curate out": "curate out --set keep=flag",
    "cache-text out": "cache-text --recipe tiny out",
    "sizes.0.height=720": "sizes.0.height=32",
    "train rendered own": "train out own",
    "{rendered: 3": "{out: 3",
    "--step 4000": "--step 1 --steps 1",
}
"""What a page can name and a test cannot have."""
ELSEWHERE = {
    "weights": "export/test_hub",
    "ablate": "evaluate/test_ablation",
    "sweep": "evaluate/test_sweep",
    "caption": "annotate/test_captions",
}
"""Commands that load gigabytes or train many models, and the file that runs them on less."""


def commands() -> list[list[str]]:
    """The arguments of each `worldreel …`, in blocks and within sentences."""
    blocks = re.findall(r"^```(?:bash|sh)\n(.*?)^```|`(worldreel [^` ]+ [^`]+)`", PAGE, re.MULTILINE | re.DOTALL)
    found = []
    for line in "\n".join(block or inline for block, inline in blocks).replace("\\\n", " ").splitlines():
        for theirs, ours in OURS.items():
            line = line.replace(theirs, ours)
        words = shlex.split(line, comments=True)
        if "worldreel" in words:
            words = words[words[0] == "srun" :]
            if words[0] in LAUNCHERS:
                told = LAUNCHERS[words[0]]().parse_args(words[1 + (words[1] == "launch") :])
                words = [told.training_script, *told.training_script_args]
            assert words[0] == "worldreel", line
            found.append(words[1:])
    return found


@pytest.mark.slow
@pytest.mark.usefixtures("without_plots")
def test_every_command_runs(trained: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each training goes on where the one before ended, for one more step."""
    monkeypatch.chdir(tmp_path)
    shutil.copytree(trained / "data", "out")
    shutil.copytree(trained / "data", "own")
    cv2.imwrite("first.png", np.full((64, 96, 3), 99, np.uint8))
    steps = 0
    done = set()
    for words in commands():
        length = 2 if words[0] in ("tools", "evaluate") else 1
        name = words[length - 1]
        arguments = words[length:]
        if name in ELSEWHERE:
            assert (Path(__file__).parents[1] / f"{ELSEWHERE[name]}.py").exists()
            continue
        if name == "train":
            dry = "--dry-run" in arguments
            steps += not dry
            arguments[1] = "planned" if dry else arguments[1]  # a batch for eight ranks does not fit the run of one
            phases = f"phases=[{{stage: {{kind: generator}}, steps: {steps}}}]"
            arguments += ["--set", phases, "--set", f"batch={8 if dry else 1}", "--set", "preflight=false"]
        said = worldreel(*words[:length], *arguments)
        assert name != "train" or ("memory" if dry else f"trained {steps} steps") in said
        done.add(name)
    assert steps >= 5
    assert done >= {"train", "status", "generate", "publish", "config", "cache-text"}


@pytest.mark.parametrize("row", re.findall(r"^\| (`[\w.]+=.*?) \|", PAGE, re.MULTILINE))
def test_every_option_exists(row: str) -> None:
    recipes.train_recipe("paper", re.findall(r"`(.+?)`", row))
