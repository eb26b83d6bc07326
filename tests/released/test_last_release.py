"""The last release, taken from git, is the oracle: its folders continue as they began, and its options keep their meaning.

`observe.py` does the work once with each version. WORLDREEL_COMPARE=OLD..NEW compares two other commits; without NEW, it
compares OLD with this code.
"""

import json
import os
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

import pytest
import yaml

import worldreel
from tests.support import scene
from tests.support.curation import row
from worldreel.shared.shards import codecs

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3600)]  # the first test does the work of all

LAST_RELEASE = "27e8fa2"
INTENDED = {
    "A held-out split that no video is given is drawn.": ["curate: *: recipe.splits.given"],
    "Loosening a flag loosens the bound that took its effect.": [
        pattern.format(score)
        for pattern in ("curate: *.{0}.flag_above: recipe.checks.*.{0}.*_above", "verdicts: * flag_above: {0}_*")
        for score in ("unseen_share", "size_error", "doubted_cover", "depth_held_out", "is_focal_weak")
    ],
    "A value holds against the base even if it is the default.": ["train: base * default model.*"],
    "The shapes of a base's weights come before those of a built-in recipe, or of a group that is set in part.": [
        "train: base built-in *: recipe.model.text.*",
        "train: base built-in *: recipe.model.decoder.*",
        "train: base file other model.text.*: recipe.model.text.*",
    ],
    "The frame rate is that of the clips.": ["train: base built-in finetune: recipe.model.fps"],
    "With a motion branch it needs fewer steps.": ["train: built-in decoder: recipe.phases.0.steps"],
    "These follow the shipped model.": ["train: *built-in shipped: *", "train: built-in finetune: *"],
}
"""Each reason for differing from `LAST_RELEASE`, with patterns of `PART: CASE: PATH`. Empty it at a release.

An option that the release lacks is no difference, and neither is accepting what it refused.
"""

OLD, _, NEW = os.environ.get("WORLDREEL_COMPARE", LAST_RELEASE).partition("..")
HERE = Path(__file__).parent
GIT = ("git", "-C", HERE.parents[1])
DRIVER = """
import pathlib, cv2, numpy as np
from protocol import serve

def annotate(model, request):
    frames = [cv2.imread(str(path), 0) for path in sorted(pathlib.Path(request["image_dir"]).glob("*.png"))]
    flow = [model.calc(frames[first], frames[second], None) for first, second in request["pairs"]]
    np.savez(pathlib.Path(request["out"], "labels.npz"), flow=np.stack(flow))

serve(cv2.FarnebackOpticalFlow_create, annotate)
"""


def has_commit(commit: str) -> bool:
    command = [*GIT, "cat-file", "-e", f"{commit}^{{commit}}"]
    return bool(shutil.which("git")) and subprocess.run(command, capture_output=True, check=False).returncode == 0


def extract(commit: str, to: Path) -> Path:
    archive = to.with_suffix(".tar")
    subprocess.run([*GIT, "archive", f"--output={archive}", commit, ":!tests", ":!docs"], check=True)
    with tarfile.open(archive) as tar:
        tar.extractall(to, filter="data")
    return to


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
        "phases": [{"stage": {"kind": kind}, "steps": 3} for kind in ("decoder", "generator", "joint")],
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
        "row": row("", annotators=dict.fromkeys(("flow", "cameras", "depth", "motion"), "x")),
    }
    for name, options in files.items():
        (work / f"{name}.yaml").write_text(yaml.safe_dump(options))


def observe(role: str, code: Path, work: Path) -> dict[str, Any]:
    settings = {"PYTHONPATH": str(code), "PYTHONSAFEPATH": "1", "OMP_NUM_THREADS": "1"}
    command = [sys.executable, HERE / "observe.py", role, f"{role}.json"]
    done = subprocess.run(command, cwd=work, env=os.environ | settings, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-4000:]
    seen = json.loads((work / f"{role}.json").read_text())
    assert Path(seen["code"]) == code
    return seen


@pytest.fixture(scope="module")
def seen(once) -> tuple[dict[str, Any], dict[str, Any]]:
    """What the release saw, and what the present code saw after it."""
    if not has_commit(OLD):
        pytest.skip(f"needs git and the commit {OLD}, which a wheel and a shallow clone lack")

    def make(folder: Path) -> None:
        release = extract(OLD, folder / "old")
        present = extract(NEW, folder / "new") if NEW else Path(worldreel.__file__).parent
        write_inputs(folder / "work", release)
        observe("begin", release, folder / "work")
        observe("continue", present, folder / "work")

    work = once("last_release", make) / "work"
    return json.loads((work / "begin.json").read_text()), json.loads((work / "continue.json").read_text())


def compare(then: Any, now: Any, path: str = "") -> Iterator[tuple[str, str]]:
    """The path of each value of `then` that `now` does not have, with both values."""
    if isinstance(then, list) and isinstance(now, list) and len(then) == len(now):
        then = dict(enumerate(then))
        now = dict(enumerate(now))
    if isinstance(then, dict) and isinstance(now, dict):
        for name, value in then.items():
            yield from compare(value, now.get(name, "absent"), f"{path}.{name}".lstrip("."))
    elif then != now:
        yield path, f"was {str(then)[:80]}, is {str(now)[:300]}"


def find_unintended(part: str, then: dict[str, Any], now: dict[str, Any]) -> list[str]:
    patterns = [pattern for patterns in INTENDED.values() for pattern in patterns if OLD == LAST_RELEASE]
    found = []
    for case, expected in then.items():
        if isinstance(expected, str):  # the release refused it
            continue
        for path, values in compare(expected, now[case]):
            place = f"{part}: {case}: {path}"
            if not any(fnmatchcase(place, pattern) for pattern in patterns):
                found.append(f"{place} {values}")
    return found


def test_a_begun_folder_continues_as_it_began(seen) -> None:
    then, now = (side["folders"] for side in seen)
    assert [one["status"] for one in then.values()] == [0, 0, 143, 143, 143, 143]
    assert len(now["curate"]["verdicts"]) == 2 * len(then["curate"]["verdicts"]) == 2
    found = find_unintended("folders", then, now)
    assert not found, "\n".join(found)


@pytest.mark.parametrize("part", ["curate", "verdicts", "train"])
def test_each_option_keeps_its_meaning(seen, part: str) -> None:
    then, now = (side[part] for side in seen)
    assert sum(isinstance(one, dict) for one in then.values()) > 0.7 * len(then) > 20
    found = find_unintended(part, then, now)
    assert not found, "\n".join(found[:200])


def test_a_stage_whose_labels_change_has_a_new_version(seen) -> None:
    """Otherwise `--redo` keeps the labels of the release, and they differ from those of a new OUT."""
    labels = seen[1]["labels"]
    assert all(labels["new"].values())
    stale = [path for path, _ in compare(labels["new"], labels["redone"])]
    assert not stale, f"raise the version of the stage that makes the first of these: {', '.join(stale)}"
