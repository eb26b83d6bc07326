"""Exports and publications say where the scale of each clip comes from."""

import json
import tarfile
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from tests.support import scene
from tests.support.command import terminal_output
from worldreel.shared import shards

pytestmark = pytest.mark.slow

SCORES = {"measured": {}, "checked": {"depth_size_ratio": 1.1}, "network": {"is_scale_guessed": 1.0}, "arbitrary": {}}
GUESS = "Lengths in 1 clip are in meters as guessed"


@pytest.fixture
def out(tmp_path: Path) -> Path:
    """Writes a dataset with one clip for each source of metric scale. The clip's ID names that source."""
    items = []
    for name, scores in SCORES.items():
        clip = scene.tiny("lateral").with_(id=name, scores=scores)
        if name == "arbitrary":
            clip = clip.with_(depth=replace(clip.depth, metric=False), cameras=replace(clip.cameras, metric=False))
        items.append((name, shards.encode(clip, shards.Store()), shards.index_row(clip)))
    shards.write_shard(tmp_path / "out/shards", "a", items)
    return tmp_path / "out"


def test_export_records_where_the_metric_scale_comes_from_and_says_if_it_is_guessed(out: Path, tmp_path: Path) -> None:
    to = tmp_path / "to"
    assert GUESS in terminal_output("export", out, "--format=npz", "--no-motion", "--workers=1", "--to", to)
    for name in SCORES:
        assert json.loads((to / f"exported/{name}.json").read_text())["sequences"][0]["scale_source"] == name
        with np.load(to / f"{name}.npz") as arrays:
            assert arrays["scale_source"] == name
            assert arrays["metric"] == (name != "arbitrary")

    assert GUESS in terminal_output("export", out, "network", "--to", tmp_path / "one")
    assert json.loads((tmp_path / "one/transforms.json").read_text())["scale_source"] == "network"


def test_publish_records_where_the_metric_scale_comes_from_and_says_if_it_is_guessed(out: Path, tmp_path: Path) -> None:
    assert GUESS in terminal_output("publish", out, tmp_path / "to")
    (path,) = tmp_path.glob("to/shards/*.tar")
    with tarfile.open(path) as tar:
        for name in SCORES:
            assert json.load(tar.extractfile(f"{name}.facts.json"))["scale_source"] == name
            assert f"| {name}: " in (tmp_path / "to/README.md").read_text()
