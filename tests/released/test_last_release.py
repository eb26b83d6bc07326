"""Begins folders with the last release, to test that this version continues them and runs that release's plug-ins.

`observe.py` does the work with each version. `intended.yaml` lists the options that a resumed folder may gain or lose.
`make compare` lists the differences in results and signatures.
"""

import json
import os
import re
import shutil
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import yaml

import worldreel
from tests.pipelines.test_extend import _save_network
from tests.support import commits, scene
from tests.support.commits import LAST_RELEASE
from tests.support.training import reimported
from worldreel.shared.shards import codecs

pytestmark = pytest.mark.slow

ABSENT = "absent"
HERE = Path(__file__).parent
CLIP_ID = re.compile(r"[0-9a-f]{32}")  # it depends on the temporary folder
DRIVER = """
import pathlib, cv2, numpy as np
from protocol import serve

def annotate(model, request):
    frames = [cv2.imread(str(path), 0) for path in sorted(pathlib.Path(request["image_dir"]).glob("*.png"))]
    flow = [model.calc(frames[first], frames[second], None) for first, second in request["pairs"]]
    np.savez(pathlib.Path(request["out"], "labels.npz"), flow=np.stack(flow))

serve(cv2.FarnebackOpticalFlow_create, annotate)
"""


def write_inputs(work: Path, release: Path) -> None:
    """Writes videos, and the recipe files of a user, who names only a few options."""
    for seed, name in enumerate(("videos/train/a", "videos/train/b", "others/c")):
        clip = scene.clip("follow", frames=9, height=64, width=96, focal=90.0, seed=seed)
        (work / name).parent.mkdir(parents=True, exist_ok=True)
        (work / f"{name}.mp4").write_bytes(codecs.encode_rgb(clip.rgb.copy(), 8.0, crf=14))
    (work / "driver.py").write_text(DRIVER)
    shutil.copy(release / "annotate" / "drivers" / "protocol.py", work)
    annotate = {"cut": {"frames": 9, "fps": 8, "height": 64, "width": 96}, "cameras": {"kind": "flow_ba"}}
    annotate["cameras"]["horizontal_fov_deg"] = 56
    annotate["store"] = {"codec": "plain"}  # otherwise `--redo` would compute from rounded labels
    unreliable = "degenerate ground coverage flow_cycle rigid_flow depth_reprojection scale_drift mask scene_flow"
    curate = {"checks": dict.fromkeys(unreliable.split()), "report": {"previews": 0}}  # so small a clip passes few
    train = {
        "batch": 1,
        "sizes": [{"frames": 9, "height": 32, "width": 48}],
        "splits": ["train", "validation", "test"],
        # Both versions together stop before the end of the first phase, where the weights are checked at length.
        "phases": [{"stage": {"kind": kind}, "steps": 5} for kind in ("decoder", "generator", "joint")],
        "reading": {"workers": 0},
        "logging": {"tensorboard": False, "validate_every": 0},
        "preflight": False,
    }
    base = str(release / "train" / "weights" / "rooms" / "model")
    files = {
        "annotate": annotate,
        "external": annotate | {"flow": {"kind": "external", "command": [sys.executable, str(work / "driver.py")]}},
        "curate": curate | {"splits": {"validation": 0.999, "test": 0}},
        "train": train,
        "tuned": train
        | {"sizes": [{"frames": 9, "height": 64, "width": 96}], "model": {"base": base, "warp": False, "upscale": 1}},
        "sweep": {
            "strictness": [0],
            "held_out": "held_out",
            "curate": curate | {"splits": {"validation": 0, "test": 0}},
            "train": train | {"splits": ["train"]},
        },
    }
    for name, options in files.items():
        (work / f"{name}.yaml").write_text(yaml.safe_dump(options))


def install_example_plugins(work: Path) -> None:
    """Lays out the release's example plug-ins in `site` as pip would, and writes the files that they read."""
    site = work / "site"
    metadata = site / "my_reel-0.1.dist-info"
    metadata.mkdir(parents=True)
    for path, content in commits.read_files(LAST_RELEASE, "examples/plugins").items():
        (site / Path(path).name).write_bytes(content)

    groups = tomllib.loads((site / "pyproject.toml").read_text())["project"]["entry-points"]
    lines = []
    for group, entries in groups.items():
        lines += [f"[{group}]", *(f"{name} = {target}" for name, target in entries.items())]
    (metadata / "entry_points.txt").write_text("\n".join(lines))
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: my-reel\nVersion: 0.1\n")
    (work / "plugins.yaml").write_text(yaml.safe_dump(groups))

    _save_network(work / "network")
    clip = scene.clip("lateral", frames=9, height=64, width=96, focal=90.0)
    cameras = {name: getattr(clip.cameras, name).astype(np.float64) for name in ("world_from_cam", "intrinsics")}
    (work / "scans").mkdir()
    np.savez(work / "scans" / "a.npz", rgb=clip.rgb, **cameras)


def observe(role: str, folder: Path, *path: Path) -> dict[str, Any]:
    """Runs `observe.py`, with the release in the role `begin` and otherwise with the present code."""
    code = folder / "release" if role == "begin" else Path(worldreel.__file__).parents[1]
    result = folder / f"{role}.json"
    reimported.run("observe", role, str(result), path=(code, HERE, *path), folder=folder / "work")
    seen = json.loads(result.read_text())
    assert Path(seen["code"]).is_relative_to(code)
    return seen


@pytest.fixture(scope="module")
def folder(tmp_path_factory) -> Path:
    """Extracts the last release from git into a temporary folder, and writes the test's videos and recipes there."""
    if not commits.has_commit(LAST_RELEASE):
        stop = pytest.fail if os.environ.get("CI") else pytest.skip
        stop(f"needs git and the commit {LAST_RELEASE}; in a shallow clone, run `git fetch --unshallow`")
    folder = tmp_path_factory.mktemp("last_release")
    write_inputs(folder / "work", commits.install(commits.read_source(LAST_RELEASE), folder / "release"))
    return folder


@pytest.fixture(scope="module")
def seen(folder) -> tuple[dict[str, Any], dict[str, Any]]:
    return observe("begin", folder), observe("continue", folder)


def compare(then: Any, now: Any, path: str = "") -> Iterator[tuple[str, Any, Any]]:
    """Yields (dotted path, old value, new value) for each difference between two nested structures."""
    if isinstance(then, list) and isinstance(now, list) and len(then) == len(now):
        then = dict(enumerate(then))
        now = dict(enumerate(now))
    if isinstance(then, dict) and isinstance(now, dict):
        for name in then | now:
            yield from compare(then.get(name, ABSENT), now.get(name, ABSENT), f"{path}.{name}".lstrip("."))
    elif then != now:
        yield path, then, now


def test_folders_of_the_last_release_resume_with_unchanged_options(seen) -> None:
    """A new option counts as a difference, because its value decides whether the folder behaves as before."""
    then, now = (side["folders"] for side in seen)
    assert [result["status"] for result in then.values()] == [0, 0, 143, 143, 143, 143]
    (added,) = now["curate"]["verdicts"].keys() - then["curate"]["verdicts"].keys()

    differences = [
        f"{CLIP_ID.sub('CLIP', path)} was {json.dumps(before)}, is {json.dumps(after)}"
        for path, before, after in compare(then, now)
        if added not in path
    ]
    reasons = yaml.safe_load((HERE / "intended.yaml").read_text()) or {}
    assert sorted(differences) == sorted(line for lines in reasons.values() for line in lines)


def test_a_stage_whose_labels_change_has_a_new_version(seen) -> None:
    """Otherwise `--redo` keeps the labels of the release, and they differ from those of a new dataset folder."""
    labels = seen[1]["labels"]
    assert all(labels["new"].values())
    stale = [path for path, new, _ in compare(labels["new"], labels["redone"]) if new != ABSENT]
    assert not stale, f"raise the version of the stage that makes the first of these: {', '.join(stale)}"


def test_the_example_plugins_of_the_last_release_label_and_train(folder) -> None:
    install_example_plugins(folder / "work")

    seen = observe("plug-ins", folder, folder / "work" / "site")["plug-ins"]

    assert "my_depth" in seen["depth"]
    assert "overexposed" in seen["scores"]
    assert all(seen["losses"]["decoder.far_depth"])
