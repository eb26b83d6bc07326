"""Tests the scripts that come with worldreel, in their own processes, against stand-ins for the models' packages."""

import os
import sys
from fractions import Fraction
from functools import cache

import numpy as np
import pytest
import torch

from tests.support import external_packages
from worldreel.annotate.external.annotators import External
from worldreel.annotate.flow.dis import Dis
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.errors import InputError, UnreadInput

pytestmark = pytest.mark.slow

WITH_CAMERAS = ("4rc", "arrow", "da3", "da3 nested", "map_anything", "pi3x", "vggt_omega")
RED, GREEN, BLUE = range(3)


@pytest.fixture(scope="module")
def packages(tmp_path_factory):
    folder = tmp_path_factory.mktemp("packages")
    external_packages.install(folder)
    torch.save({"gain": torch.ones(())}, folder / "weights.pt")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)  # the suite's own entry makes starts faster
        patch.setenv("CUDA_VISIBLE_DEVICES", "0")
        yield folder


@pytest.fixture(scope="module")
def predict(packages):
    """Returns a function that labels frames with a model. Each model is started only once."""
    commands = {
        "4rc": ["4rc.py"],
        "arrow": ["arrow.py"],
        "da3": ["depth_anything_3.py"],
        "da3 nested": ["depth_anything_3.py", "depth-anything/DA3NESTED-GIANT-LARGE-1.1"],
        "da3 mono": ["depth_anything_3.py", "depth-anything/DA3MONO-LARGE"],
        "map_anything": ["map_anything.py"],
        "pi3x": ["pi3x.py"],
        "vggt_omega": ["vggt_omega.py", str(packages / "weights.pt")],
    }
    start = cache(lambda model: External(command=(sys.executable, *commands[model])).load())

    def label(model, rgb, **fields):
        clip = AnnotatedClip(id="clip", rgb=rgb, fps=8.0, source="made", frames=np.arange(len(rgb)), **fields)
        return start(model)(clip, Dis().load())

    yield label
    start.cache_clear()


def make_frames(height=48, width=72):
    """Returns two frames whose depth rises to the right and downwards."""
    rgb = np.zeros((2, height, width, 3), np.uint8)
    rgb[..., RED] = np.linspace(20, 100, height)[:, None] + np.linspace(0, 80, width)
    return rgb


@pytest.mark.parametrize("size", [(48, 72), (80, 36), (40, 150)])
@pytest.mark.parametrize("model", WITH_CAMERAS)
def test_depth_and_cameras_are_right_up_to_the_borders_of_any_frame(predict, model, size):
    rgb = make_frames(*size)

    labels = predict(model, rgb)

    cameras = labels.raw_cameras.cameras
    poses = external_packages.make_poses(2)
    if model == "arrow":  # its world is the middle frame's camera
        poses = poses[1].inverse() @ poses
    rounding = 0.5 if model == "arrow" else 0  # its script interpolates across the whole numbers of the frames
    np.testing.assert_allclose(labels.raw_depth.z, rgb[..., RED], atol=1.2 + rounding)
    np.testing.assert_allclose(cameras.world_from_cam, poses, atol=1e-5)
    np.testing.assert_allclose(cameras.intrinsics[1], external_packages.make_intrinsics(*size), atol=0.01)
    assert labels.raw_depth.metric == cameras.metric == (model not in ("4rc", "arrow", "da3", "vggt_omega"))


@pytest.mark.parametrize("model", ["map_anything", "pi3x"])
def test_model_receives_the_calibration(predict, model):
    calibration = np.array((70.0, 71, 30, 25))
    labels = predict(model, make_frames(), known_intrinsics=calibration)
    np.testing.assert_allclose(labels.raw_cameras.cameras.intrinsics[0], calibration, atol=0.01)


@pytest.mark.parametrize("sky_rows", [0, 10])
@pytest.mark.parametrize("model", ["da3 nested", "da3 mono", "map_anything"])
def test_sky_is_passed_on_and_not_confused_with_a_low_confidence(predict, model, sky_rows):
    rgb = make_frames()
    rgb[:, :sky_rows, :, BLUE] = 255
    rgb[:, 30:, :, GREEN] = 255

    depth = predict(model, rgb).raw_depth

    np.testing.assert_array_equal(depth.sky, rgb[..., BLUE] > 0)
    np.testing.assert_array_equal(depth.valid, ~depth.sky)


@pytest.mark.parametrize("sky_rows", [0, 10])
def test_arrow_marks_the_sky_with_its_own_network(predict, sky_rows):
    rgb = make_frames()
    rgb[:, :sky_rows, :, GREEN:] = 255

    depth = predict("arrow", rgb).raw_depth

    np.testing.assert_array_equal(depth.sky, rgb[..., BLUE] > 0)
    np.testing.assert_array_equal(depth.valid, ~depth.sky)


def test_arrow_warns_but_still_labels_if_it_cannot_download_the_network_for_the_sky(packages, monkeypatch):
    monkeypatch.setenv("SKY_WEIGHTS_ARE_OUT_OF_REACH", "1")
    clip = AnnotatedClip(id="clip", rgb=make_frames(), fps=8.0, source="made", frames=np.arange(2))
    with pytest.warns(UnreadInput, match="hf download JianyuanWang/skyseg") as caught:
        labels = External(command=(sys.executable, "arrow.py")).load()(clip, Dis().load())
    assert len(caught) == 1
    assert labels.raw_depth.sky is None


@pytest.mark.parametrize("model", ["4rc", "da3", "pi3x", "vggt_omega"])
def test_model_that_knows_no_sky_leaves_the_search_to_worldreel(predict, model):
    assert predict(model, make_frames()).raw_depth.sky is None


@pytest.mark.parametrize("model", WITH_CAMERAS)
def test_doubtful_pixels_get_a_large_sigma_and_do_not_change_the_intrinsics(predict, model):
    rgb = make_frames()
    rgb[:, 36:, :, GREEN] = 255

    labels = predict(model, rgb)

    assert labels.raw_depth.sigma[:, :36].max() < 0.1
    assert labels.raw_depth.sigma[:, 36:].min() == pytest.approx(0.3)
    expected = external_packages.make_intrinsics(48, 72)
    np.testing.assert_allclose(labels.raw_cameras.cameras.intrinsics[0], expected, atol=0.01)


@pytest.mark.parametrize("model", WITH_CAMERAS)
def test_model_that_doubts_most_of_a_clip_is_not_down_weighted(predict, model):
    rgb = make_frames()
    rgb[:, 12:, :, GREEN] = 255
    assert predict(model, rgb).raw_depth.sigma.max() < 0.1


def test_large_sky_does_not_hide_doubts_about_the_ground(predict):
    rgb = make_frames()
    rgb[:, :30, :, BLUE] = 255
    rgb[:, 44:, :, GREEN] = 255
    assert predict("da3 nested", rgb).raw_depth.sigma[:, 44:].min() == pytest.approx(0.3)


def test_model_that_samples_randomly_gives_the_same_labels_each_time(predict):
    np.testing.assert_array_equal(*(predict("da3", make_frames()).raw_depth.z for _ in range(2)))


def test_reserved_gpu_that_the_model_cannot_use_is_reported(packages, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    with pytest.raises(InputError, match=r"pi3x could not load: .* finds no GPU.* gpus=0"):
        External(command=(sys.executable, "pi3x.py"), gpus=1).load()


def test_vggt_omega_does_not_unpickle_objects(packages, tmp_path, monkeypatch):
    monkeypatch.setenv("TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD", "1")  # the default before torch 2.6
    torch.save({"gain": Fraction(1)}, tmp_path / "weights.pt")
    with pytest.raises(InputError, match="Weights only load failed"):
        External(command=(sys.executable, "vggt_omega.py", str(tmp_path / "weights.pt"))).load()


def test_vggt_omega_says_where_to_get_its_weights(packages):
    with pytest.raises(InputError, match=r"vggt_omega_1b_512\.pt from facebook/VGGT-Omega"):
        External(command=(sys.executable, "vggt_omega.py")).load()


@pytest.mark.parametrize(
    ("arguments", "licence"),
    [
        ("depth_anything_3.py", "Apache-2.0"),
        ("depth_anything_3.py depth-anything/DA3-LARGE-1.1", "CC-BY-NC-4.0"),
        ("depth_anything_3.py /models/DA3-BASE", "unknown"),
        ("-u map_anything.py", "Apache-2.0"),
        ("map_anything.py facebook/map-anything", "CC-BY-NC-4.0"),
        ("4rc.py", "S-Lab License 1.0 (non-commercial)"),
        ("4rc.py Luo-Yihang/4RC_geofinetune", "S-Lab License 1.0 (non-commercial)"),
        ("arrow.py", "CC-BY-NC-4.0"),
        ("arrow.py /models/arrow", "CC-BY-NC-4.0"),
        ("pi3x.py", "CC-BY-NC-4.0"),
        ("vggt_omega.py weights.pt", "FAIR Noncommercial Research License"),
        ("/mine/map_anything.py", "unknown"),
    ],
)
def test_licence_of_known_weights_is_recorded_unless_the_user_states_one(arguments, licence):
    model = External(command=("python", *arguments.split()))
    assert model.stages("depth")[0].licence == licence
    assert model.changed(weights_licence="MIT").terms() == "MIT"


@pytest.mark.parametrize(("script", "version"), [("arrow.py", 6), ("pi3x.py", 5), ("/mine/arrow.py", 5)])
def test_redo_labels_again_only_with_a_script_that_has_changed(script, version):
    """Version 5 is what the release before ARROW's sparse queries stored for every script."""
    assert External(command=("python", script)).stages("depth")[0].version == version
