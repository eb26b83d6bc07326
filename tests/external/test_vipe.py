"""Runs ViPE's own code on a CPU, with ground truth in place of its networks. `make test-external` sets this up."""

import json
import os
import subprocess
from pathlib import Path

import numpy as np
import pytest
import torch

from tests.external import our_networks, scenes
from tests.support import labeling
from tests.support.command import ONE_STEP_EACH, worldreel
from tests.support.networks import fake_vipe
from worldreel.annotate import drivers
from worldreel.annotate.cameras.vipe import Vipe
from worldreel.annotate.external import vipe_weights
from worldreel.annotate.external.process import ModelProcess
from worldreel.shared import shards
from worldreel.shared.errors import InputError
from worldreel.shared.shards import codecs

PYTHON = os.environ.get("WORLDREEL_VIPE_PYTHON")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.release,
    pytest.mark.skipif(not PYTHON, reason="`make test-external` installs ViPE and runs these tests"),
]

MAX_ROTATION_DEG = 0.1
WITHOUT_CUDA = ("pipeline.slam.ba.fused=false",)
"""ViPE then uses its solver in torch, as it does for the preset `wide_angle` even on a GPU."""
QUICK = (*WITHOUT_CUDA, "pipeline.slam.backend_iters=2")
CLIP_SIZE = (
    f"--set=cut.frames={scenes.FRAMES}",
    f"--set=cut.height={scenes.HEIGHT}",
    f"--set=cut.width={scenes.WIDTH}",
    "--set=cut.fps=8",
)
FLOW = our_networks.TrueFlow()


@pytest.fixture(scope="module")
def prepared(tmp_path_factory):
    """Returns a folder with the scenes' ground truth, their videos, and empty weights where ViPE looks for them."""
    folder = tmp_path_factory.mktemp("vipe")
    for name in scenes.SCENES:
        scenes.save(name, folder / f"{name}.npz")
        (folder / f"{name}.mp4").write_bytes(codecs.encode_rgb(scenes.clip(name).rgb, 8.0, crf=10))

    for preset in vipe_weights.PRESETS:
        networks = Vipe(preset=preset, weights_dir=str(folder)).networks()
        fake_vipe.put_weights(networks)
        for network in networks:
            if "Video Depth Anything" in network.name:  # the code that loads these is not replaced
                torch.save({}, network.place)
    return folder


@pytest.fixture
def vipe(prepared, tmp_path, monkeypatch):
    """Returns the options that select the real ViPE. Its GeoCalib gives a focal length that is 20 % too long."""
    monkeypatch.setenv("TRUE_SCENES", str(prepared))
    monkeypatch.setenv("GEOCALIB_FACTOR", "1.2")
    monkeypatch.setenv("BUILT_NETWORKS", str(tmp_path / "networks.txt"))
    monkeypatch.setenv("VIPE_HAS_DAV3", "1")
    our_networks.install(monkeypatch)
    return Vipe(accept_licence=True, python=PYTHON, gpus=0, weights_dir=str(prepared), timeout_s=600, overrides=QUICK)


def annotate_with_paper(vipe, rows, out):
    """Labels a list of videos with the recipe `paper`. Each row has a scene's name, and then fov, fx, fy, cx and cy."""
    lines = [f"{vipe.weights_dir}/{name}.mp4,a person walks,{','.join(map(str, lens))}" for name, *lens in rows]
    video_list = out.with_suffix(".csv")
    video_list.write_text("\n".join(["video,caption,fov,fx,fy,cx,cy", *lines]))

    cameras = [f"cameras.{name}={json.dumps(value)}" for name, value in vipe.model_dump(exclude_defaults=True).items()]
    ours = ("flow.gpus=0", "depth.gpus=0", "depth.accept_licence=true", "motion.gpus=0", "motion.objects=none")
    overrides = [f"--set={option}" for option in (*cameras, *ours, "caption.kind=none")]
    worldreel("annotate", video_list, out, "--recipe=paper", "--inline", *CLIP_SIZE, *overrides)


def uncalibrated(name):
    return name, "", "", "", "", ""


def calibrated(name):
    return name, "", *scenes.clip(name).cameras.intrinsics[0]


def read_clips(out):
    return {Path(clip.source).stem: clip for clip in shards.read_clips(out)}


def frames_of(name, *, is_calibrated=False):
    exact = scenes.clip(name)
    return labeling.bare(exact, known_intrinsics=exact.cameras.intrinsics[0] if is_calibrated else None)


def measure_unit_m(depth, name):
    exact = scenes.clip(name).depth
    both = depth.valid & exact.valid
    return np.median(exact.z[both] / depth.z[both])


def assert_true_cameras(cameras, name, unit_m=1.0):
    exact = scenes.clip(name).cameras
    assert labeling.rotation_deg(cameras.world_from_cam, exact.world_from_cam).max() <= MAX_ROTATION_DEG
    np.testing.assert_allclose(cameras.intrinsics, exact.intrinsics, rtol=0.005)
    positions = unit_m * cameras.world_from_cam[:, :3, 3]
    np.testing.assert_allclose(positions, exact.world_from_cam[:, :3, 3], rtol=0.02, atol=0.01)


def assert_true_depth(depth, name, unit_m=1.0):
    exact = scenes.clip(name).depth
    assert depth.valid[exact.valid].mean() > 0.95
    both = depth.valid & exact.valid
    assert np.quantile(np.abs(unit_m * depth.z[both] / exact.z[both] - 1), 0.95) < 0.02


def assert_true_labels(clip, name):
    """Compares a stored clip's cameras, depth, masks and scene flow with the truth, in the unit of its depth."""
    exact = scenes.clip(name)
    unit_m = measure_unit_m(clip.depth, name)
    assert_true_cameras(clip.cameras, name, unit_m)
    assert_true_depth(clip.depth, name, unit_m)

    person = exact.motion.dynamic
    assert (clip.motion.dynamic & person).sum() / (clip.motion.dynamic | person).sum() > 0.9
    assert (clip.motion.sky == exact.motion.sky).mean() > 0.99
    assert list(clip.motion.classes) == ["person"]

    for stride in (1, 4):
        vectors, valid = clip.motion.steps(stride)
        true_vectors, _ = exact.motion.steps(stride)
        on_person = person[:-1:stride]
        assert valid[on_person].mean() > 0.5
        errors = np.linalg.norm(unit_m * vectors - true_vectors, axis=-1)[valid & on_person]
        assert np.median(errors) < 0.1 * np.median(np.linalg.norm(true_vectors[on_person], axis=-1))


def test_recipe_paper_gives_true_labels_that_curate_keeps_and_train_uses(vipe, tmp_path, monkeypatch):
    monkeypatch.setenv("GEOCALIB_FACTOR", "1")
    names = ("traveling", "turning", "fixed")

    annotate_with_paper(vipe.changed(overrides=WITHOUT_CUDA), map(uncalibrated, names), tmp_path / "data")

    clips = read_clips(tmp_path / "data")
    assert clips.keys() == set(names)
    for name, clip in clips.items():
        assert clip.cameras.source == "vipe-default"
        assert_true_labels(clip, name)

    assert "Kept 3 of 3 clips" in worldreel("curate", tmp_path / "data", "--set=report.previews=0")
    assert "Trained 3 steps" in worldreel("train", tmp_path / "data", tmp_path / "run", *ONE_STEP_EACH)


def test_calibration_in_a_list_gives_true_labels_although_geocalib_is_wrong(vipe, tmp_path):
    fov = 2 * np.degrees(np.arctan(scenes.WIDTH / 2 / scenes.FOCAL_PX))

    annotate_with_paper(vipe, [("fixed", fov, "", "", "", ""), calibrated("off_center")], tmp_path / "data")

    clips = read_clips(tmp_path / "data")
    for name in ("fixed", "off_center"):
        assert clips[name].cameras.focal_source == "given"
        assert "focal_weak" not in clips[name].cameras.flags
        assert_true_labels(clips[name], name)
    assert "Kept 2 of 2 clips" in worldreel("curate", tmp_path / "data", "--set=report.previews=0")


def test_focal_length_that_only_geocalib_guessed_is_weak_and_its_uncertainty_covers_the_truth(vipe, tmp_path):
    annotate_with_paper(vipe, map(uncalibrated, ("fixed", "turning")), tmp_path / "data")

    clips = read_clips(tmp_path / "data")
    fixed = clips["fixed"].cameras
    error = abs(np.log(fixed.intrinsics[0, 0] / scenes.FOCAL_PX))
    assert "focal_weak" in fixed.flags
    assert 0.15 < error <= 2 * fixed.focal_rel_ci

    # The motion of the other camera corrects the same guess.
    assert "focal_weak" not in clips["turning"].cameras.flags
    assert_true_labels(clips["turning"], "turning")


@pytest.mark.parametrize("preset", vipe_weights.PRESETS)
def test_preset_keeps_a_calibration_corrects_a_guess_and_builds_its_networks_once(vipe, preset, tmp_path):
    session = vipe.changed(preset=preset).load()
    has_masks = preset != "static_vda"  # it is for static scenes

    def check(name, *, is_calibrated):
        labels = session(frames_of(name, is_calibrated=is_calibrated), FLOW)
        assert labels.raw_cameras.cameras.source == f"vipe-{preset}"
        assert (labels.instances is not None) == has_masks

        # When it corrects a focal length, dav3 rescales its depth twice, and so leaves the meters.
        unit_m = measure_unit_m(labels.raw_depth, name) if preset == "dav3" and not is_calibrated else 1.0
        assert_true_cameras(labels.raw_cameras.cameras, name, unit_m)
        if preset == "wide_angle":
            assert labels.raw_depth is None
            assert labels.scores["lens_distortion_px"] < 0.1
        else:
            assert_true_depth(labels.raw_depth, name, unit_m)

    check("fixed" if has_masks else "deserted", is_calibrated=True)
    built = (tmp_path / "networks.txt").read_text().split()
    check("traveling" if has_masks else "deserted", is_calibrated=False)
    assert (tmp_path / "networks.txt").read_text().split() == built
    assert built.count("UniDepthV2") + built.count("MoGeModel") <= 1


def test_calibration_stays_fixed_even_if_the_flow_contradicts_it(vipe):
    calibration = np.array(scenes.CENTERED) * (0.9, 0.9, 1, 1)
    labels = vipe.load()(frames_of("turning").with_(known_intrinsics=calibration), FLOW)
    np.testing.assert_allclose(labels.raw_cameras.cameras.intrinsics[0], calibration, rtol=1e-5)


def test_time_lapse_in_which_every_frame_is_a_keyframe(vipe):
    labels = vipe.load()(frames_of("racing", is_calibrated=True).with_(fps=0.2), FLOW)
    assert_true_cameras(labels.raw_cameras.cameras, "racing")
    assert_true_depth(labels.raw_depth, "racing")


def test_failure_of_vipe_names_its_cause_and_costs_only_its_clip(vipe, tmp_path, monkeypatch):
    """GeoCalib fails on both clips, but the one with a calibration does not need it."""
    monkeypatch.setenv("GEOCALIB_FACTOR", "nan")

    with pytest.raises(AssertionError, match="1 of 2 clips failed"):  # the command's exit code is 1
        annotate_with_paper(vipe, [uncalibrated("traveling"), calibrated("fixed")], tmp_path / "data")

    assert "FOV not set" in worldreel("status", tmp_path / "data")
    assert read_clips(tmp_path / "data").keys() == {"fixed"}


def test_folder_that_vipe_wrote_is_imported_with_its_depth_and_masks(vipe, tmp_path, monkeypatch):
    monkeypatch.setenv("TORCH_HOME", f"{vipe.weights_dir}/torch")
    process = ModelProcess((PYTHON, drivers.SCRIPTS["vipe.py"], "default", *QUICK), "ViPE")
    results = process.run(frames_of("off_center", is_calibrated=True), tmp_path, vipe.timeout_s)
    process.close()

    flow = "--set=flow={kind: sea_raft, gpus: 0}"
    worldreel("annotate", f"vipe:{results}", tmp_path / "data", "--recipe=embedded", "--inline", *CLIP_SIZE, flow)

    clip = read_clips(tmp_path / "data")["off_center"]
    assert clip.depth.source == clip.cameras.source == "vipe"
    assert_true_depth(clip.depth, "off_center")  # in ViPE's own unit
    assert_true_labels(clip, "off_center")


def test_our_lists_of_the_presets_match_vipes_configuration():
    script = """
import sys
from vipe.config import parse_typed_config
for preset in sys.argv[1:]:
    config = parse_typed_config("default", hydra_args=[f"pipeline={preset}", "streams.base_path=."])
    print(config.pipeline.model_dump_json())
"""
    lines = subprocess.check_output([PYTHON, "-c", script, *vipe_weights.PRESETS], text=True).splitlines()

    for (preset, settings), config in zip(vipe_weights.PRESETS.items(), map(json.loads, lines), strict=True):
        depth_models = config["slam"]["keyframe_depth"], config["post"]["depth_align_model"] or "null"
        assert fake_vipe.DEPTH_MODELS[preset] == depth_models
        assert (settings[vipe_weights.KEYFRAME_DEPTH], settings[vipe_weights.DENSE_DEPTH]) == depth_models
        assert settings[vipe_weights.CAMERA] == config["init"]["camera_type"]
        assert (vipe_weights.INSTANCES in settings) == (config["init"]["instance"] is None)


def test_unknown_override_and_the_packages_incomplete_dav3_are_refused(vipe, monkeypatch):
    with pytest.raises(InputError, match=r"ViPE could not load: .*no_such_setting"):
        vipe.changed(overrides=("pipeline.no_such_setting=1",)).load()

    monkeypatch.delenv("VIPE_HAS_DAV3")
    with pytest.raises(InputError, match=r"dinov2.*install ViPE from its repository"):
        vipe.changed(preset="dav3").load()
