"""Dynamic Replica: half floats in PNGs, PyTorch3D's cameras, flow of double width."""

import gzip
import json
from pathlib import Path

import numpy as np
import pytest
import torch

from tests.support import labeling
from tests.support.miniatures import drawing, imported
from tests.support.miniatures import dynamic_replica as miniature
from worldreel.annotate.datasets import reading
from worldreel.annotate.datasets.importing import selfcheck
from worldreel.annotate.datasets.readers.dynamic_replica import DynamicReplica, convert_pytorch3d_camera
from worldreel.shared.errors import InputError

LEFT = DynamicReplica(cameras=("left",))


@pytest.mark.parametrize("format_", ["ndc_isotropic", "ndc_norm_image_bounds"])
def test_dynamic_replica_import_matches_the_ground_truth_in_both_intrinsics_formats(
    tmp_path: Path, format_: str
) -> None:
    miniature.write(tmp_path, format_=format_)
    truth = drawing.true()

    clip = imported.clip(LEFT, tmp_path, 30.0)

    assert imported.point_error_mm(clip, truth) < 5
    assert imported.pose_error(clip, truth) < 1e-5
    np.testing.assert_allclose(clip.cameras.intrinsics, truth.clip.cameras.intrinsics, rtol=1e-9)
    assert not clip.depth.valid[:, 0, :4].any()
    np.testing.assert_array_equal(clip.motion.dynamic, truth.clip.motion.dynamic)


def test_dynamic_replica_flow_matches_the_ground_truth_and_masked_pixels_are_uncertain(tmp_path: Path) -> None:
    miniature.write(tmp_path)
    truth = drawing.true()

    clip = imported.clip(LEFT, tmp_path, 30.0)
    valid = clip.flow.uncertainty == 0

    assert not valid[:, 5:8, 5:8].any()
    assert valid.mean() > 0.99
    assert imported.flow_error_px(clip, truth, valid) < 0.01
    assert np.abs(clip.flow.backward - truth.clip.flow.backward)[:, 10:].max() < 0.01


def test_converted_camera_projects_a_point_to_the_same_pixel_as_the_pytorch3d_formula() -> None:
    truth = drawing.true()
    view = miniature.viewpoint(truth, 2, "ndc_isotropic")
    world_from_cam, (fx, fy, cx, cy) = convert_pytorch3d_camera("", view, drawing.HEIGHT, drawing.WIDTH)
    point = truth.p_world[2, 10, 20]

    x, y, z = point @ np.array(view["R"]) + np.array(view["T"])
    half = np.array([drawing.WIDTH, drawing.HEIGHT]) / 2
    ndc = np.array(view["focal_length"]) * (x, y) / z + np.array(view["principal_point"])
    on_screen = half - ndc * half.min()
    p_cam = np.linalg.inv(world_from_cam) @ np.append(point, 1)

    np.testing.assert_allclose([fx * p_cam[0] / p_cam[2] + cx, fy * p_cam[1] / p_cam[2] + cy], on_screen, atol=1e-9)
    np.testing.assert_allclose(on_screen, (20.5, 10.5), atol=1e-6)


def test_scene_flow_derived_from_dynamic_replica_flow_and_depth_matches_the_ground_truth(tmp_path: Path) -> None:
    miniature.write(tmp_path, tracks=False)
    truth = drawing.true()

    clip = imported.clip(LEFT, tmp_path, 30.0)

    labeled = labeling.label(clip)

    assert labeled.motion.scene_flow_valid[labeled.motion.dynamic[:-1]].mean() > 0.2
    assert imported.scene_flow_error_mm(labeled, truth) < 25

    error = np.linalg.norm(labeled.motion.scene_flow - truth.clip.motion.scene_flow, axis=-1)
    assert 1000 * np.median(error[labeled.motion.scene_flow_valid & labeled.motion.dynamic[:-1]]) < 8


def test_a_static_object_with_an_instance_id_is_not_dynamic(tmp_path: Path) -> None:
    """The room's left third has an instance number but is not in the mask of people and animals."""
    miniature.write(tmp_path, kind="static")
    clip = imported.clip(LEFT, tmp_path, 30.0)

    assert set(np.unique(clip.motion.instances)) == {0, 1}


def test_dynamic_replica_lists_each_stereo_camera_as_a_scene(tmp_path: Path) -> None:
    folder = miniature.write(tmp_path)
    uris = list(DynamicReplica().scenes(str(tmp_path)))

    assert uris == [f"{folder}/000001-3_obj_left", f"{folder}/000001-3_obj_right"]
    assert list(DynamicReplica().scenes(str(folder))) == uris
    assert DynamicReplica().open(uris[1]).tracks(np.arange(3)) is None


def test_dynamic_replica_annotation_file_is_cached_until_it_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The real file has 145,200 frames, and takes seconds to read."""
    miniature.write(tmp_path)
    reads = []
    read = reading.stream_gzipped_json_list
    monkeypatch.setattr(reading, "stream_gzipped_json_list", lambda uri: reads.append(uri) or read(uri))
    uris = list(DynamicReplica().scenes(str(tmp_path)))

    assert [len(DynamicReplica().open(uri).facts.shots[0]) for uri in uris] == [drawing.FRAMES] * 2
    assert len(reads) == 1

    index = next(tmp_path.rglob("*.jgz"))
    frames = [frame for frame in json.loads(gzip.decompress(index.read_bytes())) if frame["frame_number"] != 4]
    drawing.jgz(index, frames)
    assert [len(DynamicReplica().open(uri).facts.shots[0]) for uri in uris] == [drawing.FRAMES - 1] * 2


def test_flow_with_swapped_u_and_v_is_rejected_with_its_error_in_pixels(tmp_path: Path) -> None:
    folder = miniature.write(tmp_path)
    truth = drawing.true()
    for t in range(4):
        swapped = np.concatenate((truth.clip.flow.forward[t, ..., 1], truth.clip.flow.forward[t, ..., 0]), axis=1)
        path = folder / f"000001-3_obj_left/flow_forward/000001-3_obj_left-{t:04d}.png"
        drawing.image(path, drawing.half_bits(swapped))

    with pytest.raises(InputError, match=r"flow is \d\.\d+ px away from the rigid flow of its depth and cameras"):
        selfcheck.check_scene(imported.only_scene(LEFT, tmp_path))


def test_track_files_with_arbitrary_pickled_objects_are_rejected(tmp_path: Path) -> None:
    folder = miniature.write(tmp_path)
    path = folder / "000001-3_obj_left/trajectories/000001-3_obj_left-0000.pth"
    torch.save({"traj_3d_world": Path("x")}, path)

    with pytest.raises(InputError, match=r"0000.pth: cannot be read as tracks without running code from the file"):
        selfcheck.check_scene(imported.only_scene(LEFT, tmp_path))


def test_dynamic_replica_tracks_match_the_ground_truth_in_the_first_camera_frame(tmp_path: Path) -> None:
    miniature.write(tmp_path)
    truth = drawing.true()

    clip = imported.clip(LEFT, tmp_path, 30.0)

    assert imported.track_error_mm(clip, truth) < 0.01

    _, visible, _ = drawing.tracks(truth)
    np.testing.assert_array_equal(clip.tracks.visible, visible[:, visible.any(0)])


def test_dynamic_replica_reads_tracks_saved_as_numpy_arrays(tmp_path: Path) -> None:
    folder = miniature.write(tmp_path)
    for path in (folder / "000001-3_obj_left/trajectories").iterdir():
        tensors = torch.load(path, weights_only=True)
        torch.save({name: value.numpy() for name, value in tensors.items()}, path)

    assert imported.clip(LEFT, tmp_path, 30.0).scores["selfcheck_tracks"] < 0.005
