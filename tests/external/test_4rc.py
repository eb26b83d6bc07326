"""Runs 4RC's own code on a CPU. `WORLDREEL_4RC_PYTHON` names the Python of an environment that has 4RC."""

import os
import subprocess
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from tests.external import our_networks, scenes
from tests.support import labeling
from tests.support.command import worldreel
from worldreel.annotate import drivers
from worldreel.annotate.datasets.synthetic import raycast
from worldreel.annotate.external.annotators import External
from worldreel.annotate.flow.dis import Dis
from worldreel.shared import shards
from worldreel.shared.shards import codecs

PYTHON = os.environ.get("WORLDREEL_4RC_PYTHON", "")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.release,
    pytest.mark.skipif(not PYTHON, reason="WORLDREEL_4RC_PYTHON must name a Python that has 4RC"),
]

SCRIPTS = Path(__file__).with_name("4rc_on_cpu")
UNIT = 0.2
"""The length of a meter in the model's unit."""


@pytest.fixture(autouse=True)
def _find_drivers(monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(Path(drivers.__file__).parent))


def test_decoding_only_the_stored_pairs_equals_the_full_call(tmp_path):
    for t, frame in enumerate(scenes.clip("traveling").rgb[:6]):
        Image.fromarray(frame).save(tmp_path / f"{t:06}.png")

    subprocess.run([PYTHON, SCRIPTS / "compare_calls.py", tmp_path, tmp_path], check=True)

    ours, own = (dict(np.load(tmp_path / name)) for name in ("labels.npz", "own.npz"))
    np.testing.assert_allclose(ours["world_from_cam"], own["extrinsic"], atol=1e-5)
    np.testing.assert_allclose(ours["intrinsics"], own["intrinsic"][:, (0, 1, 0, 1), (0, 1, 2, 2)], rtol=1e-5)
    offsets = own["pts"][:, 0] - own["extrinsic"][:, None, None, :3, 3]
    np.testing.assert_allclose(ours["z"], np.einsum("thwi,ti->thw", offsets, own["extrinsic"][:, :3, 2]), rtol=1e-4)
    assert np.corrcoef(1 / ours["z_sigma"].ravel(), own["conf"].ravel())[0, 1] > 0.99

    positions = own["track_multi"][:, 0]  # by target frame and source frame
    for name, span in ("scene_flow", 1), ("key_scene_flow", 4):
        steps = np.stack([positions[t + span, t] - positions[t, t] for t in range(0, 6 - span, span)])
        assert np.abs(steps).mean() > 1e-3, "random weights must give a motion that can be compared"
        np.testing.assert_allclose(ours[name], steps, atol=3e-5)


def save_truth(name, path):
    """Saves a scene in the form of 4RC's outputs. The model doubts the bottom rows, and puts the sky on a far wall."""
    world, exact = scenes.build(name), scenes.clip(name)
    world_from_body = np.linalg.inv(world.stage_from_cam[0]) @ world.stage_from_body
    hits = [raycast.cast(world, t, raycast.centers(scenes.HEIGHT, scenes.WIDTH)) for t in range(scenes.FRAMES)]
    tracks = [[raycast.transform(world_from_body[:, t], one) for t in range(scenes.FRAMES)] for one in hits]
    world_from_cam = exact.cameras.world_from_cam.copy()
    world_from_cam[:, :3, 3] *= UNIT
    fx, fy, cx, cy = world.intrinsics
    logits = np.full(exact.shape, 2.0)
    logits[:, -8:] = -5
    np.savez(
        path,
        z=UNIT * np.stack([one.z for one in hits]),
        logits=logits,
        world_from_cam=world_from_cam,
        matrices=np.tile(((fx, 0, cx), (0, fy, cy), (0, 0, 1)), (scenes.FRAMES, 1, 1)),
        tracks=UNIT * np.moveaxis(np.array(tracks), 2, -1),
    )


def test_true_outputs_of_the_heads_reach_worldreel_unchanged_in_every_pixel(tmp_path):
    exact = scenes.clip("turning")
    save_truth("turning", tmp_path / "truth.npz")
    model = External(command=(PYTHON, str(SCRIPTS / "true_heads.py"), str(tmp_path / "truth.npz"))).load()

    labels = model(labeling.bare(exact), Dis().load())

    np.testing.assert_allclose(labels.raw_depth.z[exact.depth.valid] / UNIT, exact.depth.z[exact.depth.valid], 1e-5)
    for stride, in_camera in (1, labels.raw_scene_flow.vectors), (4, labels.raw_scene_flow.key_vectors):
        rotations = exact.cameras.world_from_cam[:-stride:stride, :3, :3]
        in_world = np.einsum("tij,thwj->thwi", rotations, in_camera) / UNIT
        np.testing.assert_allclose(in_world, exact.motion.steps(stride)[0], atol=1e-4)


@pytest.mark.parametrize("name", ["traveling", "turning"])
def test_true_outputs_of_the_heads_give_true_labels(name, tmp_path, monkeypatch):
    monkeypatch.setattr(Dis, "load", lambda _: our_networks.TrueFlow())  # the flow also corrects the depth
    exact = scenes.clip(name)
    save_truth(name, tmp_path / "truth.npz")
    (tmp_path / "video.mp4").write_bytes(codecs.encode_rgb(exact.rgb, 8.0, crf=10))
    command = [PYTHON, str(SCRIPTS / "true_heads.py"), str(tmp_path / "truth.npz")]
    options = f"cut.frames={scenes.FRAMES}", f"cut.height={scenes.HEIGHT}", f"cut.width={scenes.WIDTH}"
    options += (f"depth={{kind: external, command: {command}, refine_cameras: false}}",)

    overrides = (f"--set={option}" for option in options)
    worldreel("annotate", tmp_path / "video.mp4", tmp_path / "out", "--recipe=embedded", "--inline", *overrides)

    (clip,) = shards.read_clips(tmp_path / "out")
    has_depth = clip.depth.valid & exact.depth.valid
    unit_m = np.median(exact.depth.z[has_depth] / clip.depth.z[has_depth])
    assert has_depth[exact.depth.valid].mean() > 0.95
    depth_errors = np.abs(unit_m * clip.depth.z[has_depth] / exact.depth.z[has_depth] - 1)
    assert np.quantile(depth_errors, 0.9) < 0.005  # the alignment with the cameras changes the depth near edges
    assert clip.depth.confidence[:, -8:].max() == 0.25 < np.median(clip.depth.confidence[:, -24:-8])

    poses, true_poses = clip.cameras.world_from_cam, exact.cameras.world_from_cam
    assert labeling.rotation_deg(poses, true_poses).max() < 0.01
    np.testing.assert_allclose(unit_m * poses[:, :3, 3], true_poses[:, :3, 3], atol=0.005)
    np.testing.assert_allclose(clip.cameras.intrinsics, exact.cameras.intrinsics, atol=0.01)

    for stride in (1, 4):
        vectors, valid = clip.motion.steps(stride)
        true_vectors, _ = exact.motion.steps(stride)
        is_person = exact.motion.dynamic[:-stride:stride]
        is_stored = is_person & valid & clip.motion.dynamic[:-stride:stride]
        errors = np.linalg.norm(unit_m * vectors - true_vectors, axis=-1)
        assert is_stored.sum() > 0.5 * is_person.sum()
        assert errors[is_stored].sum() < 0.01 * np.linalg.norm(true_vectors[is_stored], axis=-1).sum()
        assert errors[~is_person].max() < 0.005
