"""Stores what later versions must keep of a release: a sample of all that it writes, and the names in its manual.

python -m tests.released.add               # of this checkout, named after its commit
python -m tests.released.add CHECKOUT      # of another one
"""

import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from pyarrow import parquet
from safetensors.torch import load_file, save_file

from tests.released import documented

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
from worldreel.pipelines import recipes
dump = lambda named: {name: recipe.model_dump(mode="json") for name, recipe in named.items()}
defaults = {"annotate": dump(recipes.ANNOTATE), "curate": dump(recipes.CURATE), "train": dump(recipes.TRAIN)}
print(yaml.safe_dump(defaults))
"""
LEFT_OUT = ("report", "index.html", "points.ply", "loss.png", "metrics.prom", "lock")
"""Images, which no command reads."""


def environment_for(checkout: Path) -> dict[str, str]:
    """Returns the environment in which Python imports this checkout's worldreel, whichever layout it has."""
    return os.environ | {"PYTHONPATH": os.pathsep.join(map(str, (checkout / "src", checkout))), "PYTHONSAFEPATH": "1"}


def add(checkout: Path) -> Path:
    """Writes tests/released/COMMIT.tar.xz, which test_released.py must open."""
    commit = subprocess.check_output(["git", "-C", checkout, "rev-parse", "--short=7", "HEAD"], text=True).strip()
    target = HERE / f"{commit}.tar.xz"
    with tempfile.TemporaryDirectory() as temporary:
        work = Path(temporary) / commit
        (work / "videos").mkdir(parents=True)
        shutil.copy(HERE / "orbit.mp4", work / "videos")

        def run(*arguments: str, set_: tuple[str, ...] = ()) -> str:
            options = [text for option in set_ for text in ("--set", option)]
            environment = environment_for(checkout)
            return subprocess.check_output([sys.executable, *arguments, *options], cwd=work, env=environment, text=True)

        def worldreel(*arguments: str, set_: tuple[str, ...] = ()) -> None:
            run("-m", "worldreel.pipelines.cli", *arguments, set_=set_)

        # Some recipes start from the included model, whose path would reveal where the checkout is.
        (work / "recipes.yaml").write_text(run("-c", RECIPES).replace(f"{checkout}/", ""))
        worldreel("annotate", "videos", "out", "--recipe", "embedded", "--inline", set_=CLIP)
        worldreel("curate", "out", set_=tuple(f"checks.{name}=null" for name in CHECKS))
        worldreel("train", "out", "run", set_=TRAINING)
        _empty_networks(work / "run" / "model")
        shutil.copy(HERE / "first.png", work)
        worldreel("generate", "run", "generated", "--image", "first.png", "--prompt", "a room", "--steps", "2")

        worldreel("export", "out", "--format=npz", "--to=exported", "--workers=1")
        worldreel("publish", "out", "published", "--workers=1")
        worldreel("publish", "run", "published-model")
        worldreel("evaluate", "audit", "out", "audit", "--repair=repaired", "--workers=1")

        # This dataset has the video under two names, and a review drops one of the two clips.
        (work / "twice").mkdir()
        for name in ("a.mp4", "b.mp4"):
            shutil.copy(HERE / "orbit.mp4", work / "twice" / name)
        worldreel("annotate", "twice", "reviewed", "--recipe", "embedded", "--inline", set_=CLIP)
        clip_ids = parquet.read_table(list(work.glob("reviewed/shards/*.parquet")))["clip_id"].to_pylist()
        (work / "reviews.json").write_text(json.dumps({min(clip_ids): "drop", max(clip_ids): "keep"}))
        worldreel("curate", "reviewed", set_=("reviews=reviews.json", "duplicates=null"))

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
    release = Path(sys.argv[1] if len(sys.argv) > 1 else HERE.parents[1]).resolve()
    documented.write_list(release)
    path = add(release)
    print(f"{path}: {path.stat().st_size / 1e3:.0f} kB")
