"""Tests the reader of Kubric's TFRecords, on a file from tensorflow-datasets and on damaged or incomplete records."""

from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from tests.support.miniatures import imported
from tests.support.miniatures.independent import movi
from tests.support.miniatures.independent.world import World
from worldreel.annotate.datasets import tfrecord
from worldreel.annotate.datasets.importing import selfcheck
from worldreel.annotate.datasets.readers import kubric_records
from worldreel.annotate.datasets.readers.kubric import Kubric
from worldreel.shared.errors import InputError

GOLDEN = Path(__file__).parents[2] / "golden"
WORLD = World(num_frames=4, width=32, height=24, focal=27.0, ceiling=True)
"""What tests/golden/make_movi.py gave to tensorflow-datasets."""


@pytest.fixture
def golden() -> str:
    (uri,) = Kubric().scenes(str(GOLDEN))
    return uri


def test_kubric_record_written_by_tensorflow_datasets_is_imported_with_true_labels(golden: str) -> None:
    scene = Kubric().open(golden)
    scores = selfcheck.check_scene(scene)

    assert scores["selfcheck_reprojection"] < 1e-4
    assert scores["selfcheck_half_pixel_px"] == 0
    assert scores["selfcheck_flow_px"] < 1e-3

    clip = imported.clip(Kubric(), GOLDEN, 12.0, scene, frames=4, height=24, width=32)
    first_from_world = WORLD.cam_from_world[0]
    np.testing.assert_array_equal(clip.rgb, WORLD.rgb)
    assert np.abs(clip.cameras.world_from_cam - first_from_world @ WORLD.world_from_cam).max() < 1e-6
    assert np.abs(clip.cameras.intrinsics - WORLD.intrinsics).max() < 1e-5

    true_points = WORLD.points @ first_from_world[:3, :3].T + first_from_world[:3, 3]
    assert clip.depth.valid.all()
    assert 1000 * np.linalg.norm(clip.pointmap() - true_points, axis=-1).max() < 0.06
    np.testing.assert_array_equal(clip.motion.instances, WORLD.ids)
    np.testing.assert_array_equal(clip.motion.dynamic, WORLD.dynamic)
    for t in range(3):
        true_flow, _, visible, true_scene_flow = WORLD.flow(t, t + 1)
        true_backward_flow, _, visible_backward, _ = WORLD.flow(t + 1, t)
        assert np.abs(clip.flow.forward[t] - true_flow)[visible].max() < 1e-3
        assert np.abs(clip.flow.backward[t] - true_backward_flow)[visible_backward].max() < 1e-3
        error_m = np.abs(clip.motion.scene_flow[t] - true_scene_flow @ first_from_world[:3, :3].T)
        assert 1000 * error_m[WORLD.dynamic[t]].max() < 0.02


def test_tfrecord_test_writer_produces_the_same_features_as_tensorflow_datasets(golden: str) -> None:
    """Images are only counted, as their compression differs. The sign of a quaternion depends on the machine."""
    shard = golden.rpartition("/")[0]
    example = tfrecord.Example(tfrecord.read_record(shard, 0), "the golden record")

    for name, values in movi.features(WORLD).items():
        if name.startswith("instances/bboxes"):
            assert name in example
        elif isinstance(values, list):
            assert len(example.byte_strings(name)) == len(values)
        else:
            golden_values = (example.floats if values.dtype.kind == "f" else example.integers)(name)
            if name.endswith("quaternions"):
                golden_values, values = (
                    quaternions.reshape(-1, 4, 1) * quaternions.reshape(-1, 1, 4)
                    for quaternions in (golden_values, values)
                )
            np.testing.assert_array_equal(golden_values, values, err_msg=name)


def test_tfrecord_integers_round_trip_and_uint16_overflow_is_rejected() -> None:
    values = np.array([0, 1, 127, 128, 300, 16383, 16384, 65535, 2**21, 2**40, 2**63 - 1, -1, -(2**63)])
    example = tfrecord.Example(movi.example({"a": values}), "here")

    np.testing.assert_array_equal(example.integers("a"), values)
    with pytest.raises(InputError, match="here: feature a holds numbers of more than 16 bits"):
        example.uint16s("a")


@pytest.mark.parametrize(("values", "message"), [(b"\x10\x01", "holds no values"), (b"\x0a\x7f", "is damaged")])
def test_malformed_tfrecord_feature_raises_an_error_that_names_it(values: bytes, message: str) -> None:
    feature = b"\x0a\x01a\x12" + bytes([len(values) + 2, 0x1A, len(values)]) + values
    data = bytes([0x0A, len(feature) + 2, 0x0A, len(feature)]) + feature

    with pytest.raises(InputError, match=f"here: feature a {message}"):
        tfrecord.Example(data, "here").integers("a")


def test_kubric_lists_one_scene_per_tfrecord_record_and_ignores_other_files(tmp_path: Path) -> None:
    """A truncated record is listed too, and fails only when it is opened."""
    shard = movi.write(tmp_path, WORLD, records=3)
    (shard.parent / f"{shard.name}_.gstmp").write_bytes(b"half a download")
    (shard.parent / "instances-category.labels.txt").write_text("Bag\n")
    truncated_shard = shard.with_name("movi_e-validation.tfrecord-00000-of-00002")
    truncated_shard.write_bytes(shard.read_bytes()[:-9])
    uris = list(Kubric().scenes(str(tmp_path)))

    assert uris == [f"{file}/{number}" for file in (shard, truncated_shard) for number in range(3)]
    assert [uri for uri in uris if Kubric(only=("*-train.*",)).takes(str(tmp_path), uri)] == uris[:3]
    assert Kubric().open(uris[4]).frame(0).rgb.shape == (24, 32, 3)
    with pytest.raises(
        InputError, match=r"validation\.tfrecord-00000-of-00002: record 2 is truncated, found \d+ of its \d+ bytes"
    ):
        Kubric().open(uris[5])


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda data: data[:-2], r"record 1 is truncated, found \d+ of its \d+ bytes"),
        (lambda data: data[: len(data) // 2 + 6], "record 1 is truncated, its header has 6 of 12 bytes"),
        (lambda data: data[:-9] + b"?" + data[-8:], "record 1 fails its checksum"),
        (lambda data: data[: len(data) // 2] + b"\1" + data[len(data) // 2 + 1 :], "the length of record 1 fails"),
        (lambda data: data[: len(data) // 2] + movi.record(b"no message"), r"record 1: is not a tf\.train\.Example"),
        (lambda data: data[: len(data) // 2], "has no record 1"),
    ],
)
def test_damaged_tfrecord_record_is_rejected_while_the_previous_record_stays_readable(
    damage: Callable[[bytes], bytes], message: str, tmp_path: Path
) -> None:
    shard = movi.write(tmp_path, WORLD, records=2)
    shard.write_bytes(damage(shard.read_bytes()))

    assert Kubric().open(f"{shard}/0").facts.height == 24
    assert [uri for uri in Kubric().scenes(str(tmp_path)) if uri.endswith("/1")] == (
        [] if message == "has no record 1" else [f"{shard}/1"]
    )
    with pytest.raises(InputError, match=rf"movi_e-train\.tfrecord-00000-of-00001.*{message}"):
        Kubric().open(f"{shard}/1")


def _without(name: str) -> movi.Change:
    return lambda features: features.__delitem__(name)


def _with(name: str, value: movi.Feature) -> movi.Change:
    return lambda features: features.update({name: value})


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (_without("video"), "has no feature video"),
        (_without("depth"), "has no feature depth"),
        (_without("camera/positions"), "has no feature camera/positions"),
        (_without("camera/focal_length"), "has no feature camera/focal_length"),
        (_without("metadata/depth_range"), "has no feature metadata/depth_range"),
        (_without("metadata/forward_flow_range"), "has no feature metadata/forward_flow_range"),
        (_with("depth", np.zeros(3, np.float32)), "feature depth holds float32, expected bytes"),
        (_with("forward_flow", np.zeros(3, np.float32)), "feature forward_flow holds float32, expected int64"),
        (
            _with("forward_flow", np.zeros(9, int)),
            r"forward_flow has 9 values, expected 6144 \(4 frames of 32 x 24\)",
        ),
        (_with("forward_flow", np.full(6144, 65536)), "forward_flow holds numbers of more than 16 bits"),
        (_with("depth", [b"PNG"] * 3), "depth has 3 values, expected 4"),
        (_with("segmentations", [b"PNG"] * 3), "segmentations has 3 values, expected 4"),
        (_with("camera/quaternions", np.zeros(15, np.float32)), "camera/quaternions has 15 values, expected 16"),
        (_with("camera/quaternions", np.full(16, 2, np.float32)), "a quaternion is not of unit length"),
        (_with("instances/quaternions", np.zeros(15, np.float32)), "instances/quaternions has 15 values, expected 48"),
        (_with("video", [b"no image"] * 4), "frame 0: cannot be decoded as an image"),
    ],
)
def test_kubric_record_with_a_missing_or_malformed_feature_is_rejected(
    change: movi.Change, message: str, tmp_path: Path
) -> None:
    shard = movi.write(tmp_path, WORLD, change=change)
    with pytest.raises(InputError, match=rf"movi_e-train\.tfrecord-00000-of-00001: record 0.*{message}"):
        Kubric().open(f"{shard}/0")


@pytest.mark.parametrize(
    ("image", "message"),
    [
        (np.zeros((24, 32, 1), np.uint8), r"depth 0 is uint8 \(24, 32\), expected uint16"),
        (np.zeros((12, 16, 1), np.uint16), r"depth 0 is uint16 \(12, 16\), expected uint16 \(24, 32\)"),
    ],
)
def test_kubric_depth_with_the_wrong_bit_depth_or_size_is_rejected(
    image: np.ndarray, message: str, tmp_path: Path
) -> None:
    shard = movi.write(tmp_path, WORLD, change=_with("depth", [movi.png(image)] * 4))
    with pytest.raises(InputError, match=f"record 0: {message}"):
        selfcheck.check_scene(Kubric().open(f"{shard}/0"))


def test_kubric_depth_is_rejected_if_the_sky_makes_its_quantization_too_coarse(tmp_path: Path) -> None:
    """With Blender's sky at 1e10 m, all near points get one depth, which a fixed camera would not reveal."""
    shard = movi.write(tmp_path, World(num_frames=2, width=32, height=24, focal=27.0), sky_m=1e10)
    with pytest.raises(InputError, match=r"its 16-bit depth ranges from \d.* to 1e\+10 m"):
        Kubric().open(f"{shard}/0").frame(0)


def test_kubric_record_without_flow_objects_or_masks_still_provides_depth(tmp_path: Path) -> None:
    def change(features: dict[str, movi.Feature]) -> None:
        for name in list(features):
            if name.startswith(("forward", "backward", "instances", "segmentations")):
                del features[name]

    shard = movi.write(tmp_path, WORLD, change=change)
    scene = Kubric().open(f"{shard}/0")

    assert scene.flow(0, 1) is None
    assert scene.scene_flow(0, 1, scene.frame(0)) is None
    assert scene.frame(3).z.all()
    assert scene.facts.fps == 12
    assert Kubric(fps=24).open(f"{shard}/0").facts.fps == 24


@pytest.mark.parametrize("direction", [1, -1])
def test_kubric_reads_flow_in_one_direction_if_the_other_is_missing(direction: int, tmp_path: Path) -> None:
    def change(features: dict[str, movi.Feature]) -> None:
        missing = "backward" if direction == 1 else "forward"
        del features[f"{missing}_flow"], features[f"metadata/{missing}_flow_range"]

    scene = Kubric().open(f"{movi.write(tmp_path, WORLD, change=change)}/0")
    true_flow, _, visible, _ = WORLD.flow(1, 1 + direction)

    assert np.abs(scene.flow(1, 1 + direction).values - true_flow)[visible].max() < 1e-3
    assert scene.flow(1, 1 - direction) is None


def test_kubric_reader_does_not_keep_the_raw_record_in_memory(tmp_path: Path) -> None:
    """The raw record is large, because it has normals, and flow as 64-bit integers."""
    shard = movi.write(tmp_path, WORLD, change=_with("normal", [bytes(1000)] * 4))
    record = kubric_records.MoviRecord(f"{shard}/0")

    assert not any(isinstance(value, (memoryview, tfrecord.Example)) for value in vars(record).values())
