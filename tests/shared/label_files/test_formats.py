"""Each label format, written by independent code and read again."""

import io
import re
import struct

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

from tests.support import label_writers as writers
from tests.support.label_samples import (
    ALL,
    COUNT,
    DENSE_FORMATS,
    DEPTH,
    HEIGHT,
    INTRINSICS,
    MASKS,
    POSES,
    RGB,
    SECONDS,
    SIZE,
    TEXT_FORMATS,
    WIDTH,
    open_labels,
    replace_members,
    write_export,
    write_labels,
)
from worldreel.shared import files, label_files
from worldreel.shared.errors import InputError, UnreadInput
from worldreel.shared.files import npz
from worldreel.shared.label_files import text_formats


@pytest.mark.parametrize("label_format", DENSE_FORMATS + TEXT_FORMATS)
def test_every_format_gives_camera_to_world_poses_whatever_the_file_is_called(tmp_path, label_format):
    labels = open_labels(write_labels(label_format, tmp_path).rename(tmp_path / "cameras.dat"))

    assert labels.format == label_format
    assert_allclose(labels.poses_at(ALL), POSES, atol=1e-6)


@pytest.mark.parametrize("label_format", [*DENSE_FORMATS, "realestate10k"])
def test_intrinsics_follow_the_resolution_of_the_video(tmp_path, label_format):
    labels = open_labels(write_labels(label_format, tmp_path))
    assert_allclose(labels.intrinsics_at([2], (3 * HEIGHT, 3 * WIDTH)), [3 * INTRINSICS])


@pytest.mark.parametrize("label_format", TEXT_FORMATS)
def test_times_are_in_seconds(tmp_path, label_format):
    assert_allclose(open_labels(write_labels(label_format, tmp_path)).seconds, SECONDS, atol=1e-6)


@pytest.mark.parametrize("label_format", DENSE_FORMATS)
def test_depth_of_some_frames_keeps_its_values(tmp_path, label_format):
    depth = open_labels(write_labels(label_format, tmp_path)).read_depth([4, 1, 1], fit=lambda z: z[::2])
    assert_array_equal(depth, DEPTH[[4, 1, 1], ::2])


@pytest.mark.parametrize("label_format", DENSE_FORMATS)
def test_depth_can_be_left_out(tmp_path, label_format):
    assert not open_labels(write_labels(label_format, tmp_path), with_depth=False).has_depth


@pytest.mark.parametrize(
    ("label_format", "expected"), [("vipe", [100, 0]), ("megasam", [0, 0]), ("depth_anything_3", [100, 1000])]
)
def test_imported_depth_is_zero_where_it_is_invalid_or_at_the_tools_clamp_limit(tmp_path, label_format, expected):
    depth = DEPTH.copy()
    depth[0, 0, :6] = 100, 1000, 0, -1, np.nan, np.inf

    labels = open_labels(write_labels(label_format, tmp_path, depth=depth))

    assert labels.read_depth([0])[0, 0, :6].tolist() == [*expected, 0, 0, 0, 0]


def test_megasam_import_accounts_for_its_crop_at_the_right_and_bottom(tmp_path):
    # MegaSaM resizes 1920 x 1080 to 591 x 332, and crops that to 584 x 328.
    intrinsics = np.array([1500, 1500, 960, 540]) * np.tile((591 / 1920, 332 / 1080), 2)
    depth = np.ones((1, 328, 584))
    labels = open_labels(writers.write_megasam(tmp_path / "a.npz", POSES[:1], intrinsics, depth, RGB))

    assert_allclose(labels.intrinsics_at([0], (1080, 1920)), [[1500, 1500, 960, 540]], rtol=1e-6)
    assert_allclose(labels.window((1080, 1920)), (0, 0, 1897.26, 1066.99), atol=0.01)
    assert labels.window((328, 584)) == (0, 0, 584, 328)


def test_depth_anything_stretches_its_images_over_the_whole_video(tmp_path):
    path = writers.write_da3(tmp_path / "a.npz", POSES[:1], (420, 420, 252, 140), np.ones((1, 280, 504)))
    assert_allclose(open_labels(path).intrinsics_at([0], (1080, 1920)), [[1600, 1620, 960, 540]])


@pytest.mark.parametrize("label_format", DENSE_FORMATS)
def test_a_rotated_video_is_refused(tmp_path, label_format):
    with pytest.raises(InputError, match="another aspect ratio"):
        open_labels(write_labels(label_format, tmp_path)).window((WIDTH, HEIGHT))


@pytest.mark.parametrize("depth", [None, DEPTH[:, ::2, ::2]], ids=["no depth", "shrunk depth"])
def test_the_principal_point_gives_the_image_size_if_the_depth_does_not(tmp_path, depth):
    assert open_labels(writers.write_vipe(tmp_path, "a", POSES, INTRINSICS, depth=depth)).size == SIZE


def test_vipe_masks_become_named_instances_and_sky(tmp_path):
    path = write_labels("vipe", tmp_path)
    (tmp_path / "mask/a.txt").write_bytes("\ufeff3: sky\r\n# checked\r\n\r\n7\tRed car\r\n".encode())

    instances = open_labels(path).read_instances(ALL)

    assert instances.classes == ["red car"]
    assert_array_equal(instances.ids, MASKS == 7)
    assert_array_equal(instances.sky, MASKS == 3)


def test_vipe_frames_without_a_pose_or_without_depth_are_left_out(tmp_path):
    path = writers.write_vipe(tmp_path, "a", POSES, INTRINSICS, depth=DEPTH[:5], inds=[0, 1, 4, 5, 7, 8])
    labels = open_labels(path)

    match = label_files.match_frames(labels, np.arange(9) / 24)

    assert match.frames.tolist() == [0, 1, 4, 5, 7]
    assert "lacks the depth or the mask of 1 of its frames" in match.note
    assert_array_equal(labels.read_depth(match.positions[np.isin(match.frames, (4, 7))]), DEPTH[[2, 4]])


def test_vipe_wide_angle_cameras_become_pinholes_with_a_score(tmp_path):
    labels = open_labels(writers.write_vipe(tmp_path, "a", POSES, (60, 60, 20, 12, 0.5), model="MEI"))

    assert_allclose(labels.intrinsics_at([0], SIZE), [[40, 40, 20, 12]])
    assert labels.scores["lens_distortion_px"] > 1


@pytest.mark.parametrize("has_model_file", [True, False])
def test_vipe_panoramas_are_refused(tmp_path, has_model_file):
    path = writers.write_vipe(tmp_path, "a", POSES, np.zeros(4), model="PANORAMA")
    if not has_model_file:
        (tmp_path / "intrinsics/a_camera.txt").unlink()

    with pytest.raises(InputError, match=r"intrinsics/a.* is a panorama"):
        open_labels(path)


def test_one_unreadable_vipe_depth_map_warns_and_reads_as_zeros(tmp_path):
    path = write_labels("vipe", tmp_path)
    replace_members(tmp_path / "depth/a.zip", {"00000.exr": b""})

    with pytest.warns(UnreadInput, match=r"00000\.exr"):
        depth = open_labels(path).read_depth(ALL)

    assert not depth[0].any()
    assert_array_equal(depth[1:], DEPTH[1:])


def test_many_unreadable_depth_maps_are_refused(tmp_path):
    path = write_labels("vipe", tmp_path)
    truncated = writers.encode_exr(DEPTH[0])[:-200]
    replace_members(tmp_path / "depth/a.zip", {"00002.exr": truncated, "00003.exr": truncated})

    with pytest.raises(InputError, match=r"a\.zip: 00003\.exr is a damaged"):
        open_labels(path).read_depth(ALL)


def test_a_broken_symlink_to_vipe_depth_is_an_error(tmp_path):
    path = write_labels("vipe", tmp_path)
    (tmp_path / "depth/a.zip").unlink()
    (tmp_path / "depth/a.zip").symlink_to(tmp_path / "unmounted.zip")

    with pytest.raises(InputError, match="is a link to"):
        open_labels(path)


def test_all_files_of_a_vipe_result_belong_to_its_pose_file(tmp_path):
    path = write_labels("vipe", tmp_path)
    assert set(label_files.files_of(str(path))) == {str(file) for file in tmp_path.glob("*/*")}


def test_an_export_keeps_its_caption_rate_and_scale(tmp_path):
    labels = open_labels(write_export(tmp_path, prompt="Ein Bär", fps=12.5, metric=True, scale_source="checked"))
    assert (labels.caption, labels.fps, labels.metric, labels.scale_source) == ("Ein Bär", 12.5, True, "checked")


def test_an_export_with_only_zeros_has_no_depth(tmp_path):
    assert not open_labels(write_export(tmp_path, depth=0 * DEPTH)).has_depth


def test_one_value_at_the_end_of_a_large_array_is_not_overlooked(tmp_path):
    np.savez(tmp_path / "a.npz", depth=np.arange(100_000) == 99_999)
    with npz.open_npz(str(tmp_path / "a.npz")) as arrays:
        assert not arrays.has_only_zeros("depth")


def test_npz_import_groups_dynamic_pixels_without_an_id_into_one_instance(tmp_path):
    path = write_export(tmp_path, instances=MASKS * (MASKS == 7), masks=MASKS != 3, sky=MASKS == 3)

    instances = open_labels(path).read_instances(ALL)

    assert_array_equal(instances.ids, (MASKS == 7) + 2 * (MASKS == 0))
    assert_array_equal(instances.sky, MASKS == 3)


@pytest.mark.parametrize(("name", "cause"), [("depth", "has depth but no cameras"), ("poses", "holds poses")])
def test_an_npz_without_cameras_is_refused(tmp_path, name, cause):
    np.savez(tmp_path / "a.npz", **{name: DEPTH})
    with pytest.raises(InputError, match=cause):
        open_labels(tmp_path / "a.npz")


@pytest.mark.parametrize("label_format", [*DENSE_FORMATS, "realestate10k"])
@pytest.mark.parametrize(("factor", "cause"), [(1.1, "not a rotation"), (-1, "reflection"), (np.nan, "not finite")])
def test_poses_that_are_not_rigid_are_refused(tmp_path, label_format, factor, cause):
    poses = POSES.copy()
    poses[3, :3, 0] *= factor
    path = write_labels(label_format, tmp_path, poses)

    with pytest.raises(InputError, match=f"{path.name}: .*{cause}"):
        open_labels(path)


@pytest.mark.parametrize(
    ("first_line", "cause"),
    [
        ("0 0 0 0 1 2 3 4", "has the length"),
        ("0 nan 0 0 0 0 0 1", "not finite"),
        ("0 0 0 ? 0 0 0 1", "line 1"),
        ("#DIV/0!,0,0,0,0,0,0,1", "line 1"),
        ("n/a 0 0 0 0 0 0 1", "line 1"),
    ],
)
def test_a_bad_tum_pose_is_refused_instead_of_skipped(tmp_path, first_line, cause):
    (tmp_path / "a.txt").write_text(f"{first_line}\n1 0 0 0 0 0 0 1\n")
    with pytest.raises(InputError, match=cause):
        open_labels(tmp_path / "a.txt")


def test_npz_array_whose_header_claims_a_huge_shape_is_rejected(tmp_path):
    header = io.BytesIO()
    shape = (COUNT, 900_000, 900_000)
    np.lib.format.write_array_header_1_0(header, {"descr": "<f4", "fortran_order": False, "shape": shape})
    path = write_labels("megasam", tmp_path)
    replace_members(path, {"cam_c2w.npy": header.getvalue()})

    with pytest.raises(InputError, match=r"`cam_c2w` announces the shape \(6, 900000, 900000\), but holds 0 bytes"):
        open_labels(path)


@pytest.mark.parametrize("frame", [0, 4])
def test_exr_depth_map_whose_header_claims_a_huge_size_is_rejected(tmp_path, frame):
    path = write_labels("vipe", tmp_path)
    window = struct.pack("<4i", 0, 0, WIDTH - 1, HEIGHT - 1)
    image = writers.encode_exr(DEPTH[0]).replace(window, struct.pack("<4i", 0, 0, 89_999, 89_999))
    replace_members(tmp_path / "depth/a.zip", {f"{frame:05d}.exr": image})

    with pytest.raises(InputError, match="announces 90000 x 90000 pixels"):
        open_labels(path).read_depth(ALL)


@pytest.mark.parametrize("frame", [0, 4])
def test_png_mask_whose_header_claims_a_huge_size_is_rejected(tmp_path, frame):
    path = write_labels("vipe", tmp_path)
    image = writers.encode_png(MASKS[0]).replace(struct.pack(">2I", WIDTH, HEIGHT), struct.pack(">2I", 30_000, 30_000))
    replace_members(tmp_path / "mask/a.zip", {f"{frame:05d}.png": image})

    with pytest.raises(InputError, match="announces 30000 x 30000 pixels"):
        open_labels(path).read_instances(ALL)


def test_pickled_arrays_are_refused(tmp_path):
    with pytest.raises(InputError, match="`prompt` holds pickled objects"):
        open_labels(write_export(tmp_path, prompt=np.array({}, object)))


TEXT_VARIANTS = {
    "Windows": lambda text: "\ufeff" + text.replace("\n", "\r\n"),
    "carriage returns": lambda text: text.replace("\n", "\r"),
    "tabs": lambda text: text.replace(" ", "\t"),
    "commas": lambda text: text.replace(" ", ","),
    "decimal commas": lambda text: text.replace(" ", ";").replace(".", ","),
    "comments": lambda text: "# note\n" * 30 + text.replace("\n", " # note\n\n"),
    "a spreadsheet": lambda text: re.sub(r"(-?[\d.]+)", r'"\1"', text).replace(" ", ",") + ",,,,\n",
    "no title": lambda text: text.partition("\n")[2],
    "a path as the title": lambda text: "/data/2024 trip/01.mp4\n" + text.partition("\n")[2],
}


@pytest.mark.parametrize("label_format", TEXT_FORMATS)
@pytest.mark.parametrize("variant", TEXT_VARIANTS)
def test_pose_text_parser_accepts_other_delimiters_line_endings_and_headers(tmp_path, label_format, variant):
    path = write_labels(label_format, tmp_path)
    text = TEXT_VARIANTS[variant](path.read_text())
    path.write_bytes(text.encode())

    assert text_formats.text_format(text) == label_format
    assert_allclose(open_labels(path).world_from_cam, POSES, atol=1e-6)


@pytest.mark.parametrize("text", ["1 0 0 0 0 1 0 0 0 0 1 0 0 0 0 1\n", "1 0 0 0\n0 1 0 0\n0 0 1 0\n0 0 0 1\n"])
def test_poses_in_unsupported_text_formats_are_still_recognized_as_poses(text):
    assert label_files.is_pose_text(text)
    assert text_formats.text_format(text) is None


@pytest.mark.parametrize(
    "text",
    ["", "1984", "3, 2, 1, 0", "A child counts 1 2 3 4 5 6 7 8", "A dancer counts:\n1 2 3 4 5 6 7 8\nShe turns."],
)
def test_captions_with_numbers_are_not_mistaken_for_poses(text):
    assert not label_files.is_pose_text(text)


@pytest.mark.slow
@pytest.mark.bucket
@pytest.mark.parametrize("label_format", ["vipe", "megasam"])
def test_only_the_depth_of_one_clip_is_fetched_from_a_bucket(tmp_path, bucket, monkeypatch, label_format):
    depth = np.random.default_rng(0).uniform(1, 9, (100, 120, 200)).astype(np.float16)
    path = write_labels(label_format, tmp_path, np.tile(np.eye(4), (100, 1, 1)), depth)
    for file in tmp_path.rglob("a*.*"):
        files.write_whole(f"{bucket}/{file.relative_to(tmp_path)}", file.read_bytes())
    fetched_parts = []
    read_part = files.reading._read_part

    def read_and_record(*arguments):
        fetched_parts.append(read_part(*arguments))
        return fetched_parts[-1]

    monkeypatch.setattr(files.reading, "_read_part", read_and_record)
    labels = label_files.open_labels(f"{bucket}/{path.relative_to(tmp_path)}")

    assert_array_equal(labels.read_depth(np.arange(80, 85)), depth[80:85])
    assert 0 < sum(map(len, fetched_parts)) < depth.nbytes / 5


def test_a_camera_path_may_have_a_header_with_many_numbers(tmp_path):
    path = tmp_path / "path.txt"
    path.write_text("camera 640 480 500 500 320 240\n0 0.8 1.0 0.5 0.5 0 0 1 0 0 0 0 1 0 0 0 0 1 0\n")

    assert text_formats.read_realestate10k_rows(str(path)).shape == (1, 19)


@pytest.mark.parametrize("center", [(18.5, 11.1), (19.5, 11.0), (20.7, 12.4)])
@pytest.mark.parametrize("pixel_ratio", [1, 0.5], ids=["pixels of the frames", "pixels of the depth"])
def test_an_off_center_principal_point_is_kept_if_depth_is_smaller_than_the_frames(tmp_path, center, pixel_ratio):
    intrinsics = np.array([36, 34, *center])
    path = write_export(tmp_path, intrinsics=pixel_ratio * intrinsics, depth=DEPTH[:, ::2, ::2], video=RGB)

    assert_allclose(open_labels(path).intrinsics_at([0], SIZE), [intrinsics])


@pytest.mark.parametrize("center", [(18.5, 11.1), (19.5, 11.0), (4.9, 3.2)])
def test_intrinsics_for_an_unknown_image_size_are_refused(tmp_path, center):
    with pytest.raises(InputError, match="seem to be for another size"):
        open_labels(write_export(tmp_path, intrinsics=[36, 34, *center], depth=DEPTH[:, ::2, ::2])).window((72, 120))


def test_labels_are_read_from_a_file_whose_frames_are_unusable(tmp_path):
    assert open_labels(write_export(tmp_path, video=RGB.astype(np.float32))).size == SIZE


def test_the_principal_point_of_a_cropped_image_is_kept(tmp_path):
    labels = open_labels(write_export(tmp_path, intrinsics=[36, 34, 9, 10], video=RGB))

    assert_allclose(labels.intrinsics_at([0], SIZE), [[36, 34, 9, 10]])


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ((900, 900, 631.3, 377.1), (900, 900, 631.3, 377.1)),
        ((900, 900, 624, 351), (900, 900, 624, 351)),
        ((450, 450, 320, 180), (900, 900, 640, 360)),
        ((787.5, 787.5, 560, 315), (900, 900, 640, 360)),
        ((900, 880, 640, 352), (900, 900, 640, 360)),
    ],
)
def test_intrinsics_without_images_are_in_pixels_of_the_video_unless_it_was_resized(tmp_path, given, expected):
    np.savez(tmp_path / "a.npz", poses=POSES, intrinsics=given)

    assert_allclose(open_labels(tmp_path / "a.npz").intrinsics_at([0], (720, 1280)), [expected])


def test_a_calibration_for_another_size_than_the_videos_is_refused(tmp_path):
    np.savez(tmp_path / "a.npz", poses=POSES, intrinsics=(450, 450, 315.3, 178.1))

    with pytest.raises(InputError, match="seem to be for another size"):
        open_labels(tmp_path / "a.npz").window((720, 1280))


@pytest.mark.parametrize(
    ("given", "expected"),
    [((45, 45, 24.7, 15.9), (45, 45, 24.7, 15.9)), ((36, 36, 12, 12), (45, 45, 15, 15))],
    ids=["pixels of the video", "a crop in pixels of the depth"],
)
def test_intrinsics_are_kept_if_depth_is_a_little_smaller_than_a_separate_video(tmp_path, given, expected):
    np.savez(tmp_path / "a.npz", poses=POSES, intrinsics=given, depth=DEPTH)

    assert_allclose(open_labels(tmp_path / "a.npz").intrinsics_at([0], (30, 50)), [expected])


@pytest.mark.parametrize("center", [(99.7, 59.9), (98.2, 63.4)])
def test_a_calibration_of_the_video_is_kept_beside_much_smaller_depth(tmp_path, center):
    labels = open_labels(write_export(tmp_path, intrinsics=(180, 180, *center)))

    assert_allclose(labels.intrinsics_at([0], (120, 200)), [(180, 180, *center)])


def test_a_crop_stays_in_pixels_of_the_depth_unless_the_video_fits_clearly_better(tmp_path):
    intrinsics = np.array((36, 36, 23.6, 12))
    labels = open_labels(write_export(tmp_path, intrinsics=intrinsics))

    assert_allclose(labels.intrinsics_at([0], (27, 45)), [45 / 40 * intrinsics])


@pytest.mark.parametrize("center", [(22.5, 13.5), (22.3, 13.7)])
def test_a_calibration_of_the_video_is_kept_beside_depth_of_almost_its_size(tmp_path, center):
    labels = open_labels(write_export(tmp_path, intrinsics=(40, 40, *center)))

    assert_allclose(labels.intrinsics_at([0], (27, 45)), [(40, 40, *center)])
