"""Runs every command of docs/paper.md, with tiny random networks and generated stand-ins for the datasets.

Bash interprets the page. Its `worldreel` and `torchrun` hand their arguments to this process, in which the networks are
tiny.
"""

import json
import os
import re
import shlex
import shutil
import subprocess
import time
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from tests.support.command import terminal_output, worldreel
from tests.support.miniatures import bedlam, drawing, dynamic_replica, omniworld, point_odyssey, spatialvid
from tests.support.networks import fake_vipe, scripted, tiny_networks
from worldreel.curate.checks import Checks
from worldreel.pipelines import recipes
from worldreel.pipelines.evaluate.model import report, vbench_weights
from worldreel.shared import shards

FRAMES, SIDE = 9, 128
"""The smallest clip that the trainer and all annotators accept."""
SHELL = """set -e
worldreel() { printf '%s\\0' "$@" >&$REQUESTS; echo >&$REQUESTS; read -r; cat .printed; }
torchrun() { worldreel "${@:4}"; }
which() { echo "$1"; }
"""
LABEL = (
    *(f"cut.{name}" for name in (f"frames={FRAMES}", "fps=24", f"height={SIDE}", f"width={SIDE}")),
    *(f"{part}.gpus=0" for part in ("flow", "cameras", "depth", "motion", "caption")),
    *("flow.variant=S", "depth.precision=float32", "depth.max_side_px=64", "caption.max_tokens=2"),
    *("cameras.python={here}/vipe/bin/python", "cameras.weights_dir={here}/weights", "caption.model={here}/captioner"),
)
CURATE = (
    *(f"checks.{name}=null" for name in Checks.model_fields),
    "duplicates=null",
    "report.previews=0",
    "splits.test=0",
)
"""No check would pass the labels of random networks."""
TRAIN = (
    *("model.base=tiny", "model.decoder=tiny", "model.text={kind: bytes, length: 16, dtype: float32}"),
    *("model.sampling_steps=2", f"sizes=[{{frames: {FRAMES}, height: {SIDE}, width: {SIDE}}}]", "batch=1"),
    *("parallel.compile=false", "reading.workers=0", "preflight=false", "logging.tensorboard=false"),
    *(f"phases.{number}.steps=1" for number in range(3)),
)


def check(page: Path, here: Path) -> None:
    """Runs the manual's commands for reproducing the paper in the folder `here`, with tiny networks and datasets.

    Raises AssertionError if a command fails, or if a metric of the paper's tables is missing.
    """
    script = "".join(re.findall(r"^```bash\n(.*?)^```", page.read_text(), re.MULTILINE | re.DOTALL))
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(here)
        patch.setenv("WORLDREEL_SKIP_PROOFS", "1")
        _write_datasets(here / "data", patch)
        _write_networks(here, patch)
        _run(re.sub(r"steps: \d+", "steps: 1", script), here)

    assert {clip.cameras.source for clip in shards.read_clips(here / "spatialvid")} == {"vipe-default"}
    for test_set in ("general", "complex"):
        results = json.loads((here / f"{test_set}.json").read_text())
        columns = {*report.QUALITY, *report.GEOMETRY} - {"object dynamic"}  # noise has no reliable flow
        missing = {arm: columns - result["total"].keys() for arm, result in results.items()}
        assert missing.pop(f"{test_set}/base_finetuned") <= {*report.GEOMETRY}  # it has no trained decoder
        assert list(missing.values()) == [set()] * 4, missing


def _run(script: str, here: Path) -> None:
    """Runs a Bash script, but executes its worldreel commands in this process, where the networks are tiny."""
    read_fd, write_fd = os.pipe()
    environment = os.environ | {"REQUESTS": str(write_fd)}
    command = ["bash", "-c", SHELL + script]
    with subprocess.Popen(command, stdin=subprocess.PIPE, pass_fds=[write_fd], env=environment, text=True) as shell:
        os.close(write_fd)
        for request in os.fdopen(read_fd):
            arguments = request.split("\0")[:-1]
            started = time.monotonic()
            (here / ".printed").write_text(worldreel(*arguments, *_smaller(arguments, here)))
            print(f"docs/paper.md: worldreel {shlex.join(arguments)}  ({time.monotonic() - started:.0f} s)", flush=True)
            print(file=shell.stdin, flush=True)
    assert shell.returncode == 0


def _smaller(arguments: list[str], here: Path) -> list[str]:
    """Returns the extra options that make a worldreel command of the manual small enough for a CPU."""
    match arguments:
        case ["config", "annotate", *_]:
            options = [option.format(here=here) for option in LABEL]
        case ["config", "train", *_]:
            options = TRAIN
        case ["curate", "spatialvid"]:
            return _hold_out_half("spatialvid")
        case ["curate", _]:
            options = (*CURATE, "splits.validation=0")
        case ["evaluate", *_]:
            options = ["flow.kind=dis"]  # it labels twenty clips in a third of the time
        case ["annotate", *_]:
            return ["--inline"]
        case _:
            options = ()
    return [f"--set={option}" for option in options]


def _hold_out_half(dataset: str) -> list[str]:
    """Returns options with which `curate` holds out two of four scenes. FID needs two, and their paths decide."""
    for seed in range(100):
        options = [f"--set={option}" for option in (*CURATE, "splits.validation=0.5", f"splits.seed={seed}")]
        if "2 train, 2 validation" in terminal_output("curate", dataset, *options, "--dry-run"):
            return options
    raise AssertionError("no seed holds out two scenes")


def _write_datasets(data: Path, patch: pytest.MonkeyPatch) -> None:
    """Writes tiny synthetic versions of the paper's five datasets, each in its own file format."""
    render_clip = partial(drawing.true, frames=FRAMES, height=SIDE, width=SIDE)
    patch.setattr(drawing, "true", render_clip)
    patch.setattr(drawing, "HEIGHT", SIDE)
    patch.setattr(drawing, "WIDTH", SIDE)

    writers = {
        "omniworld": omniworld,
        "bedlam": bedlam,
        "pointodyssey": point_odyssey,
        "dynamic_replica": dynamic_replica,
    }
    for name, miniature in writers.items():
        miniature.write(data / name)

    for seed in range(4, 8):  # the other datasets show the scene 3, which must not be held out
        patch.setattr(drawing, "true", lambda seed=seed, **_: render_clip(seed=seed))
        patch.setattr(spatialvid, "UUID", f"video-{seed}")
        spatialvid.write(data / "video")
        shutil.copytree(data / "video", data / "spatialvid", dirs_exist_ok=True)
        shutil.rmtree(data / "video")


def _write_networks(here: Path, patch: pytest.MonkeyPatch) -> None:
    """Installs tiny or fake versions of the paper's labeling and evaluation networks in the folder `here`."""
    fake_vipe.install(here / "vipe")
    tiny_networks.captioner(here / "captioner")
    options = [option.format(here=here) for option in LABEL]
    recipe = recipes.annotate_recipe("paper", options)
    tiny_networks.install(recipe, here / "weights", patch)
    fake_vipe.put_weights(recipe.cameras.changed(dense_depth=True).networks())

    for name in ("inception.pt", "i3d.pt", "weights/features.pt"):
        scripted.mean_color(here / name)
    scripted.blend(here / "weights/blend.pt")
    for option, network in vbench_weights.NETWORKS.items():
        file = "blend.pt" if option == "interpolator" else "features.pt"
        patch.setitem(
            vbench_weights.NETWORKS, option, replace(network, files={file: f"file://{file}"}, place=file, unpacked=None)
        )
