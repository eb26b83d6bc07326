"""Runs the commands of the README and the manual, and compares their output with what the pages show.

    make docs-check [PAGES="docs/export.md"]

Each page runs in a new folder with `video.mp4`, `first_frame.png`, and three small synthetic videos in `videos/`.
Unless the page makes the dataset folder `out` itself, it also gets those videos annotated and curated. `CLIP_ID` stands
for a clip of `out`. No weights are downloaded, so `annotate` falls back to the recipe `embedded`.
`tests/support/manual.py` says how a page marks commands that cannot run here. Those of docs/paper.md run on tiny
networks; see `docs_paper`. Those of docs/first-gpu-hour.md run on the simulated GPU; see `docs_gpu_hour`.
Those of docs/fine-tune.md run with a tiny base model; see `docs_fine_tune`.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import cv2
from pyarrow import parquet

from tests.support import manual

ENVIRONMENT = os.environ | {
    "HF_HUB_OFFLINE": "1",
    "HF_HUB_CACHE": "/nowhere",
    "WORLDREEL_WEIGHTS": "/nowhere",
    "AWS_EC2_METADATA_DISABLED": "true",
    "PYTHONUNBUFFERED": "1",
    "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
}
INPUTS = manual.ROOT / "build" / "docs-inputs"
"""The files that every page starts with. This script reuses them, and `make docs-check` recreates them."""
VIDEOS = {"room": "orbit", "walk": "follow", "tripod": "static"}
"""The name of each video, and the motion of its camera."""
NEEDS_MORE = re.compile(r"^(make|pip|git|source|cd|sudo|ray|sbatch|docker|kubectl|python3 -m venv)\b|\w://|--address")
"""Commands that would install something or contact another machine. They never run, even if they are unmarked."""


def main(pages: list[Path]) -> None:
    """Prints every command with its real output. Ends with status 1 if one has failed or differs from its page."""
    problems = []
    for page in pages:
        print(f"\n== {page.name}", flush=True)
        with tempfile.TemporaryDirectory() as folder:
            problems += [f"{page.name}: {problem}" for problem in check_page(page, Path(folder))]
    sys.exit("\n".join(problems) or 0)


def write_inputs() -> None:
    """Creates the videos, the image and the curated dataset that the manual's examples start from."""
    from tests.support import scene
    from worldreel.shared.shards import codecs

    (INPUTS / "videos").mkdir(parents=True, exist_ok=True)
    for seed, (name, camera) in enumerate(VIDEOS.items()):
        frames = scene.clip(camera, frames=34, height=160, width=240, focal=220.0, seed=seed).rgb[::2].copy()
        (INPUTS / "videos" / f"{name}.mp4").write_bytes(codecs.encode_rgb(frames, 8.0, crf=14))
        if name == "room":
            shutil.copy(INPUTS / "videos" / "room.mp4", INPUTS / "video.mp4")
            cv2.imwrite(str(INPUTS / "first_frame.png"), frames[0, ..., ::-1])
    run("worldreel annotate videos out --inline && worldreel curate out", INPUTS).check_returncode()


def check_page(page: Path, folder: Path) -> list[str]:
    """Runs the commands of a page in an empty folder, and returns a sentence for each problem."""
    if page.name == "paper.md":
        from tests.benchmarks import docs_paper

        docs_paper.check(page, folder)
        return []
    if page.name == "first-gpu-hour.md":
        from tests.benchmarks import docs_gpu_hour

        return docs_gpu_hour.check(page, folder)

    if not (INPUTS / "out" / "selection.parquet").exists():
        write_inputs()
    if page.name == "fine-tune.md":
        from tests.benchmarks import docs_fine_tune

        return docs_fine_tune.check(page, folder)

    examples = [example for example in manual.find_examples(page) if can_run(example)]
    makes_dataset = any(re.match(r"worldreel annotate \S+ out( |$)", example.command) for example in examples)
    shutil.copytree(INPUTS, folder, dirs_exist_ok=True, ignore=shutil.ignore_patterns("out") if makes_dataset else None)
    shutil.copytree(manual.ROOT / "examples", folder / "examples")
    (folder / "train").mkdir()
    (folder / "train" / "weights").symlink_to(manual.ROOT / "train" / "weights")

    problems = []
    for example in examples:
        if "prepare" in example.comments:
            run(example.comments["prepare"], folder).check_returncode()
        problems += find_problems(example, run(f"{example.command} {example.comments.get('check with', '')}", folder))
    return problems


def find_problems(example: manual.Example, process: subprocess.CompletedProcess[str]) -> list[str]:
    """Compares the exit status and the output of a command with what its page shows."""
    shows_error = re.search("^worldreel: ", example.output or "", re.MULTILINE)
    if process.returncode and not shows_error:
        return [f"`{example.command}` ended with status {process.returncode}"]
    if example.output is not None and not manual.matches(example.output, process.stdout):
        return [f"`{example.command}` printed something other than the page shows"]
    return []


def can_run(example: manual.Example) -> bool:
    if "not run" in example.comments or NEEDS_MORE.search(example.command):
        print(f"not run: {example.command}")
        return False
    return True


def run(command: str, folder: Path, variables: dict[str, str] | None = None) -> subprocess.CompletedProcess[str]:
    """Runs a shell command of the manual in `folder`, with a real ID for `CLIP_ID`, and prints it with its output."""
    if "CLIP_ID" in command:
        command = command.replace("CLIP_ID", find_clip_id(folder / "out"))
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    environment = ENVIRONMENT | (variables or {})
    process = subprocess.run(["bash", "-c", command], cwd=folder, env=environment, stdin=subprocess.DEVNULL, **output)
    print(f"$ {command}\n{process.stdout}", end="", flush=True)
    return process


def find_clip_id(dataset: Path) -> str:
    """Returns the ID of a clip of `room.mp4`, or else of the first video by name."""
    rows = [row for index in dataset.glob("shards/*.parquet") for row in parquet.read_table(index).to_pylist()]
    return min(rows, key=lambda row: (not row["source"].endswith("room.mp4"), row["source"]))["clip_id"]


if __name__ == "__main__":
    main([Path(page).resolve() for page in sys.argv[1:]] or manual.USER_PAGES)
