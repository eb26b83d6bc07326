"""`worldreel generate --camera`, from an exported clip to a generated one."""

import json
import re
import shutil

import numpy as np
import pytest
from scipy.spatial.transform import Rotation

import worldreel as api
from tests.support.command import refusal, terminal_output, worldreel
from worldreel.pipelines.generate import steering
from worldreel.shared.shards import read_clips
from worldreel.train.config.model import SHIPPED
from worldreel.train.saved import camera_range

pytestmark = pytest.mark.slow
IMAGE = SHIPPED / "room.png"


@pytest.fixture(scope="module")
def place(trained, tmp_path_factory):
    """Returns a folder with a camera-conditioned model in `run`, and exported camera paths `own.npz` and `own.txt`."""
    place = tmp_path_factory.mktemp("steering")
    camera = "--set=model.conditions.camera={dropout: 0}"
    phases = (
        "--set=phases=[{stage: {kind: generator}, steps: 1, learning_rate: 0.1}, {stage: {kind: decoder}, steps: 1}]"
    )
    quick = (phases, "--set=batch=1", "--set=preflight=false")
    worldreel("train", "tours:2", place / "run", *quick, camera, "--set=model.sampling_steps=1")
    for name, pattern in (("npz", "*.npz"), ("realestate10k", "pose_files/*.txt")):
        worldreel("export", trained / "data", "--format", name, "--to", place / name, "--workers=1")
        path = min((place / name).glob(pattern))
        shutil.copy(path, place / f"own{path.suffix}")
    return place


def test_exported_camera_path_conditions_generation_alike_in_the_cli_and_the_api(place, tmp_path):
    printed = terminal_output(
        "generate", place / "run", tmp_path / "new", "--image", IMAGE, "--camera", place / "own.npz"
    )
    assert "the generated cameras are up to" in printed
    (steered,) = read_clips(tmp_path / "new")
    assert steered.provenance["generate"]["conditions"] == ["camera"]

    (from_api,) = api.generate([(IMAGE, "")], tmp_path / "api", run=place / "run", camera=place / "own.npz")
    (unconditioned,) = api.generate([(IMAGE, "")], tmp_path / "api", run=place / "run")
    assert from_api.id == steered.id != unconditioned.id
    assert np.array_equal(from_api.rgb, steered.rgb)
    assert not np.array_equal(unconditioned.rgb, steered.rgb)


def test_generate_uses_each_rows_camera_path_and_redoes_only_the_row_whose_file_changed(place, tmp_path):
    for name in ("own.npz", "own.txt"):
        shutil.copy(place / name, tmp_path)
    rows = [f"{IMAGE},a room,{path},{name}" for path, name in (("own.npz", "a"), ("own.txt", "b"), ("", "c"))]
    (tmp_path / "list.csv").write_text("\n".join(["image,prompt,Camera,name", *rows]))
    command = ("generate", place / "run", tmp_path / "new", "--list", tmp_path / "list.csv", "--frames", 13)
    assert [line[0] for line in terminal_output(*command).splitlines() if "generated cameras" in line] == ["a", "b"]

    np.savez(tmp_path / "own.npz", poses=np.eye(4)[None], intrinsics=[90, 90, 48, 32])
    (line,) = (line for line in terminal_output(*command).splitlines() if "generated cameras" in line)
    assert line.startswith("a: ")
    assert "turns by 0.0° and moves by 0.00" in line


def test_generate_rejects_a_camera_path_for_a_model_without_camera_conditioning(place, trained, tmp_path):
    printed = refusal("generate", trained / "run", tmp_path / "new", "--image", IMAGE, "--camera", place / "own.npz")
    assert "was trained without the condition `camera`" in printed
    assert not (tmp_path / "new").exists()


def _write_pose_file(path, move, turn_deg=0.0):
    lines = [""]
    for share in np.linspace(0, 1, 5):
        rotation = Rotation.from_euler("y", share * turn_deg, degrees=True).as_matrix()
        cam_from_world = np.column_stack((rotation, (share * move, 0, 0)))
        lines.append(" ".join(map(str, (0, 0.9, 1.35, 0.5, 0.5, 0, 0, *cam_from_world.ravel()))))
    path.write_text("\n".join(lines))
    return path


def test_generate_suggests_a_camera_scale_at_which_the_bundled_model_follows_a_long_path(tmp_path):
    command = ("generate", tmp_path / "new", "--image", IMAGE, "--camera", _write_pose_file(tmp_path / "a.txt", 1.5))
    printed = terminal_output(*command)
    assert printed.count("only knows synthetic rooms") == 1
    (scale,) = re.findall(r"`--camera-scale ([\d.]+)`", printed)

    printed = terminal_output(*command, "--camera-scale", scale)
    assert "warning" not in printed
    assert f"moves by {1.5 * float(scale):.2f} " in printed
    assert float(re.findall(r"° and ([\d.]+) of", printed)[0]) < 0.5 * 1.5 * float(scale)


def test_generate_warns_about_each_camera_path_that_exceeds_the_training_range(place, tmp_path, caplog):
    """The video takes two windows of frames, and only the motion within one window counts."""
    model = shutil.copytree(place / "run" / "model", tmp_path / "model")
    record = json.loads((model / "training.json").read_text())
    record["camera_range"] = {"moves": {"0.2": 1}, "turns_deg": {"10": 1}}
    (model / "training.json").write_text(json.dumps(record))
    paths = {"fits": (0.7, 18), "far": (6, 0), "turning": (0, 60)}
    rows = [f"{IMAGE},a,{name},{_write_pose_file(tmp_path / f'{name}.txt', *path)}" for name, path in paths.items()]
    (tmp_path / "list.csv").write_text("\n".join(["image,prompt,name,camera", *rows]))

    api.generate(tmp_path / "list.csv", tmp_path / "new", run=model, frames=17, camera_scale=0.5)  # two windows

    assert re.findall(r"\n  (.*)", caplog.text) == [
        "far: moves by 1.5; a camera_scale of 0.066 fits",
        "turning: turns by 30°",
    ]
    assert "synthetic rooms" not in caplog.text


@pytest.mark.parametrize(("scale", "complaint"), [("nan", "is nan"), ("0.5", "needs a camera path")])
def test_a_useless_camera_scale_is_refused(place, tmp_path, scale, complaint):
    assert complaint in refusal("generate", place / "run", tmp_path / "new", "--image", IMAGE, "--camera-scale", scale)


def test_trained_model_records_the_camera_translation_and_rotation_range_of_its_data(place):
    expected = []
    for clip in read_clips(place / "run" / "tours"):
        poses = clip.cameras.world_from_cam[::4]
        move = np.linalg.norm(poses[:, :3, 3], axis=1).max() / np.linalg.norm(clip.pointmap()[::4], axis=-1).mean()
        turn_deg = np.degrees(Rotation.from_matrix(poses[:, :3, :3]).magnitude().max())
        expected.append((pytest.approx(move, abs=0.01), pytest.approx(turn_deg, abs=0.5)))

    stored = camera_range.read(place / "run" / "model")
    assert (stored.move, stored.turn_deg) in expected  # the run had one sample


def test_generate_ignores_recipe_sizes_that_no_training_clip_had(place, tmp_path):
    model = shutil.copytree(place / "run" / "model", tmp_path / "model")
    record = json.loads((model / "training.json").read_text())
    record["recipe"]["sizes"].append({"frames": 17, "height": 64, "width": 96})
    (model / "training.json").write_text(json.dumps(record))
    (clip,) = api.generate([(IMAGE, "")], tmp_path / "new", run=model)
    assert clip.shape == (9, 64, 96)


def test_the_suggested_scale_fits_the_longest_path(caplog):
    extents = [camera_range.Extent(move=move) for move in (1, 2)]
    paths = [steering.RequestedPath(name="a", extent=extent, scale=1, has_own_scale=False) for extent in extents]
    steering.warn_beyond_range(paths, camera_range.Extent(move=0.25))
    assert "`--camera-scale 0.12` (in Python, `camera_scale=0.12`)" in caplog.text
