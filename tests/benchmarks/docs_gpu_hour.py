"""Runs every command of docs/first-gpu-hour.md on the simulated GPU, and compares its output with the page.

The commands run in the checkout, with a temporary home folder. Nothing is downloaded: tiny random networks are already
in the caches, and `curl` delivers a short synthetic sequence. `make install` finds the environment up to date.
"""

import os
import re
import shlex
import shutil
import sys
from pathlib import Path

from tests.benchmarks import docs_check
from tests.pipelines.evaluate.test_public_benchmarks import write_tum
from tests.support import manual, scene
from tests.support.miniatures.independent import files
from tests.support.networks import tiny_workers
from tests.support.training import tiny_bases
from worldreel.train.config import PAPER_MODEL

SIMULATED_GPU = manual.ROOT / "tests" / "support" / "gpu"
STARTUP = f"""import runpy, sys
runpy.run_path("{SIMULATED_GPU}/sitecustomize.py")
if sys.orig_argv[2:4] == ["worldreel.pipelines.cli", "annotate"]:
    from worldreel.pipelines.annotate import pools
    pools._WORKER = "{tiny_workers.__name__}:load_worker"
    pools._NETWORKS = "{tiny_workers.__name__}:load_networks"
"""
"""Gives each Python process the simulated GPU, and the workers of the benchmark's `annotate` their tiny networks."""
BENCHMARK = ("cut.frames=5", "cut.min_frames=5", "cut.height=64", "fleet.workers=1")
TRAIN = (
    *("model.decoder=tiny", "sizes=[{frames: 9, height: 32, width: 64}]", "reading.workers=0"),
    *(f"phases.{number}.steps=1" for number in range(3)),
    "parallel.compile=false",  # the simulated GPU has no compiler
)


def check(page: Path, home: Path) -> list[str]:
    """Runs the commands of the page with the empty folder `home`, and returns a sentence for each problem."""
    _write_base_model(home / "hub")
    _write_download(page, home / "download")
    (home / "startup").mkdir()
    (home / "startup" / "sitecustomize.py").write_text(STARTUP)

    problems = []
    with tiny_workers.installed(home / "weights") as tiny_options:
        networks = [option.removeprefix("--set=") for option in tiny_options if "caption" not in option]
        additions = {
            "worldreel tools weights fetch --recipe open": tiny_options,
            "make bench-public": [f"SET={' '.join([*networks, *BENCHMARK])}", f"OUT={home}/public"],
            "worldreel train": [f"--set={option}" for option in TRAIN],
        }
        for example in manual.find_examples(page):
            added = next((words for start, words in additions.items() if example.command.startswith(start)), [])
            process = docs_check.run(f"{example.command} {shlex.join(added)}", manual.ROOT, _environment(home))
            problems += docs_check.find_problems(example, process)
    return problems


def _environment(home: Path) -> dict[str, str]:
    """Returns the variables that give a command the simulated GPU, and keep its inputs and results in `home`."""
    return {
        "HOME": str(home),
        "PATH": f"{home}/download:{Path(sys.executable).parent}:{os.environ['PATH']}",
        "PYTHONPATH": f"{home}/startup:{SIMULATED_GPU}:{manual.ROOT}",
        "CUDA_VISIBLE_DEVICES": "0",
        "GPU_OUT": str(home / "gpu"),
        "HF_HUB_CACHE": str(home / "hub"),
        "WORLDREEL_WEIGHTS": str(home / "weights"),
        "WORLDREEL_SKIP_PROOFS": "1",
        "MAKEFLAGS": "--no-print-directory",
    }


def _write_base_model(cache: Path) -> None:
    """Puts a tiny CogVideoX into a Hugging Face cache, under the name of the published model."""
    repository = cache / f"models--{PAPER_MODEL.base.replace('/', '--')}"
    revision = "0" * 40
    tiny_bases.write("cogvideox", repository / "snapshots" / revision)
    (repository / "refs").mkdir()
    (repository / "refs" / "main").write_text(revision)


def _write_download(page: Path, folder: Path) -> None:
    """Writes a miniature of the TUM sequence that the page downloads, and a program `curl` that prints its archive."""
    (name,) = re.findall(r"/(\w+)\.tgz", page.read_text())
    clip = scene.clip("orbit", frames=15, height=64, width=96, focal=96.0)
    assert clip.cameras is not None
    frames = write_tum(folder / name, clip.cameras.world_from_cam)
    for path, image in zip(sorted(frames.iterdir()), clip.rgb):
        files.image(path, image)

    archive = shutil.make_archive(str(folder / name), "gztar", folder, name)
    (folder / "curl").write_text(f"#!/bin/sh\ncat {shlex.quote(archive)}\n")
    (folder / "curl").chmod(0o755)
