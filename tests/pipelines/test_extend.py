"""A package outside the repository adds an annotator, a check, a loss and a dataset: docs/extend.md, followed to the letter."""

import os
import re
import shlex
import subprocess
import sys
import tomllib
from pathlib import Path

import numpy as np
import pytest

from shared.shards import read_clips, read_index
from tests.support import scene

PAGE = Path(__file__).resolve().parents[2] / "docs" / "extend.md"


@pytest.fixture(scope="module")
def place(tmp_path_factory):
    """A folder with the installed package and a dataset."""
    place = tmp_path_factory.mktemp("extend")
    blocks = dict(re.findall(r"^`([\w.]+)`:\n\n```\w+\n(.*?)^```", PAGE.read_text(), re.MULTILINE | re.DOTALL))
    facts = place / "site" / "my_reel-0.1.dist-info"  # what pip makes of the two files
    facts.mkdir(parents=True)
    (place / "site" / "my_reel.py").write_text(blocks["my_reel.py"])
    (facts / "METADATA").write_text("Metadata-Version: 2.1\nName: my-reel\nVersion: 0.1\n")
    groups = tomllib.loads(blocks["pyproject.toml"])["project"]["entry-points"]
    lines = [f"[{group}]\n" + "\n".join(f"{k} = {v}" for k, v in entries.items()) for group, entries in groups.items()]
    (facts / "entry_points.txt").write_text("\n".join(lines))
    clip = scene.clip("lateral", frames=9, height=96, width=144, focal=120.0)
    (place / "scans").mkdir()
    cameras = {"world_from_cam": clip.cameras.world_from_cam, "intrinsics": clip.cameras.intrinsics}
    np.savez(place / "scans" / "a.npz", rgb=clip.rgb, **{k: v.astype(np.float64) for k, v in cameras.items()})
    return place


def test_the_page_is_true(place):
    commands = re.findall(r"^worldreel (.*)$", PAGE.read_text(), re.MULTILINE)
    assert len(commands) == 4
    phases = "phases=[{stage: {kind: generator}, steps: 1}, {stage: {kind: decoder}, steps: 1}]"
    short = {
        "annotate": ["--inline", "--set", "cut.height=96", "--set", "cut.width=144"],
        "curate": ["--set", "checks.rigid_flow=null"],  # an equal depth everywhere explains no flow
        "train": ["--set", phases, "--set", "batch=1", "--set", "preflight=false"],
    }
    lines = [[name, *short.get(name, []), *rest] for name, *rest in map(shlex.split, commands)]
    code = f"from pipelines import cli\nfor line in {lines}:\n    print(*line, flush=True); cli.app(line, standalone_mode=False)"
    env = os.environ | {"PYTHONPATH": f"{place / 'site'}{os.pathsep}{PAGE.parents[1]}"}
    done = subprocess.run([sys.executable, "-c", code], cwd=place, env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "CC-BY-4.0" in done.stdout
    (clip,) = read_clips(str(place / "out" / "shards"))
    assert (clip.depth.source, clip.cameras.source) == ("flat", "my_scans")
    np.testing.assert_allclose(clip.depth.z, 3, rtol=1e-3)
    (row,) = read_index(f"{place}/out/shards").to_pylist()
    assert row["score.redness"] == pytest.approx(clip.rgb[..., 0].mean() / 255, abs=0.02)
    assert '"loss.far_depth"' in (place / "run" / "metrics.jsonl").read_text()
