"""`export` reports how much of the source's image it leaves out, and `--size whole` exports all of it."""

import json
from pathlib import Path

import cv2
import numpy as np
import pycolmap
import pytest

from tests.support import scene, shot
from tests.support.command import refusal, terminal_output
from worldreel.shared import video
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.shards import codecs
from worldreel.shared.source_map import SourceMap

SIZE = (72, 120)
STORED = (48, 60)
LABELED = np.s_[:, 15:105]
"""The three quarters of a source frame that the clip shows."""
LENS = np.array([90.0, 90.0, 60.0, 36.0])


@pytest.fixture(scope="module")
def truth() -> AnnotatedClip:
    return scene.clip("orbit", frames=5, height=SIZE[0], width=SIZE[1], focal=90.0)


@pytest.fixture(scope="module")
def clip(truth: AnnotatedClip, tmp_path_factory: pytest.TempPathFactory) -> AnnotatedClip:
    path = tmp_path_factory.mktemp("cropping") / "video.mp4"
    path.write_bytes(codecs.encode_rgb(truth.rgb, 8.0))
    narrow = scene.clip("orbit", frames=5, height=STORED[0], width=STORED[1], focal=60.0)
    rgb = np.stack([cv2.resize(frame[LABELED], STORED[::-1], interpolation=cv2.INTER_AREA) for frame in truth.rgb])
    return narrow.with_(id="clip", rgb=rgb, source=str(path), source_map=SourceMap.centered(SIZE, STORED))


@pytest.fixture(scope="module")
def dataset(clip: AnnotatedClip) -> Path:
    return shot.store([clip], Path(clip.source).with_name("out"))


def export(dataset: Path, to: Path, *options: str) -> str:
    return terminal_output("export", dataset, "--workers=1", "--to", to, *options)


def read_source_frame(clip: AnnotatedClip) -> np.ndarray:
    return video.read(video.probe(clip.source), np.arange(1))[0]


def read_first_image(export_folder: Path, kind: str = "images") -> np.ndarray:
    image = cv2.imread(str(export_folder / "clip" / kind / "00000.png"), cv2.IMREAD_UNCHANGED)
    return image[..., ::-1] if image.ndim == 3 else image


@pytest.mark.parametrize(
    ("options", "percent", "remedies"),
    [
        ("--format=realestate10k", 25, {"`--size whole`"}),
        ("--format=realestate10k --size=100x32", 70, {"`--size whole:100x32`", "another aspect ratio"}),
        ("--format=realestate10k --size=whole:100x30", 50, {"another aspect ratio", "WIDTHxHEIGHT"}),
        ("--format=npz --no-motion --size=stored", 25, set()),
        ("", 25, set()),
    ],
)
def test_new_and_repeated_exports_report_the_cropped_share_with_its_remedies(
    dataset: Path, tmp_path: Path, options: str, percent: int, remedies: set[str]
) -> None:
    known_remedies = ("`--size whole`", "`--size whole:100x32`", "another aspect ratio", "WIDTHxHEIGHT", "cut.height")
    for _ in range(2):
        printed = export(dataset, tmp_path, *options.split())

        assert f"\nThe frames of 1 clip leave out {percent}% of the source's image" in printed
        assert {remedy for remedy in known_remedies if remedy in printed} == remedies


@pytest.mark.parametrize("has_source_map", [True, False])
def test_whole_export_has_the_frames_and_the_camera_of_the_source(
    clip: AnnotatedClip, tmp_path: Path, has_source_map: bool
) -> None:
    dataset = shot.store([clip if has_source_map else clip.with_(source_map=None)], tmp_path / "out")

    printed = export(dataset, tmp_path / "to", "--format=colmap", "--size=whole")

    model = pycolmap.Reconstruction(str(tmp_path / "to/clip/sparse/0"))
    model.update_point_3d_errors()
    assert "leave out" not in printed
    assert np.array_equal(read_first_image(tmp_path / "to"), read_source_frame(clip))
    assert model.cameras[1].params == pytest.approx(LENS)
    assert 0 < model.compute_mean_reprojection_error() < 0.2
    columns = [seen.xy[0] for image in model.images.values() for seen in image.points2D]
    assert 15 <= min(columns) < max(columns) <= 105, "the margins have no flow to follow points with"


def test_whole_export_has_depth_and_static_pixels_only_where_the_clip_has_labels(
    dataset: Path, truth: AnnotatedClip, tmp_path: Path
) -> None:
    export(dataset, tmp_path, "--format=nerfstudio", "--size=whole")

    depth = np.load(min(tmp_path.glob("*/depth/*"))) / 1000
    is_static = read_first_image(tmp_path, "masks") > 0
    assert np.quantile(np.abs(depth / truth.depth.z[0] - 1)[LABELED], 0.8) < 0.002
    assert (is_static != truth.motion.dynamic[0])[LABELED].mean() > 0.99
    for label in (depth, is_static):
        assert np.flatnonzero(label.any(axis=0)).tolist() == list(range(15, 105))


def test_whole_export_at_a_given_size_is_cropped_only_once(dataset: Path, clip: AnnotatedClip, tmp_path: Path) -> None:
    export(dataset, tmp_path, "--format=nerfstudio", "--size=whole:60x32")

    transforms = json.loads((tmp_path / "clip/transforms.json").read_text())
    expected = cv2.resize(read_source_frame(clip), (60, 36), interpolation=cv2.INTER_AREA)[2:-2]
    assert np.array_equal(read_first_image(tmp_path), expected)
    assert [transforms[name] for name in ("fl_x", "fl_y", "cx", "cy")] == pytest.approx([45, 45, 30, 16])


def test_whole_export_without_the_video_has_the_stored_frames_and_says_so(clip: AnnotatedClip, tmp_path: Path) -> None:
    dataset = shot.store([clip.with_(source=str(tmp_path / "gone.mp4"))], tmp_path / "out")

    printed = export(dataset, tmp_path / "to", "--format=colmap", "--size=whole", "--redo")

    assert read_first_image(tmp_path / "to").shape[:2] == STORED
    assert "which was cropped for labeling. Only the source video has it" in printed


@pytest.mark.parametrize("options", [["--format=vipe"], []])
def test_formats_with_labels_at_every_pixel_refuse_the_whole_image(
    dataset: Path, tmp_path: Path, options: list[str]
) -> None:
    assert "cut.height" in refusal("export", dataset, "--size=whole", "--to", tmp_path / "to", *options)
    assert not (tmp_path / "to").exists()
