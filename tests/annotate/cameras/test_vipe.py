"""Runs worldreel's real ViPE script in a separate environment, with a fake ViPE that needs no GPU."""

import shutil
import sys

import numpy as np
import pytest

from tests.support import label_writers, labeling, scene
from tests.support.command import refusal, worldreel
from tests.support.networks import fake_vipe as fake
from worldreel.annotate.cameras.vipe import Vipe
from worldreel.annotate.external import vipe_artifacts, vipe_session, vipe_weights
from worldreel.annotate.flow.dis import Dis
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.errors import InputError
from worldreel.shared.video import exr

pytestmark = pytest.mark.slow

T = 5
H = 36
W = 52
FLOW = Dis().load()


@pytest.fixture
def options(tmp_path):
    """Installs a fake ViPE with the weights of every preset, and returns the options that select it."""
    python = fake.install(tmp_path / "env")
    options = Vipe(accept_licence=True, python=python, weights_dir=str(tmp_path / "weights"))
    for preset in vipe_weights.PRESETS:
        fake.put_weights(options.changed(preset=preset).networks())
    return options


def a_clip(name="clip", shape=(T, H, W)):
    rgb = np.random.default_rng(0).integers(0, 255, (*shape, 3), dtype=np.uint8)
    return AnnotatedClip(id=name, rgb=rgb, fps=8.0, source="made", frames=np.arange(shape[0]))


def test_vipe_cameras_depth_and_masks_are_converted_to_worldreel_conventions(options, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    clip = options.load()(a_clip(), FLOW)

    focal = fake.FOCAL_OF_WIDTH * W
    np.testing.assert_allclose(clip.raw_cameras.cameras.world_from_cam[0], np.eye(4))
    np.testing.assert_allclose(clip.raw_cameras.cameras.world_from_cam[:, 0, 3], fake.STEP_X * np.arange(T), atol=1e-6)
    np.testing.assert_allclose(clip.raw_cameras.cameras.intrinsics, np.tile((focal, focal, W / 2, H / 2), (T, 1)))

    ground_truth = np.stack([fake.depth(i, H, W) for i in range(T)]).astype(np.float32)
    assert not clip.raw_depth.valid[:, 0, :2].any()  # infinity, and the floor of inverse depth
    np.testing.assert_array_equal(clip.raw_depth.z[:, 1:], ground_truth[:, 1:])

    mask = np.tile(fake.mask(H, W), (T, 1, 1))
    assert np.array_equal(clip.instances.sky, mask == fake.SKY)
    assert np.array_equal(clip.instances.ids, (mask == fake.PERSON) + 2 * (mask == fake.CAR))
    assert clip.instances.classes == ["person", "car"]
    assert not clip.raw_cameras.is_trusted
    assert clip.dynamic is None  # movable is not moving

    # ViPE leaves no files in the working directory.
    assert sorted(path.name for path in tmp_path.iterdir()) == ["env", "weights"]


def test_vipe_depth_is_used_if_the_recipe_has_no_depth_network(options):
    clip = labeling.label(a_clip(shape=(T, 96, 128)), f"cameras={options.model_dump_json()}")
    assert (clip.cameras.source, clip.depth.source) == ("vipe-default", "vipe-default")


def test_vipe_cameras_are_trusted_on_request(options):
    assert options.changed(trust_poses=True).load()(a_clip(), FLOW).raw_cameras.is_trusted


@pytest.mark.parametrize("preset", ["default", "wide_angle"])
def test_vipe_keeps_a_calibration_fixed_and_estimates_the_next_clips_intrinsics_again(options, preset):
    session = options.changed(preset=preset).load()
    estimate = session(a_clip(), FLOW)
    calibration = np.array((0.5 * fake.FOCAL_OF_WIDTH * W, 33.0, 29.0, 16.0))

    calibrated = session(a_clip().with_(known_intrinsics=calibration), FLOW)

    np.testing.assert_allclose(calibrated.raw_cameras.cameras.intrinsics, np.tile(calibration, (T, 1)), rtol=1e-6)
    if preset == "default":
        np.testing.assert_allclose(calibrated.raw_depth.z[:, 1:], 0.5 * estimate.raw_depth.z[:, 1:], rtol=1e-3)
    intrinsics = session(a_clip(), FLOW).raw_cameras.cameras.intrinsics
    np.testing.assert_array_equal(intrinsics, estimate.raw_cameras.cameras.intrinsics)


def test_the_solvers_noise_does_not_make_a_calibrated_fixed_camera_a_poor_fit(options):
    clip = labeling.bare(scene.clip("static", frames=9, height=96, width=128, focal=120.0))
    clip = clip.with_(id="fixed", known_intrinsics=np.array((120.0, 120.0, 64.0, 48.0)))
    cameras = options.changed(dense_depth=False).model_dump_json()

    labeled = labeling.label(clip, f"cameras={cameras}", until="given_cameras").cameras

    assert (labeled.flags, labeled.focal_source) == ((), "given")
    assert (labeled.intrinsics == clip.known_intrinsics).all()
    np.testing.assert_allclose(labeled.world_from_cam, fake.noisy_fixed_poses(9), atol=1e-6)


def test_a_calibrated_focal_length_is_never_called_implausible(options):
    telescope = np.array((20.0 * W, 20.0 * W, W / 2, H / 2))
    labels = options.load()(a_clip().with_(known_intrinsics=telescope), FLOW)
    np.testing.assert_allclose(labels.raw_cameras.cameras.intrinsics[0], telescope)


@pytest.mark.parametrize("preset", ["default", "dav3"])
def test_vipe_builds_no_network_for_the_second_clip(options, preset):
    session = options.changed(preset=preset).load()
    session(a_clip(), FLOW)
    built = fake.built_networks(options.python)

    session(a_clip(), FLOW)

    assert fake.built_networks(options.python) == built
    assert built.count("MetricDepth") == 1  # the keyframes and the dense depth share it


def test_vipe_labels_a_time_lapse(options):
    assert options.load()(a_clip().with_(fps=0.2), FLOW).instances is not None


def test_vipe_restarts_after_clips_per_process_clips(options):
    session = options.changed(clips_per_process=2).load()
    for expected in (1, 1, 2):
        session(a_clip(), FLOW)
        assert len(fake.starts(options.python)) == expected


def test_vipe_failures_raise_specific_errors_and_the_next_clip_still_succeeds(options):
    """The clip's name tells the fake ViPE how to fail."""
    session = options.load()

    for name, kind, message in (
        ("missing", ValueError, "not 5 frames"),
        ("torn", ValueError, "00001.exr is a damaged"),
        ("focal", ValueError, "implausible"),
        ("keyframes", ValueError, "IndexError"),  # more than ViPE's buffer holds
        ("bare_assert", ValueError, r"AssertionError: `assert stream.name != .*` in line \d+ of .*fake_vipe.py"),
        ("crash", RuntimeError, "signal SIGSEGV"),
        ("oom_in_thread", MemoryError, "producer failed.*Tried to allocate 2 GiB"),
        ("oom_always", MemoryError, "CUDA out of memory"),
    ):
        with pytest.raises(kind, match=message):
            session(a_clip(name), FLOW)

    assert session(a_clip(), FLOW).raw_cameras.cameras.source == "vipe-default"


def test_vipe_falls_back_to_a_lighter_configuration_after_out_of_memory_or_failed_depth_alignment(options):
    session = options.load()
    assert session(a_clip("oom"), FLOW).raw_depth.source == "vipe-no_vda"
    poses_only = session(a_clip("align"), FLOW)
    assert poses_only.raw_cameras is not None
    assert poses_only.raw_depth is None


def test_vipe_wide_angle_camera_is_approximated_by_a_pinhole_and_its_distortion_is_scored(options):
    clip = options.changed(preset="wide_angle").load()(a_clip(), FLOW)

    focal = fake.FOCAL_OF_WIDTH * W
    corner = np.array([W / 2, H / 2])
    np.testing.assert_allclose(clip.raw_cameras.cameras.intrinsics[:, :2], focal / (1 + fake.XI), rtol=1e-6)

    ray = np.append(corner / clip.raw_cameras.cameras.intrinsics[0, :2], 1)
    seen = focal * ray[:2] / (ray[2] + fake.XI * np.linalg.norm(ray))
    assert clip.scores["lens_distortion_px"] == pytest.approx(np.linalg.norm(seen - corner), rel=1e-4)


def test_vipe_panorama_preset_is_rejected():
    assert "expected pinhole cameras" in refusal(
        "config", "annotate", "--recipe=paper", "--set=cameras.preset=panorama"
    )


def test_vipe_rejects_clips_that_are_too_short_too_long_odd_sized_or_too_large_for_memory(options, monkeypatch):
    session = options.load()

    for shape, message in (((2, H, W), "takes 3 to"), ((1001, 2, 2), "to 1000"), ((4, H, 51), "even sides")):
        with pytest.raises(InputError, match=message):
            session(a_clip(shape=shape), FLOW)

    monkeypatch.setattr(vipe_session, "_free_bytes", lambda: T * H * W * 12 * 3 - 1)
    with pytest.raises(MemoryError, match="GiB of memory"):
        session(a_clip(), FLOW)


def test_loading_vipe_reports_a_missing_licence_installation_weights_or_gpu(options, monkeypatch):
    for wrong, message in (
        ({"accept_licence": False}, "Set cameras.accept_licence=true"),
        ({"python": "/nowhere/python"}, r"cannot import ViPE \(No such file"),
        ({"python": sys.executable}, "No module named 'vipe'.*docs/external-models.md"),
        ({"weights_dir": "/nowhere"}, "lacks ViPE's DROID-SLAM: run `worldreel tools weights fetch`"),
    ):
        with pytest.raises(InputError, match=message):
            options.changed(**wrong).load()

    monkeypatch.setenv("FAKE_VIPE_GPU", "none")
    with pytest.raises(InputError, match="needs a CUDA device"):
        options.load()


@pytest.mark.parametrize(
    ("missing", "preset", "advice"),
    [
        ("cv2", "default", "libgl1"),
        ("vipe_ext", "default", "TORCH_CUDA_ARCH_LIST"),
        ("vipe/priors/depth/dav3/model/dinov2", "dav3", "from its repository"),
        ("moge", "lyra", "Install MoGe"),
    ],
)
def test_broken_vipe_installation_is_reported_with_advice_before_any_download(
    options, tmp_path, missing, preset, advice
):
    site = next(tmp_path.glob("env/lib/python*/site-packages"))
    if missing == "cv2":
        (site / "cv2.py").write_text("raise ImportError('libGL.so.1: cannot open shared object file')")
        (site / "vipe/config/__init__.py").write_text("")  # the real one does not import OpenCV
    else:
        shutil.rmtree(site / missing)

    with pytest.raises(InputError, match=advice):
        options.changed(preset=preset, weights_dir=str(tmp_path / "empty")).load()


def test_vipe_keyframe_buffer_is_sized_for_the_clip_unless_overridden(options, tmp_path):
    session = options.load()
    for frames in (5, 49):
        session(a_clip(shape=(frames, H, W)), FLOW)
        assert frames + 16 <= int((tmp_path / "env/buffer").read_text()) <= 128

    options.changed(overrides=("pipeline.slam.buffer=300",)).load()(a_clip(), FLOW)
    assert (tmp_path / "env/buffer").read_text() == "300"


def test_missing_vipe_weights_are_requested_for_the_torch_cache_before_vipe_starts(options, tmp_path, monkeypatch):
    monkeypatch.setenv("TORCH_HOME", str(tmp_path / "torch"))
    with pytest.raises(InputError, match=f"HF_HUB_OFFLINE .* at {tmp_path}/torch/hub/droid_slam/droid.pth"):
        options.changed(weights_dir=None).load()
    assert not fake.starts(options.python)


def test_vipe_weight_list_depends_on_the_preset_and_overrides():
    def names(**options):
        return {network.name.removeprefix("ViPE's ") for network in Vipe(**options).networks()}

    dense = {"Video Depth Anything Small", "Depth Anything V2 Base", "Prior Depth Anything"}
    assert names() - names(dense_depth=False) == dense
    assert names(preset="dav3") - names() == {"Depth Anything 3 Metric", "Depth Anything 3 Giant"}
    least = ("pipeline.init.instance=null", "pipeline.slam.keyframe_depth=moge")
    assert names(dense_depth=False, overrides=least) == {"DROID-SLAM", "GeoCalib pinhole", "MoGe"}


def test_cli_reports_present_damaged_and_missing_vipe_weights(options):
    recipe = ("--recipe=embedded", f"--set=cameras={options.model_dump_json()}")
    droid = options.networks()[0].place
    assert f"Path      {droid}" in worldreel("tools", "weights", "check", *recipe)

    droid.write_text("<html>")
    assert f"{droid}: is damaged" in refusal("tools", "weights", "check", *recipe)

    droid.unlink()
    assert "lacks the weights of ViPE's DROID-SLAM:" in refusal("tools", "weights", "check", *recipe)
    assert f"it belongs at {droid}" in worldreel("tools", "weights", "list", *recipe)
    assert "ViPE's DROID-SLAM (16 MB)" in worldreel("annotate", "videos", "out", "--dry-run", *recipe)


@pytest.mark.parametrize("zipped", [True, False])
@pytest.mark.parametrize("size", [(1, 1), (16, 3), (17, 40), (40, 33)])
def test_exr_round_trip(size, zipped):
    z = np.random.default_rng(1).random(size).astype(np.float16)
    np.testing.assert_array_equal(exr.read(fake.exr_half(z, zipped))["Z"], z)


def test_exr_reader_rejects_truncated_files_and_other_formats():
    with pytest.raises(InputError, match="damaged OpenEXR"):
        exr.read(fake.exr_half(np.ones((2, 2), np.float16), False)[:100])
    with pytest.raises(InputError, match="not an OpenEXR"):
        exr.read(b"PNG")


@pytest.mark.parametrize(("factor", "is_solved"), [(1, True), (1.2, False)])
def test_poses_count_as_solved_for_a_calibration_only_if_vipe_has_used_it(tmp_path, factor, is_solved):
    truth = scene.tiny(frames=5)
    label_writers.write_vipe(tmp_path, truth.id, truth.cameras.world_from_cam, truth.cameras.intrinsics)
    calibration = truth.cameras.intrinsics[0] * (factor, factor, 1, 1)

    labels = vipe_artifacts.read_labels(labeling.bare(truth, known_intrinsics=calibration), tmp_path, "vipe")

    assert labels.raw_cameras.is_solved_for_calibration == is_solved
