"""Tests models that run in another process: the conversion of their labels, and the handling of their failures."""

import json
import os
import shutil
import subprocess
import sys
import time
import traceback
from dataclasses import replace
from pathlib import Path
from unittest import mock

import numpy as np
import pytest

from tests.support import labeling, scene
from tests.support.labeling import workspace
from worldreel.annotate import drivers
from worldreel.annotate.annotator import CHAINING_VERSION
from worldreel.annotate.depth.sky import find_sky
from worldreel.annotate.external.annotators import External, ExternalFlow
from worldreel.annotate.external.process import _ScriptProcess
from worldreel.annotate.flow import stage as flow_stage
from worldreel.annotate.flow.dis import Dis
from worldreel.pipelines.engine.tasks import Done, Worker
from worldreel.pipelines.engine.workers.guard import Guard
from worldreel.pipelines.recipes import annotate_recipe
from worldreel.shared import files
from worldreel.shared.clip import AnnotatedClip, Instances, RawDepth
from worldreel.shared.errors import InputError, UnreadInput
from worldreel.shared.labels.weights import LabelWeights

pytestmark = pytest.mark.slow

FLOW = Dis().load()
SCRIPT = """
import json, os, pathlib, sys, time, urllib.error
import numpy as np
from protocol import serve

class OutOfMemoryError(Exception):
    pass

def load():
    devices = [os.environ.get(name) for name in ("WORLDREEL_DEVICE", "CUDA_VISIBLE_DEVICES")]
    with open(pathlib.Path(__file__).with_name("starts.jsonl"), "a") as file:
        print(json.dumps({"pid": os.getpid(), "path": sys.path, "devices": devices}), file=file)
    return sys.argv[1:]

def annotate(wanted, request):
    print("a library that prints where it should not")
    out, frames = pathlib.Path(request["out"]), len(list(pathlib.Path(request["image_dir"]).glob("*.png")))
    if "pairs" in request:
        flow = np.zeros((len(request["pairs"]), 48, 64, 2)) + np.array(request["pairs"])[:, None, None]
        return np.savez(out / "labels.npz", flow=flow)
    if request["id"] == "dies":
        print("double free", file=sys.stderr)
        os.abort()
    if request["id"] == "hangs":
        time.sleep(3600)
    if request["id"] == "offline":
        raise RuntimeError("could not load") from urllib.error.URLError("no route")
    if request["id"] in ("fails", "large"):
        raise RuntimeError("no map points") if request["id"] == "fails" else OutOfMemoryError("CUDA")
    poses = np.tile(np.eye(4), (frames, 1, 1))
    poses[:, 0, 3] = 5 + np.arange(frames)
    z = np.full((frames, 24, 32), 2.0)
    z[:, 0] = np.inf
    labels = dict(z=z, metric=True, world_from_cam=poses, intrinsics=np.tile((30.0, 30, 16, 12), (frames, 1)),
                  instances=z > 100, classes=["bird"], dynamic=z > 100)
    steps = np.zeros((frames - 1, 24, 32, 3)) + (0.25, 0, 0.5)
    steps[0] = np.nan
    more = dict(scene_flow=steps, all_dynamic=z > 0, depth=z, confidence=z)
    np.savez(out / "labels.npz", **{name.removeprefix("all_"): (labels | more)[name] for name in wanted or labels})

serve(load, annotate)
"""


@pytest.fixture
def command(tmp_path):
    """Returns a function that builds the command of a fake model, which writes the named arrays or a default set."""
    (tmp_path / "my_model.py").write_text(SCRIPT)
    shutil.copy(Path(drivers.__file__).with_name("protocol.py"), tmp_path)
    return lambda *arrays: (sys.executable, str(tmp_path / "my_model.py"), *arrays)


def read_process_starts(folder):
    return [json.loads(line) for line in (folder / "starts.jsonl").read_text().splitlines()]


@pytest.fixture
def clip():
    rgb = np.random.default_rng(0).integers(0, 255, (5, 48, 64, 3), dtype=np.uint8)
    return AnnotatedClip(id="clip", rgb=rgb, fps=8.0, source="made", frames=np.arange(5))


@pytest.mark.parametrize("is_trusted", [False, True])
def test_cameras_of_a_model_are_trusted_on_request(command, clip, is_trusted):
    assert External(command=command(), trust_poses=is_trusted).load()(clip, FLOW).raw_cameras.is_trusted == is_trusted


def test_external_model_output_is_resized_to_the_clip(command, clip):
    """The fake model writes maps at half resolution with infinite depth in the top row, and poses from x = 5 on."""
    labeled = External(command=command(), refine_cameras=False).load()(clip, FLOW)

    assert labeled.raw_depth.metric
    assert labeled.raw_depth.source == "my_model"
    assert not labeled.raw_depth.valid[:, :2].any()  # infinity, enlarged
    assert (labeled.raw_depth.z[:, 2:] == 2).all()

    np.testing.assert_allclose(labeled.raw_cameras.cameras.world_from_cam[:, 0, 3], 5 + np.arange(5), atol=1e-9)
    np.testing.assert_allclose(labeled.raw_cameras.cameras.intrinsics[0], (60, 60, 32, 24))
    assert not labeled.raw_cameras.refine

    assert labeled.instances.classes == ["bird"]
    assert labeled.instances.ids[:, :2].all()
    assert np.array_equal(labeled.dynamic.mask, labeled.instances.ids > 0)


@pytest.mark.parametrize(
    ("key", "arrays", "from_model"),
    [
        ("depth", (), {"depth", "cameras", "motion"}),
        ("cameras", (), {"depth", "cameras", "motion"}),
        ("depth", ("z",), {"depth"}),
        ("cameras", ("world_from_cam", "intrinsics"), {"cameras"}),
    ],
)
def test_labels_that_an_external_model_writes_are_used_and_the_rest_are_estimated(command, key, arrays, from_model):
    bare = labeling.bare(scene.clip("lateral", frames=5, height=96, width=128, focal=120.0))

    labeled = labeling.label(bare, f"{key}={{kind: external, command: {list(command(*arrays))}}}")

    sources = {name: getattr(labeled, name).source for name in ("depth", "cameras", "motion")}
    assert {name for name, source in sources.items() if "my_model" in source} == from_model


def test_external_scene_flow_is_rescaled_with_the_depth_and_its_gaps_are_filled(command):
    """The fake model writes the depth 2 and the scene flow (0.25, 0, 0.5), which is NaN in the first frame."""
    bare = labeling.bare(scene.clip("lateral", frames=5, height=96, width=128, focal=120.0))
    model_command = command("z", "world_from_cam", "intrinsics", "all_dynamic", "scene_flow")

    labeled = labeling.label(bare, f"cameras={{kind: external, command: {list(model_command)}}}")

    scale = np.median(labeled.depth.z) / 2
    motion = labeled.motion
    # The made-up vectors contradict the video, so those that it cannot test are not valid.
    assert 0.8 < motion.scene_flow_valid[1:, 4:].mean() < 1
    np.testing.assert_allclose(motion.scene_flow[1:, 4:] / scale - (0.25, 0, 0.5), 0, atol=1e-3)
    assert motion.scene_flow_valid[0].any()
    assert motion.key_scene_flow_valid.any()


def test_external_scene_flow_without_depth_is_rejected(command, clip):
    with pytest.raises(InputError, match="scene_flow without z"):
        External(command=command("scene_flow")).load()(clip, FLOW)


def test_configured_depth_network_takes_precedence_over_the_depth_of_an_external_camera_model(command):
    plan = annotate_recipe("light", [f"cameras={{kind: external, command: {list(command())}}}"]).plan
    assert [stage.kind for stage in plan.stages if "raw_depth" in plan.outputs(stage)] == ["da3"]


def test_gpu_memory_that_torch_keeps_is_released_before_an_external_model_runs(command, clip, monkeypatch):
    released = []
    monkeypatch.setattr("torch.cuda.is_initialized", lambda: True)
    monkeypatch.setattr("torch.cuda.empty_cache", lambda: released.append(True))
    annotator = annotate_recipe("embedded", [f"depth={{kind: external, command: {json.dumps(command())}}}"]).depth
    annotator.load()(clip, FLOW)
    assert released == [True]


def test_external_depth_model_must_write_the_array_z(command, clip):
    with pytest.raises(InputError, match="my_model wrote depth, expected z"):
        labeling.label(clip, f"depth={{kind: external, command: {list(command('depth'))}}}")


def test_unused_arrays_of_an_external_model_cause_a_warning(command, clip):
    with pytest.warns(UnreadInput, match="my_model wrote arrays that are not read: classes, confidence, intrinsics;"):
        External(command=command("z", "metric", "confidence", "intrinsics", "classes")).load()(clip, FLOW)


def test_example_script_from_the_manual_gives_depth(command, clip, tmp_path):
    shutil.copy(Path(__file__).parents[3] / "examples" / "constant_depth.py", tmp_path / "my_model.py")
    assert (External(command=command()).load()(clip, FLOW).raw_depth.z == 1).all()


def test_example_script_from_the_manual_gives_cameras(command, clip, tmp_path):
    shutil.copy(Path(__file__).parents[3] / "examples" / "fixed_camera.py", tmp_path / "my_model.py")
    assert (External(command=command()).load()(clip, FLOW).raw_cameras.cameras.world_from_cam == np.eye(4)).all()


def test_external_flow_model_receives_the_requested_frame_pairs(command, clip):
    filled = flow_stage.compute_flow(clip, ExternalFlow(command=command()).load())
    assert filled.flow.forward[2, 0, 0].tolist() == [2, 3]
    assert filled.flow.backward[3, 0, 0].tolist() == [4, 3]


@pytest.mark.parametrize(
    ("failure", "kind", "words"),
    [
        ("fails", ValueError, "fails: my_model failed: RuntimeError: no map points"),
        ("dies", RuntimeError, "signal SIGABRT; its last output: .*double free"),
        ("hangs", RuntimeError, "no answer within 0.1 s"),
        ("large", MemoryError, "my_model ran out of memory"),
        ("offline", files.StorageError, "my_model could not download"),
    ],
)
def test_external_model_failure_raises_the_matching_error_and_the_next_clip_still_works(
    command, clip, failure, kind, words
):
    """The error's class decides on a retry: only the model's own exception (a ValueError here) is final."""
    model = External(command=command(), timeout_s=0.1 if failure == "hangs" else None).load()

    with pytest.raises(kind, match=words):
        model(clip.with_(id=failure), FLOW)

    model = replace(model, options=model.options.changed(timeout_s=None))
    assert model(clip, FLOW).raw_cameras is not None


WRAPPING_SCRIPT = """
import sys
from protocol import serve

def fail(*_):
    try:
        raise type(sys.argv[1], (RuntimeError,), {})(sys.argv[2])
    except Exception as error:
        raise RuntimeError("the producer failed") from error

serve(fail if sys.argv[3:] else dict, fail)
"""


@pytest.mark.parametrize("when", [(), ("while loading",)])
@pytest.mark.parametrize(
    ("name", "text", "kind"),
    [
        ("OutOfMemoryError", "Tried to allocate 2 GiB", MemoryError),
        ("AcceleratorError", "CUDA error: out of memory", MemoryError),
        ("RuntimeError", "CUDA error: CUBLAS_STATUS_ALLOC_FAILED", MemoryError),
        ("AcceleratorError", "uncorrectable ECC error encountered", RuntimeError),
        ("RuntimeError", "cuDNN error: CUDNN_STATUS_EXECUTION_FAILED", RuntimeError),
        ("RuntimeError", "expected a CUDA tensor", InputError),
    ],
)
def test_wrapped_error_of_an_external_model_is_classified_and_reported_by_its_root_cause(
    command, clip, tmp_path, name, text, kind, when
):
    (tmp_path / "my_model.py").write_text(WRAPPING_SCRIPT)

    with pytest.raises(kind) as raised:
        External(command=command(name, text, *when)).load()(clip, FLOW)

    assert text in str(raised.value)
    assert 'my_model.py", line 7, in fail' in "".join(traceback.format_exception(raised.value))


def test_out_of_memory_is_recognized_in_the_traceback_from_an_older_protocol_module(clip):
    trace = "Traceback:\n  File\ntorch.OutOfMemoryError: 2 GiB\n\nTraceback:\n  File\nRuntimeError: failed\n"
    answer = json.dumps({"event": "error", "kind": "RuntimeError", "msg": "failed", "trace": trace})
    script = f"""print('{{"event": "ready"}}'); input(); print({answer!r})"""
    with pytest.raises(MemoryError):
        External(command=(sys.executable, "-c", script)).load()(clip, FLOW)


def test_external_model_is_restarted_if_it_was_killed_between_clips(command, clip, tmp_path):
    model = External(command=command()).load()
    model(clip, FLOW)
    model(clip, FLOW)
    (start,) = read_process_starts(tmp_path)

    os.kill(start["pid"], 9)
    os.waitid(os.P_PID, start["pid"], os.WEXITED | os.WNOWAIT)

    assert model(clip, FLOW).raw_cameras is not None


def test_external_model_process_exits_when_its_parent_is_killed(command, tmp_path):
    code = (
        "from worldreel.annotate.external.process import ModelProcess as P; "
        f"d = P({command()}, 'm'); print(flush=True); input()"
    )
    with subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        parent.stdout.readline()
        parent.kill()

    # The test hangs here if the model's process survives.
    while is_running(read_process_starts(tmp_path)[0]["pid"]):
        time.sleep(0.05)


def is_running(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().split()[2] != "Z"
    except OSError:
        return False


def test_external_model_inherits_the_users_pythonpath_without_worldreel_or_ray_entries(command, tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(("/of/the/user", "/ray/_ray_pkg_0123/train")))
    monkeypatch.setenv("PYTHONSAFEPATH", "1")
    guard = Guard(
        Worker(
            factory="worldreel.annotate.external.process:ModelProcess", arguments={"command": command(), "name": "m"}
        )
    )

    try:
        assert isinstance(guard.start(), Done)
    finally:
        guard.close()

    default_path = subprocess.check_output(
        [sys.executable, "-I", "-c", "import sys; print(*sys.path)"], text=True
    ).split()
    assert read_process_starts(tmp_path)[0]["path"] == [str(tmp_path), "/of/the/user", *default_path]


def test_external_model_with_a_missing_interpreter_raises_a_helpful_error():
    with pytest.raises(InputError, match=r"/nowhere/python: No such file or directory.*the Python of the model's"):
        External(command=("/nowhere/python", "x.py")).load()


@pytest.mark.parametrize(("gpus", "device"), [(0, "cpu"), (1, "cuda")])
def test_users_script_is_told_its_device_and_still_sees_the_gpus(command, tmp_path, monkeypatch, gpus, device):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "3")
    External(command=command(), gpus=gpus).load()
    assert read_process_starts(tmp_path)[0]["devices"] == [device, "3"]


@pytest.mark.parametrize(("gpus", "limit_s"), [(0, 270), (1, 130)])
def test_default_time_limit_is_longer_without_a_gpu(command, clip, gpus, limit_s):
    with mock.patch.object(_ScriptProcess, "wait_for", autospec=True, side_effect=_ScriptProcess.wait_for) as wait:
        External(command=command(), gpus=gpus).load()(clip, FLOW)
    assert wait.call_args.args[1:] == ("done", limit_s)


@pytest.mark.parametrize(("script", "gpus", "warns"), [("pi3x.py", 0, True), ("pi3x.py", 1, False), ("a.py", 0, False)])
def test_included_script_warns_if_it_leaves_a_gpu_unused(monkeypatch, caplog, script, gpus, warns):
    monkeypatch.setattr("worldreel.shared.process.device.cards", lambda: ("a GPU",))
    External(command=("python", script), gpus=gpus).check()
    assert ("--set depth.gpus=1" in caplog.text) == warns
    assert ("--redo" in caplog.text) == warns


def test_users_script_with_the_name_of_an_included_one_is_given_by_its_path(command, clip, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("my_model.py").rename("pi3x.py")
    model = External(command=(sys.executable, "./pi3x.py"))
    assert model.load()(clip, FLOW).instances.classes == ["bird"]
    assert model.terms() == "unknown"


COPYING_SCRIPT = """
import shutil, sys
from protocol import serve
serve(dict, lambda model, request: shutil.copy(sys.argv[1], request["out"]))
"""


@pytest.fixture
def label_with(command, tmp_path):
    """Returns a function that labels a scene with a model that writes the exact depth and the given arrays."""
    truth = scene.clip("lateral", frames=5, height=96, width=128, focal=120.0)
    (tmp_path / "my_model.py").write_text(COPYING_SCRIPT)

    def label(**arrays):
        np.savez(tmp_path / "labels.npz", **({"z": truth.depth.z, "metric": True} | arrays))
        option = f"depth={{kind: external, command: {list(command(str(tmp_path / 'labels.npz')))}}}"
        return labeling.label(labeling.bare(truth, cameras=truth.cameras), option)

    return label


def test_models_sky_is_a_training_target_but_its_holes_and_cropped_borders_are_not(label_with):
    z = np.full((5, 96, 112), 6.0)
    z[:, 80:] = np.nan
    sky = np.zeros(z.shape, bool)
    sky[:, :16] = True

    labeled = label_with(z=z, sky=sky, crop=(8, 0, 120, 96))

    np.testing.assert_array_equal(labeled.motion.sky, np.pad(sky, ((0, 0), (0, 0), (8, 8))))
    assert not labeled.depth.valid[:, :16].any()
    weights = LabelWeights(labeled).geometry()
    assert (weights[labeled.motion.sky] == 1).all()
    assert not weights[:, 80:].any()


def test_models_sky_does_not_cover_an_object():
    truth = scene.tiny("orbit")
    ids = np.zeros(truth.shape, np.int32)
    ids[:, :4, :4] = 1
    depth = RawDepth(
        z=truth.depth.z, valid=truth.depth.valid, metric=False, source="made", sky=np.ones(truth.shape, bool)
    )

    clip = truth.with_(raw_depth=depth, instances=Instances(ids=ids, classes=["bird"], source="made"))
    mask, _ = find_sky(clip, workspace(clip))

    np.testing.assert_array_equal(mask, ids == 0)


def test_models_sigma_only_lowers_the_confidence_and_never_marks_uncertain_sky(label_with):
    sigma = np.zeros((5, 6, 1))
    sigma[:, :, 0] = (0, np.nan, -1, 0.7, 3.1, np.inf)  # 1 / (1 + 3.1 / 0.1) is 1/32

    plain = label_with()
    labeled = label_with(z_sigma=sigma)

    np.testing.assert_array_equal(labeled.depth.confidence[:, :48], plain.depth.confidence[:, :48])
    weights = LabelWeights(labeled)
    assert weights.depth()[:, 48:64].max() == 0.25
    assert not weights.depth()[:, 80:].any()
    np.testing.assert_array_equal(weights.is_surface, LabelWeights(plain).is_surface)


@pytest.mark.parametrize("option", ["flow.kind=dis", "flow.kind=sea_raft", "flow={kind: external, command: [driver]}"])
def test_new_flow_chaining_version_changes_the_cache_key_of_every_flow_model(option, monkeypatch):
    recipe = annotate_recipe("light", [option])
    before = recipe.plan.keys()
    monkeypatch.setattr("worldreel.annotate.annotator.CHAINING_VERSION", CHAINING_VERSION + 1)
    assert recipe.plan.keys()["flow"] != before["flow"]
