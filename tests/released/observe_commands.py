"""Records what `export`, `generate`, `remove`, `publish` and the example plug-ins do, for test_last_release.py.

After `observe.py`, the release runs `main` in the role `begin`, and then the present code runs it in `continue`.

Each version writes new results into the folder that is named after its role. The present code also repeats the commands
on the release's results, in `begin`. The plug-ins are installed throughout, so they must not disturb any command.
"""

import hashlib
import json
import os
import re
import shutil
from contextlib import nullcontext
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import typer
from observe import hash_labels, read, read_verdicts, skip_unobserved_work

from tests.released.observing import observe_command_line, prepare, read_losses, run
from worldreel.pipelines import cli
from worldreel.shared import shards

FORMATS = ("realestate10k", "vipe", "npz", "tapvid3d", "control", "colmap", "nerfstudio")
PLUGIN_DEPTH = ("--set=depth.kind=my_depth", "--set=depth.model=network")
PROSE = (".md", ".html", ".py")
"""Files whose wording may change. Only their presence is compared."""


def digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:8]


def without_notes(entry: dict[str, Any]) -> dict[str, Any]:
    """The `notes` of an export are messages for people, whose wording may change."""
    return {name: value for name, value in entry.items() if name != "notes"}


def describe_files(folder: str) -> dict[str, Any]:
    """The content of each visible file in a folder, by path. Clip IDs and hashes in the paths become `ID`."""
    found = {}
    for path in sorted(Path(folder).rglob("*")):
        name = re.sub("[0-9a-f]{8,}", "ID", str(path.relative_to(folder)))
        if path.is_dir() or name.startswith("."):
            continue
        if path.suffix == ".npz":
            found[name] = {key: digest(array.tobytes()) for key, array in np.load(path).items()}
        elif path.suffix == ".json":
            found[name] = json.loads(path.read_text(), object_hook=without_notes)
        else:
            found[name] = "present" if path.suffix in PROSE else digest(path.read_bytes())
    return found


def observe_export(role: str) -> dict[str, Any]:
    """Exports in every format, and then repeats the release's exports while their source videos are away."""
    if role == "begin":
        prepare("annotate", "videos", "with_depth", "--recipe=annotate.yaml", "--inline", "--limit=1", *PLUGIN_DEPTH)
    seen = {}
    options = {name: [f"--format={name}", "--workers=1"] for name in FORMATS} | {"single": []}
    for name, arguments in options.items():
        status = run("export", "with_depth", f"--to={role}/{name}", *arguments)
        seen[f"export {name}"] = {"status": status, "files": describe_files(f"{role}/{name}")}
    os.rename("videos", "videos-away")
    for name, arguments in options.items():
        run("export", "with_depth", f"--to=begin/{name}", *arguments)
        seen[f"export {name} again"] = {"files": describe_files(f"begin/{name}")}
    os.rename("videos-away", "videos")
    return seen


def observe_generate(role: str) -> dict[str, Any]:
    """Generates from an image, and continues a list whose own columns have the names of newer options."""
    model = Path(read("tuned.yaml")["model"]["base"]).parent
    image = model / "room.png"
    status = run("generate", model, f"{role}/generated", f"--image={image}", "--prompt=the camera pans right")
    seen = {"generate": {"status": status, "labels": hash_labels(f"{role}/generated") if status == 0 else None}}
    row = {"image": image, "prompt": "the camera pans left"} | dict.fromkeys(
        read("new_names.yaml")["columns"], "my note"
    )
    Path("list.csv").write_text(f"{','.join(row)}\n{','.join(map(str, row.values()))}\n")
    status = run("generate", model, "begin/listed", "--list=list.csv")
    return seen | {"generate list": {"status": status, "videos": describe_files("begin/listed/videos")}}


def observe_remove(role: str) -> dict[str, Any]:
    """Drops one of two clips with a list, removes it, and curates again, as `remove` advises."""
    folder = f"{role}/removed"
    shutil.copytree("two_clips", folder)
    Path("drop.txt").write_text(min(read_verdicts(folder)))
    run("curate", folder, "--set=drop_list=drop.txt")
    seen = {"remove": {"status": run("remove", folder, "--list=drop.txt"), "labels": hash_labels(folder)}}
    return seen | {"curate after remove": {"status": run("curate", folder), "verdicts": read_verdicts(folder)}}


def observe_publish(role: str) -> dict[str, Any]:
    """Publishes a model and a dataset; the latter also if it holds a user's files with the names of a model's files."""
    model = Path(read("tuned.yaml")["model"]["base"])
    shutil.copytree("data", f"{role}/with_own_files")
    for path in filter(Path.is_file, model.iterdir()):
        Path(role, "with_own_files", path.name).write_text("{}")
    seen = {}
    for name, source in {"dataset": "data", "own files": f"{role}/with_own_files", "model": model.parent}.items():
        folder = f"{role}/published {name}"
        status = run("publish", source, folder)
        seen[f"publish {name}"] = {"status": status, "files": dict.fromkeys(describe_files(folder), "present")}
        if status == 0 and name != "model":
            seen[f"publish {name}"]["labels"] = hash_labels(folder)
    return seen


def observe_cuts(role: str) -> dict[str, Any]:
    """The clips that are cut from videos with edits. Only IDs are compared, so the release need not label them."""
    without_labels = patch("worldreel.pipelines.annotate.labeler.Labeler.__call__", lambda _, clip, *__, **___: clip)
    with without_labels if role == "begin" else nullcontext():
        run("annotate", "edited", f"{role}/cut", "--recipe=annotate.yaml", "--inline", "--set=cut.max_clips_per_shot=1")
    clips = {path.stem: [] for path in Path("edited").iterdir()}
    for row in shards.read_index(f"{role}/cut/shards").to_pylist():
        if row["status"] == "annotated":
            clips[Path(row["source"]).stem].append(row["clip_id"])
    return {"cuts": {name: sorted(found) for name, found in clips.items()}}


def observe_plugins(role: str) -> dict[str, Any]:
    """Annotates and trains with the release's example plug-ins, and with copies that have our newer names."""
    folder = f"{role}/scans"
    status = run("annotate", "my_scans:scans", folder, "--recipe=annotate.yaml", "--inline", *PLUGIN_DEPTH)
    (clip,) = shards.read_clips(folder)
    seen = {
        "annotate with plug-ins": {"status": status, "labels": hash_labels(folder), "score": clip.scores["overexposed"]}
    }
    installed = read("plugins.yaml")
    losses = installed["worldreel.losses"]
    options = [f"phases.0.stage.decoding.{name}.weight=0.5" for name in losses]
    options += [f"phases.{index}.steps=2" for index in range(3)]
    options += ["batch=2", "parallel.micro_batch=2", "logging.every=1"]
    options += [f"model.conditions.{name}={{}}" for name in installed.get("worldreel.conditions", ())]
    options += [f"augmentations.{name}={{}}" for name in installed.get("worldreel.augmentations", ())]
    # The annotated clip has too little parallax for usable depth. Without the room, all decoder losses would be 0.
    status = run(
        "train", "data", "rooms:1", f"{role}/run", "--recipe=train.yaml", *(f"--set={option}" for option in options)
    )
    weights = {name: one for name, one in describe_files(f"{role}/run/model").items() if name.endswith(".safetensors")}
    return seen | {"train with plug-ins": {"status": status, "weights": weights, "losses": read_losses(f"{role}/run")}}


def main(role: str, result: str) -> None:
    skip_unobserved_work(role)
    seen = {"options": {"worldreel": observe_command_line(typer.main.get_command(cli.app))}}
    for observe in (observe_export, observe_generate, observe_remove, observe_publish, observe_cuts, observe_plugins):
        seen |= observe(role)
    Path(result).write_text(json.dumps({"code": str(Path(cli.__file__).parents[2]), "commands": seen}))
