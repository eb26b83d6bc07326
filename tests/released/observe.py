"""Does the work of test_last_release.py with whichever worldreel it imports, and writes what it saw as JSON.

`main` runs in the folder that test_last_release.py has prepared. The release runs it in the role `begin`, and the
present code in the roles `continue` and `plug-ins`.

It must work with the last release too, so it uses only the command line and documented names.
"""

import hashlib
import json
import shutil
import signal
from pathlib import Path
from typing import Any

import numpy as np
import yaml
from pyarrow import parquet
from torch.optim.optimizer import register_optimizer_step_post_hook

import worldreel
from tests.support.observing import list_fields, prepare, read_losses, run
from worldreel.shared import shards

LABELS = ("flow", "key_flow", "cameras", "depth", "motion")
VERDICT = ["keep", "weight", "partial_weight", "trusted", "split"]
PLUGIN_DEPTH = ("--set=depth.kind=my_depth", "--set=depth.model=network")


def read(path: str) -> Any:
    return yaml.safe_load(Path(path).read_text())


def read_verdicts(folder: str) -> dict[str, Any]:
    rows = parquet.read_table(f"{folder}/selection.parquet", columns=["clip_id", *VERDICT]).to_pylist()
    return {row.pop("clip_id"): row for row in rows}


def train_one_step(command: tuple[str, ...], folder: str) -> dict[str, Any]:
    """Runs a command that trains into `folder`, and sends it SIGTERM in its first step."""
    steps = []

    def stop(*_: object) -> None:
        steps.append(1)
        signal.raise_signal(signal.SIGTERM)

    with register_optimizer_step_post_hook(stop):
        status = run(*command)
    return {"status": status, "has_trained": bool(steps), "recipe": read(f"{folder}/recipe.yaml")}


def observe_folders(*, begins: bool) -> dict[str, Any]:
    """Begins or continues each resumable command with a user's recipe file."""
    limit = ["--limit=1"] if begins else []
    status = run("annotate", "videos", "out", "--recipe=annotate.yaml", "--inline", *limit)
    seen = {"annotate": {"status": status, "recipe": read("out/recipe.yaml")}}
    status = run("curate", "out", "--recipe=curate.yaml")
    seen["curate"] = {"status": status, "verdicts": read_verdicts("out")}
    if begins:
        prepare("annotate", "others", "external", "--recipe=external.yaml", "--inline")
        shutil.copytree("out", "data")
        shutil.copytree("out", "unsplit")  # a sweep does not train on what its dataset holds out
        prepare("curate", "unsplit", "--recipe=curate.yaml", "--set=splits={validation: 0, test: 0}")
        shutil.copytree("external", "held_out")
        prepare("curate", "held_out", "--recipe=curate.yaml", "--set=splits={validation: 0, test: 0.999}")
    commands = {
        "run": ("train", "data", "run", "--recipe=train.yaml"),
        "tuned": ("train", "data", "tuned", "--recipe=tuned.yaml"),
        "sweep/points/000/run": ("evaluate", "sweep", "unsplit", "sweep", "--recipe=sweep.yaml"),
        "ablation/full-0": ("evaluate", "ablate", "held_out", "ablation", "--recipe=train.yaml", "--arms=full"),
    }
    for folder, command in commands.items():
        seen[folder.partition("/")[0]] = train_one_step(command, folder)
    return seen


def hash_labels(out: str) -> dict[str, dict[str, str]]:
    """For each clip, a hash of every array of its labels."""
    hashes = {}
    for clip in shards.read_clips(f"{out}/shards"):
        hashes[clip.id] = {}
        for name, value in list_fields(clip):
            if name.partition(".")[0] in LABELS and isinstance(value, np.ndarray):
                hashes[clip.id][name] = hashlib.sha256(value.tobytes()).hexdigest()[:8]
    return hashes


def observe_labels() -> dict[str, Any]:
    """The labels of new dataset folders, and those that `--redo` leaves in the folders of the release."""
    seen: dict[str, Any] = {"new": {}, "redone": {}}
    for source, out, recipe in ("videos", "out", "annotate.yaml"), ("others", "external", "external.yaml"):
        prepare("annotate", source, f"new-{out}", f"--recipe={recipe}", "--inline", "--limit=1")
        prepare("annotate", source, out, f"--recipe={recipe}", "--inline", "--redo")
        seen["new"][out] = hash_labels(f"new-{out}")
        seen["redone"][out] = hash_labels(out)
    return seen


def observe_plugins() -> dict[str, Any]:
    """Annotates and trains with the example plug-ins of the release, which must be installed."""
    prepare("annotate", "my_scans:scans", "scanned", "--recipe=annotate.yaml", "--inline", *PLUGIN_DEPTH)
    (clip,) = shards.read_clips("scanned")

    installed = read("plugins.yaml")
    options = [f"phases.0.stage.decoding.{name}.weight=0.5" for name in installed["worldreel.losses"]]
    options += [f"model.conditions.{name}={{}}" for name in installed["worldreel.conditions"]]
    options += [f"augmentations.{name}={{}}" for name in installed["worldreel.augmentations"]]
    options += [*(f"phases.{index}.steps=1" for index in range(3)), "logging.every=1"]
    prepare("train", "rooms:1", "plugged", "--recipe=train.yaml", *(f"--set={option}" for option in options))
    return {"depth": clip.depth.source, "scores": sorted(clip.scores), "losses": read_losses("plugged")}


def main(role: str, result: str) -> None:
    seen: dict[str, Any] = {"code": worldreel.__file__}
    if role == "plug-ins":
        seen["plug-ins"] = observe_plugins()
    else:
        seen["folders"] = observe_folders(begins=role == "begin")
    if role == "continue":
        seen["labels"] = observe_labels()
    Path(result).write_text(json.dumps(seen))
