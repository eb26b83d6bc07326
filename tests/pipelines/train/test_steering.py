"""`worldreel generate --camera`, from an exported clip to a generated one."""

import shutil

import numpy as np
import pytest

import worldreel as api
from tests.support.command import refusal, worldreel
from worldreel.shared.shards import read_clips
from worldreel.train.config.model import SHIPPED

pytestmark = pytest.mark.slow
IMAGE = SHIPPED / "room.png"


@pytest.fixture(scope="module")
def place(trained, tmp_path_factory):
    """`run`, a model with the condition, and the paths `own.npz` and `own.txt`, as `export` writes them."""
    place = tmp_path_factory.mktemp("steering")
    camera = "--set=model.conditions.camera={dropout: 0}"
    phases = "--set=phases=[{stage: {kind: generator}, steps: 1, learning_rate: 0.1}]"
    quick = (phases, "--set=batch=1", "--set=preflight=false")
    worldreel("train", "tours:2", place / "run", *quick, camera, "--set=model.sampling_steps=1")
    for name, pattern in (("npz", "*.npz"), ("realestate10k", "pose_files/*.txt")):
        worldreel("export", trained / "data", "--format", name, "--to", place / name, "--workers=1")
        path = min((place / name).glob(pattern))
        shutil.copy(path, place / f"own{path.suffix}")
    return place


def test_an_exported_path_steers_the_clip(place, tmp_path):
    said = worldreel("generate", place / "run", tmp_path / "new", "--image", IMAGE, "--camera", place / "own.npz")
    assert "the generated cameras are up to" in said
    (steered,) = read_clips(tmp_path / "new")
    assert steered.provenance["generate"]["conditions"] == ["camera"]
    (same,) = api.generate([(IMAGE, "")], tmp_path / "api", run=place / "run", camera=place / "own.npz")
    (free,) = api.generate([(IMAGE, "")], tmp_path / "api", run=place / "run")
    assert same.id == steered.id != free.id
    assert np.array_equal(same.rgb, steered.rgb)
    assert not np.array_equal(free.rgb, steered.rgb)


def test_each_row_has_its_path_and_a_changed_file_replaces_its_clip(place, tmp_path):
    for name in ("own.npz", "own.txt"):
        shutil.copy(place / name, tmp_path)
    rows = [f"{IMAGE},a room,{path},{name}" for path, name in (("own.npz", "a"), ("own.txt", "b"), ("", "c"))]
    (tmp_path / "list.csv").write_text("\n".join(["image,prompt,Camera,name", *rows]))
    command = ("generate", place / "run", tmp_path / "new", "--list", tmp_path / "list.csv", "--frames", 13)
    assert [line[0] for line in worldreel(*command).splitlines() if "generated cameras" in line] == ["a", "b"]
    np.savez(tmp_path / "own.npz", poses=np.eye(4)[None], intrinsics=[90, 90, 48, 32])
    (line,) = (line for line in worldreel(*command).splitlines() if "generated cameras" in line)
    assert line.startswith("a: ")
    assert line.endswith("turn by 0.0° and move by 0.00")


def test_a_model_without_the_condition_refuses_before_any_work(place, trained, tmp_path):
    said = refusal("generate", trained / "run", tmp_path / "new", "--image", IMAGE, "--camera", place / "own.npz")
    assert "was trained without the condition `camera`" in said
    assert not (tmp_path / "new").exists()
