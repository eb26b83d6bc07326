"""An external package adds an annotator, a check, a loss and a dataset, exactly as docs/extend.md describes."""

import re
import shlex
import tomllib
from pathlib import Path

import numpy as np
import pytest

from tests.annotate.depth.test_transformers_depth import dinov2, save
from tests.support import manual, scene
from tests.support.processes import forked
from worldreel.shared.shards import read_clips, read_index

PAGE = Path(__file__).resolve().parents[2] / "docs" / "extend.md"
PLUGINS = PAGE.parents[1] / "examples" / "plugins"
FLAT = """
from typing import ClassVar, Literal
import numpy as np
from worldreel.annotate.annotator import Annotator
from worldreel.shared.clip import RawDepth

class Flat(Annotator):
    provides: ClassVar = ("raw_depth",)
    kind: Literal["flat"] = "flat"
    distance_m: float = 2.0

    def load(self):
        def annotate(clip, flow):
            z = np.full(clip.shape, self.distance_m, np.float32)
            return clip.with_(raw_depth=RawDepth(z=z, valid=z > 0, metric=True, from_network=False, source=self.kind))

        return annotate
"""
"""The annotator that this page showed up to 53f2311. It imports the old names, and returns the whole clip."""


@pytest.fixture(scope="module")
def place(tmp_path_factory):
    """A folder with the installed example plug-ins, a tiny depth network and a dataset of one clip."""
    place = tmp_path_factory.mktemp("extend")
    dist_info = place / "site" / "my_reel-0.1.dist-info"  # what pip makes of the folder
    dist_info.mkdir(parents=True)
    (place / "site" / "released.py").write_text(FLAT)
    (dist_info / "METADATA").write_text("Metadata-Version: 2.1\nName: my-reel\nVersion: 0.1\n")
    groups = tomllib.loads((PLUGINS / "pyproject.toml").read_text())["project"]["entry-points"]
    groups["worldreel.depth"]["flat"] = "released:Flat"
    lines = [f"[{group}]\n" + "\n".join(f"{k} = {v}" for k, v in entries.items()) for group, entries in groups.items()]
    (dist_info / "entry_points.txt").write_text("\n".join(lines))

    clip = scene.clip("lateral", frames=9, height=96, width=144, focal=120.0)
    (place / "scans").mkdir()
    cameras = {"world_from_cam": clip.cameras.world_from_cam, "intrinsics": clip.cameras.intrinsics}
    rgb = clip.rgb.copy()
    rgb[:, :12] = 255
    _save_network(place / "network")
    np.savez(place / "scans" / "a.npz", rgb=rgb, **{k: v.astype(np.float64) for k, v in cameras.items()})
    return place


def _save_network(folder):
    """Saves a tiny Depth Anything model that predicts 5 meters for every pixel."""
    from transformers import DepthAnythingConfig, DepthAnythingForDepthEstimation

    sizes = {"reassemble_hidden_size": 16, "reassemble_factors": [1, 0.5], "neck_hidden_sizes": [8, 8]}
    head = {"fusion_hidden_size": 8, "head_hidden_size": 8, "depth_estimation_type": "metric", "max_depth": 10}
    net = DepthAnythingForDepthEstimation(DepthAnythingConfig(backbone_config=dinov2(), **sizes, **head))
    for parameter in net.head.conv3.parameters():
        parameter.data.zero_()
    save(net, folder)


@pytest.mark.slow
def test_documented_plugin_commands_use_the_custom_dataset_depth_model_check_and_loss(place):
    """Runs the commands of docs/extend.md at a tiny size, plus a plug-in that was written for an earlier release."""
    commands = re.findall(r"^worldreel (.*)$", PAGE.read_text(), re.MULTILINE)
    assert len(commands) == 4
    phases = "phases=[{stage: {kind: generator}, steps: 1}, {stage: {kind: decoder}, steps: 1}]"
    speedups = {
        "annotate": ["--inline", "--set", "cut.height=96", "--set", "cut.width=144"],
        "curate": ["--set", "checks.rigid_flow=null"],  # an equal depth everywhere explains no flow
        "train": ["--set", phases, "--set", "batch=1", "--set", "preflight=false"],
    }
    lines = [[name, *speedups.get(name, []), *rest] for name, *rest in map(shlex.split, commands)]
    lines[1].append("--set=depth.model=network")
    (dry_run,) = (example for example in manual.find_examples(PAGE) if example.output)
    lines.append(shlex.split(dry_run.command)[1:])
    flat = ["--set=depth.kind=flat", "--set=depth.distance_m=3", "--set=cut.frames=9"]
    lines.append(["annotate", "my_scans:scans", "flat", *speedups["annotate"], *flat])

    code = "from worldreel.pipelines import cli\n"
    code += f"for line in {lines}:\n    print(*line, flush=True); cli.app(line, standalone_mode=False)"
    printed, _ = forked.run_script(code, place, [place / "site", PLUGINS])

    assert manual.matches(dry_run.output, printed), printed
    assert "CC-BY-4.0" in printed
    (clip,) = read_clips(str(place / "out" / "shards"))
    assert "my_depth" in clip.depth.source
    assert clip.depth.valid.mean() > 0.8
    (clip,) = read_clips(str(place / "flat" / "shards"))
    assert (clip.depth.source, clip.cameras.source) == ("flat", "my_scans")
    np.testing.assert_allclose(clip.depth.z, 3, rtol=1e-3)
    (row,) = read_index(f"{place}/out/shards").to_pylist()
    assert row["score.overexposed"] == pytest.approx(12 / 96, abs=0.02)
    assert '"loss.far_depth"' in (place / "run" / "metrics.jsonl").read_text()


STOP_ONCE = """
import threading
from worldreel.pipelines import cli, recipes
from worldreel.pipelines.train import rooms
from worldreel.train import loop
from worldreel.train.run.monitoring.log import Log

Log.draw = lambda _: None
stop = threading.Event()
stop.set()
recipe = recipes.train_recipe("tiny", options)
assert loop.train(recipe, rooms.prepare_data("rooms:2", Path("resumed"), recipe.sizes[0]), "resumed", stop).step == 1
for run in ("resumed", "whole"):
    cli.app(["train", "rooms:2", run, *(f"--set={option}" for option in options)], standalone_mode=False)
cli.app(["generate", "whole", "new", "--list", "list.csv"], standalone_mode=False)
"""


@pytest.mark.slow
def test_plugin_condition_and_augmentation_work_in_training_resuming_and_generation(place):
    """A resumed run must give the weights of an uninterrupted one, and the condition must change the video."""
    options = [
        "phases=[{stage: {kind: generator}, steps: 3, learning_rate: 0.01}]",
        "sizes=[{frames: 9, height: 32, width: 48}]",
        "adam.warmup_steps=0",
        "preflight=false",
        "model.sampling_steps=1",
        "model.conditions.activity={}",
        "augmentations.gamma.probability=0.6",
    ]
    image = PAGE.parents[1] / "train" / "weights" / "rooms" / "room.png"
    (place / "list.csv").write_text(f"image,activity,name\n{image},0,calm\n{image},1,busy\n")
    code = f"from pathlib import Path\noptions = {options}\n{STOP_ONCE}"

    forked.run_script(code, place, [place / "site", PLUGINS])

    weights = "model/transformer/diffusion_pytorch_model.safetensors"
    assert (place / "resumed" / weights).read_bytes() == (place / "whole" / weights).read_bytes()
    first, second = read_clips(place / "new")
    assert not np.array_equal(first.rgb, second.rgb)
