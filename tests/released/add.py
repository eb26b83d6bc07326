"""Writes tests/released/NAME.tar.xz, a sample of all that a release stores, which test_released.py must open.

python tests/released/add.py               # of this checkout, named after its commit
python tests/released/add.py CHECKOUT      # of another one
"""

import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from safetensors.torch import load_file, save_file

HERE = Path(__file__).resolve().parent
CLIP = ("cut.frames=9", "cut.fps=8", "cut.height=48", "cut.width=64")
CHECKS = (
    "flow_cycle",
    "rigid_flow",
    "sampson",
    "depth_reprojection",
    "depth_edges",
    "coverage",
    "degenerate",
    "focal",
    "motion",
)
"""Off, because so small a clip passes few of them."""
DECODER = (
    "{width: 4, depth: 4, num_heads: 1, taps: [0, 1, 2, 3], features: 4, levels: [4, 4, 4, 4], temporal_heads: 1, "
    "head_features: 2}"
)
TRAINING = (
    "phases=[{stage: {kind: decoder}, steps: 2, learning_rate: 0.001}]",
    f"model.decoder={DECODER}",
    "sizes=[{frames: 9, height: 48, width: 64}]",
    "splits=[train, validation, test]",
    "preflight=false",
    "logging.bar=false",
)
RECIPES = """
import yaml
from pipelines import recipes
dump = lambda named: {name: recipe.model_dump(mode="json") for name, recipe in named.items()}
defaults = {"annotate": dump(recipes.ANNOTATE), "curate": dump(recipes.CURATE), "train": dump(recipes.TRAIN)}
print(yaml.safe_dump(defaults))
"""
LEFT_OUT = ("report", "index.html", "points.ply", "loss.png", "metrics.prom", "lock")
"""Images, which no command reads."""


def add(checkout: Path) -> Path:
    commit = subprocess.check_output(["git", "-C", checkout, "rev-parse", "--short=7", "HEAD"], text=True).strip()
    target = HERE / f"{commit}.tar.xz"
    with tempfile.TemporaryDirectory() as temporary:
        work = Path(temporary) / commit
        (work / "videos").mkdir(parents=True)
        shutil.copy(HERE / "orbit.mp4", work / "videos")

        def run(*arguments: str, set_: tuple[str, ...] = ()) -> str:
            options = [text for option in set_ for text in ("--set", option)]
            environment = os.environ | {"PYTHONPATH": str(checkout), "PYTHONSAFEPATH": "1"}
            return subprocess.check_output([sys.executable, *arguments, *options], cwd=work, env=environment, text=True)

        def worldreel(*arguments: str, set_: tuple[str, ...] = ()) -> None:
            run("-m", "pipelines.cli", *arguments, set_=set_)

        # Some recipes start from the included model, whose path would reveal where the checkout is.
        (work / "recipes.yaml").write_text(run("-c", RECIPES).replace(f"{checkout}/", ""))
        worldreel("annotate", "videos", "out", "--recipe", "embedded", "--inline", set_=CLIP)
        worldreel("curate", "out", set_=tuple(f"checks.{name}=null" for name in CHECKS))
        worldreel("train", "out", "run", set_=TRAINING)
        _empty_networks(work / "run" / "model")
        shutil.copy(HERE / "first.png", work)
        worldreel("generate", "run", "generated", "--image", "first.png", "--prompt", "a room", "--steps", "2")
        with tarfile.open(target, "w:xz", preset=9) as tar:
            tar.add(work, commit, filter=lambda info: None if Path(info.name).name in LEFT_OUT else info)
    return target


def _empty_networks(model: Path) -> None:
    """Sets the weights that training did not touch to 0, so that they need no room."""
    for part in ("vae", "transformer", "text_encoder"):
        for path in (model / part).glob("*.safetensors"):
            save_file({name: 0 * value for name, value in load_file(path).items()}, path, metadata={"format": "pt"})
    record = json.loads((model / "training.json").read_text())
    if record.get("strict"):
        (model / "training.json").write_text(json.dumps(record | {"strict": False}))


if __name__ == "__main__":
    path = add(Path(sys.argv[1] if len(sys.argv) > 1 else HERE.parents[1]).resolve())
    print(f"{path}: {path.stat().st_size / 1e3:.0f} kB")
