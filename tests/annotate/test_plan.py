"""The plan follows from what stages declare, and a recipe without a valid plan is refused when it loads.

One test installs a package with stages, so it runs the real command in a process of its own.
"""

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any, ClassVar

import pytest

from tests.support import scene
from tests.support.command import KNOWN_FOCAL, SMALL
from worldreel.annotate.annotator import Annotator
from worldreel.annotate.flow.dis import Dis
from worldreel.annotate.plan import Plan
from worldreel.annotate.stage import Stage
from worldreel.pipelines import recipes
from worldreel.shared import shards
from worldreel.shared.errors import InputError
from worldreel.shared.shards import codecs

PACKAGE = """
from typing import ClassVar

import numpy as np

from worldreel.annotate.annotator import Annotator


class Farthest(Annotator):
    requires: ClassVar = ("depth",)
    provides: ClassVar = ("farthest",)

    def load(self):
        return lambda clip, flow: clip.with_(scores={"farthest": float(clip.depth.z.max())})


class Boxes(Annotator):
    provides: ClassVar = ("instances",)

    def load(self):
        from worldreel.shared.clip import Instances

        def annotate(clip, flow):
            assert clip.cameras is None
            ids = np.zeros(clip.shape, np.int32)
            ids[:, :16, :16] = 1
            return clip.with_(instances=Instances(ids=ids, classes=("box",), source="boxes"))

        return annotate
"""
STAGES = ("farthest", "boxes")


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Creates a folder with a video, and with a package that registers two labeling stages as entry points."""
    folder = tmp_path_factory.mktemp("plan")
    metadata = folder / "site" / "my_stages-0.1.dist-info"
    metadata.mkdir(parents=True)
    (folder / "site" / "my_stages.py").write_text(PACKAGE)
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: my-stages\nVersion: 0.1\n")
    entries = (f"{name} = my_stages:{name.title()}" for name in STAGES)
    (metadata / "entry_points.txt").write_text("\n".join(["[worldreel.stages]", *entries]))

    clip = scene.clip("lateral", frames=9, height=96, width=128, focal=120.0)
    (folder / "video.mp4").write_bytes(codecs.encode_rgb(clip.rgb, 24.0, crf=14))
    return folder


def stage(name: str, provides: str, **declared: Any) -> Stage:
    return Stage(name=name, kind=name, load=object, provides=(provides,), **declared)


def test_stages_run_after_their_inputs_and_otherwise_keep_their_order() -> None:
    stages = [stage("c", "z", requires=("x",), uses=("y",)), stage("b", "y"), stage("a", "x")]
    assert [one.name for one in Plan.from_stages(stages).stages] == ["b", "a", "c"]


SHADING = stage("shading", "shading", requires=("normals",))


@pytest.mark.parametrize(
    ("stages", "message"),
    [
        ([SHADING], "shading (shading) requires normals, which no stage provides"),
        (
            [stage("odometry", "cameras"), stage("slam", "cameras")],
            "odometry (odometry) and slam (slam) both provide cameras",
        ),
        (
            [stage("a", "x", scores=("error",)), stage("b", "y", scores=("error",))],
            "a (a) and b (b) both provide the score error",
        ),
        (
            [SHADING, stage("normals", "normals", requires=("shading",))],
            "shading (shading) and normals (normals) require each other's labels",
        ),
    ],
)
def test_planning_rejects_missing_inputs_duplicate_outputs_and_cycles(stages: list[Stage], message: str) -> None:
    with pytest.raises(InputError, match=re.escape(message)):
        Plan.from_stages(stages)


def test_loading_a_recipe_fails_if_a_stage_requires_a_label_that_none_provides(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Dis, "requires", ("normals",))
    with pytest.raises(InputError, match="requires normals, which no stage provides"):
        recipes.annotate_recipe("embedded", [])


@pytest.mark.slow
def test_annotate_runs_installed_plugin_stages_in_dependency_order(folder: Path) -> None:
    path = os.pathsep.join(map(str, (folder / "site", Path(__file__).resolve().parents[2], os.environ["PYTHONPATH"])))
    options = ["--recipe=embedded", "--inline", *SMALL, KNOWN_FOCAL, *(f"--set={name}={{}}" for name in STAGES)]
    command = [sys.executable, "-m", "worldreel.pipelines.cli", "annotate", "video.mp4", "valid", *options]

    process = subprocess.run(command, cwd=folder, env=os.environ | {"PYTHONPATH": path}, capture_output=True, text=True)

    assert process.stdout.startswith("Labeled 1 clip"), process.stderr
    events = map(json.loads, (folder / "valid" / "journal.jsonl").read_text().splitlines())
    (order,) = (list(event["cpu"]) for event in events if "cpu" in event)
    assert order.index("boxes") < order.index("cameras") < order.index("alignment") < order.index("farthest")

    (clip,) = shards.read_clips(folder / "valid")
    assert clip.scores["farthest"] == pytest.approx(clip.depth.z.max(), rel=0.01)
    assert clip.depth.valid.any()


@pytest.mark.parametrize(("key", "label"), [("depth", "raw_depth"), ("cameras", "cameras")])
def test_a_method_for_depth_or_cameras_must_declare_its_labels(key: str, label: str) -> None:
    class Silent(Annotator):
        pass

    class Declared(Annotator):
        provides: ClassVar = (label,)

    with pytest.raises(InputError, match=rf'class Silent does not say .* `provides: ClassVar = \("{label}",\)`'):
        Silent().stages(key)
    assert [stage.provides for stage in Declared().stages(key)] == [(label,)]
    assert [stage.provides for stage in Silent().stages("flow")] == [("flow",)]


def test_a_stage_receives_its_required_labels_and_the_optional_ones_that_exist() -> None:
    reader = stage("reader", "result", requires=("x",), uses=("y", "absent"), scores=())
    plan = Plan.from_stages([stage("a", "x"), stage("b", "y"), stage("c", "unrelated"), reader])

    assert plan.inputs(reader) == ("x", "y")
