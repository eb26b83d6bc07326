"""Runs the commands that README and docs show, in their order: `make docs-check [PAGES=...]`.

The video is a short rendered one, of which `curate` keeps a clip even without networks, so that later commands have one to work on.
Commands that need a network connection, a GPU, a cluster or a dataset are only listed; `tests/test_docs.py` checks that they parse.
Those of docs/paper.md all run, on stand-ins: see `docs_paper`.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.benchmarks import docs_paper
from tests.support import scene
from tests.support.command import SMALL
from worldreel.shared.shards import codecs, read_clips

ROOT = Path(__file__).resolve().parents[2]
PAGES = (
    "README.md",
    *(
        f"docs/{name}.md"
        for name in ("index", "annotate", "curate", "export", "train", "generate", "camera", "data-format", "audit")
    ),
    "docs/paper.md",
)
ELSEWHERE = re.compile(
    r"s3://|hf://|/data/|head:|--address|torchrun|pip |make |source |cd |fetch|(open|paper)\b|transformers|moge2|"
    r"ablate|sweep|cache-text|accelerate|predictions|--commercial|keep=pass"
)
OFFLINE = {"HF_HUB_OFFLINE": "1", "HF_HUB_CACHE": "/nowhere", "WORLDREEL_WEIGHTS": "/nowhere"}
"""Without any weights, `annotate` takes the recipe `embedded` on every machine."""
SHORT = "phases=[{stage: {kind: generator}, steps: 2}, {stage: {kind: decoder}, steps: 2}, {stage: {kind: joint}, steps: 1}]"
QUICKER = {
    "annotate": " ".join((*SMALL, "--set=cut.max_clips_per_shot=1")),
    "train": f"--set '{SHORT}' --set preflight=false",
    "generate": "--steps 2",
}
"""Appended, so that a page takes minutes; the later `--set` counts."""


def main(pages: tuple[str, ...]) -> None:
    """Ends with status 1 after the first command that fails."""
    with tempfile.TemporaryDirectory() as place:
        here = Path(place)
        (here / "videos").mkdir()
        (here / "train").symlink_to(ROOT / "train")  # a page takes an image from there
        frames = scene.clip("orbit", frames=27, height=96, width=128, focal=120.0).rgb[::3].copy()
        for video in ("video.mp4", "videos/room.mp4"):
            (here / video).write_bytes(codecs.encode_rgb(frames, 24.0, crf=14))
        env = os.environ | OFFLINE | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
        for page in pages:
            if Path(page).name == "paper.md":
                (here / "paper").mkdir()
                docs_paper.check(ROOT / page, here / "paper")
                continue
            for command in commands(ROOT / page):
                if ELSEWHERE.search(command.partition(" #")[0]):
                    print(f"{page}: not run here: {command}", flush=True)
                    continue
                command = prepared(here, command)
                started = time.monotonic()
                done = subprocess.run(command, shell=True, cwd=here, env=env, capture_output=True, text=True)
                print(f"{page}: {command.partition(' #')[0]}  ({time.monotonic() - started:.0f} s)", flush=True)
                if done.returncode:
                    sys.exit(f"status {done.returncode}\n{done.stdout[-2000:]}\n{done.stderr[-2000:]}")


def commands(page: Path) -> list[str]:
    blocks = re.findall(r"^```bash\n(.*?)^```", page.read_text(), re.MULTILINE | re.DOTALL)
    return [line for block in blocks for line in block.replace("\\\n", " ").splitlines() if line.strip()]


def prepared(here: Path, command: str) -> str:
    """Supplies the clip ID, the first frame or the reviews that the page expects from its reader."""
    if "CLIP_ID" in command:
        command = command.replace("CLIP_ID", _clip_id(here))
    if "reviews.json" in command:
        (here / "reviews.json").write_text(json.dumps({_clip_id(here): "keep"}))
    if "first_frame.png" in command:
        import cv2

        cv2.imwrite(str(here / "first_frame.png"), next(read_clips(here / "out", ["rgb"])).rgb[0, ..., ::-1])
    return " && ".join(map(_quicker, command.partition(" #")[0].split("&&")))


def _clip_id(here: Path) -> str:
    return next(read_clips(here / "out", ["cameras"])).id


def _quicker(command: str) -> str:
    return f"{command} {QUICKER.get(command.split()[1], '')}"


if __name__ == "__main__":
    main(tuple(sys.argv[1:]) or PAGES)
