"""The plan follows from what stages declare, and a recipe without a valid plan is refused when it loads.

The stages come from a package that is installed for these tests, so the real command runs in a process of its own.
"""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import ClassVar

import pytest

from annotate.annotator import Annotator
from shared import shards
from shared.shards import codecs
from tests.support import scene

PACKAGE = """
from typing import ClassVar

import numpy as np

from annotate.annotator import Annotator


class Farthest(Annotator):
    requires: ClassVar = ("depth",)
    provides: ClassVar = ("farthest",)

    def load(self):
        return lambda clip, flow: clip.with_(scores={"farthest": float(clip.depth.z.max())})


class Boxes(Annotator):
    provides: ClassVar = ("instances",)

    def load(self):
        from shared.clip import Instances

        def annotate(clip, flow):
            assert clip.cameras is None
            ids = np.zeros(clip.shape, np.int32)
            ids[:, :16, :16] = 1
            return clip.with_(instances=Instances(ids=ids, classes=("box",), source="boxes"))

        return annotate


class Shading(Annotator):
    requires: ClassVar = ("normals",)
    provides: ClassVar = ("shading",)


class Normals(Annotator):
    requires: ClassVar = ("shading",)
    provides: ClassVar = ("normals",)


class Odometry(Annotator):
    provides: ClassVar = ("cameras",)


class Slam(Odometry):
    pass
"""
STAGES = ("farthest", "boxes", "shading", "normals", "odometry", "slam")
COMMANDS = {
    "missing input": ["shading"],
    "two providers": ["odometry", "slam"],
    "cycle": ["shading", "normals"],
    "valid": ["farthest", "boxes"],
}
PROGRAM = """
import json, sys
from tests.support.command import SMALL, refusal, worldreel

said = {}
for name, stages in json.loads(sys.argv[1]).items():
    options = ["--recipe=embedded", "--inline", *SMALL, *(f"--set={stage}={{}}" for stage in stages)]
    said[name] = (worldreel if name == "valid" else refusal)("annotate", "video.mp4", name, *options)
print(json.dumps(said))
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The installed package and a video."""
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


@pytest.fixture(scope="module")
def said(folder: Path) -> dict[str, str]:
    """What `worldreel annotate` prints with each set of stages switched on."""
    path = os.pathsep.join(map(str, (folder / "site", Path(__file__).resolve().parents[2])))
    command = [sys.executable, "-c", PROGRAM, json.dumps(COMMANDS)]
    done = subprocess.run(command, cwd=folder, env=os.environ | {"PYTHONPATH": path}, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("missing input", "shading (shading) requires normals, which no stage provides"),
        ("two providers", "odometry (odometry) and slam (slam) both provide cameras"),
        ("cycle", "shading (shading) and normals (normals) require each other's labels"),
    ],
)
def test_a_recipe_without_a_valid_plan_is_refused(folder: Path, said: dict[str, str], name: str, message: str) -> None:
    assert message in said[name]
    assert not (folder / name).exists()


def test_an_installed_stage_runs_after_its_inputs_and_before_its_readers(folder: Path, said: dict[str, str]) -> None:
    assert said["valid"].startswith("1 clip annotated")
    events = map(json.loads, (folder / "valid" / "journal.jsonl").read_text().splitlines())
    (order,) = (list(event["cpu"]) for event in events if "cpu" in event)
    assert order.index("boxes") < order.index("cameras") < order.index("alignment") < order.index("farthest")
    (clip,) = shards.read_clips(folder / "valid")
    assert clip.scores["farthest"] == pytest.approx(clip.depth.z.max(), rel=0.01)
    assert clip.depth.valid.any()


def test_a_plug_in_may_set_the_earlier_names_of_the_smoke_test() -> None:
    class Earlier(Annotator):
        tries_small = False
        sure: ClassVar[bool] = True

    assert (Earlier().supports_smoke_test, Earlier().skip_smoke_test) == (False, True)
    assert (Annotator.supports_smoke_test, Annotator.skip_smoke_test) == (True, False)
