"""Runs the last release beside this version, to test that its folders resume and its options keep their meaning.

`observe.py` and `observe_commands.py` do the work once with each version. `intended.yaml` lists the differences that we
want. WORLDREEL_COMPARE=OLD..NEW compares two other commits; without NEW, it compares OLD with this code.
"""

import json
import os
import re
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

import worldreel
from tests.released import command_inputs
from tests.support import scene
from tests.support.commits import extract, has_commit
from tests.support.curation import row
from tests.support.training import reimported
from worldreel.shared.shards import codecs

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3600)]  # the first test does the work of all

LAST_RELEASE = "7c6b4e7e"
OLD, _, NEW = os.environ.get("WORLDREEL_COMPARE", LAST_RELEASE).partition("..")
ABSENT = "absent"
HERE = Path(__file__).parent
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
        "row": row("", annotators=dict.fromkeys(("flow", "cameras", "depth", "motion"), "x")),
    }
    for name, options in files.items():
        (work / f"{name}.yaml").write_text(yaml.safe_dump(options))


def observe(script: str, role: str, code: Path, work: Path) -> None:
    """Runs a script of this folder with one version of worldreel, and with the plug-ins once they are installed."""
    result = work / f"{script}-{role}.json"
    reimported.run(script, role, str(result), path=(code, HERE, work / "site"), folder=work)
    assert Path(json.loads(result.read_text())["code"]) == code


def observe_both(script: str, folder: Path) -> tuple[dict[str, Any], dict[str, Any]]:
    """Runs a script with the last release and then with the current code, and returns both results."""
    work = folder / "work"
    observe(script, "begin", folder / "old", work)
    observe(script, "continue", folder / "new" if NEW else Path(worldreel.__file__).parent, work)
    then, now = (json.loads((work / f"{script}-{role}.json").read_text()) for role in ("begin", "continue"))
    return then, now


@pytest.fixture(scope="module")
def folder(tmp_path_factory) -> Path:
    """Extracts the last release from git into a temporary folder, and writes the test's videos and recipes there."""
    if not has_commit(OLD):
        stop = pytest.fail if os.environ.get("CI") else pytest.skip
        stop(f"needs git and the commit {OLD}; in a shallow clone, run `git fetch --unshallow`")
    folder = tmp_path_factory.mktemp("last_release")
    write_inputs(folder / "work", extract(OLD, folder / "old"))
    if NEW:
        extract(NEW, folder / "new")
    return folder


@pytest.fixture(scope="module")
def seen(folder) -> tuple[dict[str, Any], dict[str, Any]]:
    return observe_both("observe", folder)


@pytest.fixture(scope="module")
def commands(folder, seen) -> list[dict[str, Any]]:
    then, now = (side["names"] for side in seen)
    new_names = {kind: sorted(set(now[kind]) - set(then[kind])) for kind in now}
    command_inputs.write(folder / "work", folder / "old", new_names)
    return [side["commands"] for side in observe_both("observe_commands", folder)]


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


def describe(path: str, then: Any, now: Any) -> str:
    """A difference as `intended.yaml` lists it.

    Hashes and clip IDs are left out, because they depend on the machine.
    """
    return re.sub(r"\b(?<!\d\.)([0-9a-f]{8})+\b", "HASH", f"{path} was {json.dumps(then)}, is {json.dumps(now)}")


def assert_only_intended(part: str, differences: dict[str, str]) -> None:
    """Asserts that the differences from the release are exactly those that intended.yaml lists under `part`.

    `differences` maps the description of each difference to a case that shows it.
    """
    reasons = yaml.safe_load((HERE / "intended.yaml").read_text()) if OLD == LAST_RELEASE else None
    intended = {line for parts in (reasons or {}).values() for line in parts.get(part, ())}
    problems = [f"{line}  # {case}" for line, case in differences.items() if line not in intended]
    problems += [f"listed as intended, but not found: {line}" for line in intended - differences.keys()]
    assert not problems, "\n".join(problems[:200])


def test_folders_of_the_last_release_resume_with_unchanged_options(seen) -> None:
    """A new option counts as a difference, because its value decides whether the folder behaves as before."""
    then, now = (side["folders"] for side in seen)
    assert [result["status"] for result in then.values()] == [0, 0, 143, 143, 143, 143]
    (added,) = now["curate"]["verdicts"].keys() - then["curate"]["verdicts"].keys()
    assert_only_intended("folders", {describe(*change): "" for change in compare(then, now) if added not in change[0]})


@pytest.mark.parametrize("part", ["curate", "verdicts", "train"])
def test_each_option_has_the_same_effect_as_in_the_last_release(seen, part: str) -> None:
    then, now = (side[part] for side in seen)
    accepted = [case for case in then if isinstance(then[case], dict)]  # the others hold the release's error message
    assert len(accepted) > 0.7 * len(then) > 20
    assert_only_intended(
        part, {describe(*change): case for case in accepted for change in compare(then[case], now[case])}
    )


def test_commands_and_plugins_give_the_same_results_as_in_the_last_release(commands) -> None:
    then, now = commands
    assert {case: result["status"] for case, result in now.items() if result.get("status")} == {}
    assert len(now["cuts"]["hard_cut"]) == 2

    accepted = [case for case in then if not then[case].get("status")]
    assert len(accepted) > 0.8 * len(then)
    differences = {describe(*change): case for case in accepted for change in compare(then[case], now[case], case)}
    assert_only_intended("commands", differences)


def test_every_loss_contributes_to_the_training_that_is_compared(commands) -> None:
    """A loss without labels is 0 in both versions, whatever has changed in it."""
    for side in commands:
        losses = side["train with plug-ins"]["losses"]
        assert {"decoder.depth", "decoder.scene_flow", "generator.diffusion_geometry", "joint.cameras"} <= losses.keys()
        assert [name for name, values in losses.items() if not any(values)] == []


def test_a_stage_whose_labels_change_has_a_new_version(seen) -> None:
    """Otherwise `--redo` keeps the labels of the release, and they differ from those of a new dataset folder."""
    labels = seen[1]["labels"]
    assert all(labels["new"].values())
    stale = [path for path, new, _ in compare(labels["new"], labels["redone"]) if new != ABSENT]
    assert not stale, f"raise the version of the stage that makes the first of these: {', '.join(stale)}"
