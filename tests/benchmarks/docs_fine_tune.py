"""Runs the commands of docs/fine-tune.md on a CPU, with small clips and a tiny random Wan 2.2.

A local folder stands for the bucket. The recipe `embedded` stands for `open`, because `curate` would keep no label of
tiny random networks.
"""

import shlex
import shutil
from pathlib import Path

from tests.benchmarks import docs_check
from tests.support import manual
from tests.support.training import tiny_bases

SUBSTITUTES = {
    "s3://bucket/videos": "videos",
    "--recipe open --limit 20": "--recipe embedded --limit 1",
    "cut.height=480": "cut.height=120",
    "cut.width=832": "cut.width=208",
    "--ranks 8": "",
}
TRAIN = (
    *("model.base=base", "model.decoder=tiny", "sizes=[{frames: 9, height: 32, width: 64}]"),
    *("batch=1", "reading.workers=0", "logging.every=1"),
    *(f"phases.{number}.steps=2" for number in range(3)),
)
RESULTS = ("look/index.html", "out/report/index.html", "run/loss.png", "new/videos", "new/look/index.html")
"""The files that the page tells the reader to open."""


def check(page: Path, folder: Path) -> list[str]:
    """Runs the commands of the page in the empty `folder`, and returns a sentence for each problem."""
    shutil.copytree(docs_check.INPUTS, folder, dirs_exist_ok=True, ignore=shutil.ignore_patterns("out"))
    tiny_bases.write("wan-2.2", folder / "base")

    problems = []
    for example in manual.find_examples(page):
        if "not run" in example.comments:
            continue
        command = example.command
        for text, substitute in SUBSTITUTES.items():
            command = command.replace(text, substitute)
        if command.startswith("worldreel train"):
            command += " " + shlex.join(f"--set={option}" for option in TRAIN)
        problems += docs_check.find_problems(example, docs_check.run(command, folder))
    return problems + [f"{name} was not written" for name in RESULTS if not (folder / name).exists()]
