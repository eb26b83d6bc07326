"""Every path in a source folder is either used, or reported with the reason why it was skipped."""

import csv
import io
import os
import tarfile
from pathlib import Path

import cv2
import numpy as np
import pytest

from tests.support.command import worldreel
from tests.support.miniatures import drawing
from tests.support.miniatures.independent import extra_sets, paper_sets, world
from tests.support.tiers import slow_except
from tests.support.workers import quick
from tests.support.workers.threads import run_annotate
from worldreel.annotate.datasets.readers.point_odyssey import PointOdyssey
from worldreel.pipelines import sources
from worldreel.shared import shards, video
from worldreel.shared.errors import InputError

TEXTURE = np.random.default_rng(0).integers(0, 256, (6, 40, 3), dtype=np.uint8).repeat(8, 0).repeat(8, 1)


def write_frames(folder: Path, numbers: list[int], name: str = "{:04d}.png") -> list[Path]:
    paths = [folder / name.format(number) for number in numbers]
    for position, path in enumerate(paths):
        drawing.image(path, TEXTURE[:, 2 * position : 2 * position + 64])
    return paths


class Tree:
    """Writes a random folder tree, and records which of its paths should be used, fail, or be skipped."""

    def __init__(self, root: Path, seed: int) -> None:
        self.used: dict[Path, str] = {}
        """The videos that can be read, with their captions."""
        self.failed: set[Path] = set()
        self.left_out: set[Path] = set()
        self._draws = np.random.default_rng(seed)
        self._outside = root.parent / "outside"
        self._fill(root, depth=2)

    def _fill(self, folder: Path, depth: int) -> None:
        self.used[quick.video(folder / "first.mp4", 0)] = ""
        kinds = [getattr(self, name) for name in dir(self) if name.startswith("_add_")]
        for number, kind in enumerate(self._draws.choice(kinds, 6)):
            kind(folder / f"{'aZ é'[number % 4]}{number}x")
        for number in range(self._draws.integers(3) if depth else 0):
            self._fill(folder / f"sub.{number}", depth - 1)

    def _with_one_of(self, path: Path, *suffixes: str) -> Path:
        return path.with_name(path.name + self._draws.choice(suffixes))

    def _add_captioned_video(self, path: Path) -> None:
        self.used[quick.video(self._with_one_of(path, ".mp4", ".MOV"), 0)] = path.name.strip()
        self.used[quick.video(self._with_one_of(path, ".part2.mp4"), 0)] = ""
        path.with_suffix(".txt").write_text(path.name)

    def _add_bad_video(self, path: Path) -> None:
        self.failed.add(path := path.with_suffix(".mp4"))
        path.write_bytes(self._draws.bytes(100 * self._draws.integers(2)))

    def _add_link_without_target(self, path: Path) -> None:
        self.failed.add(path := self._with_one_of(path, "", ".mp4", ".2"))
        path.symlink_to(self._draws.choice([path, self._outside / "unmounted"]))

    def _add_link_to_a_folder(self, path: Path) -> None:
        path.symlink_to(quick.video(self._outside / "a.mp4", 0).parent)
        self.used[path / "a.mp4"] = ""

    def _add_link_back(self, path: Path) -> None:
        path.symlink_to(path.parent)
        self.left_out.add(path)

    def _add_other_file(self, path: Path) -> None:
        self.left_out.add(path := self._with_one_of(path, "", ".gif", ".mp4.part", ".tar", ".txt", ".jpg"))
        path.touch()

    def _add_cameras_without_images(self, path: Path) -> None:
        path.mkdir()
        self.left_out.add(path := path / "transforms.json")
        path.write_text("{}")

    def _add_own_output(self, path: Path) -> None:
        self.left_out.add(quick.video(path / "preview.mp4", 0).parent)
        for name in ("export.json", "lock"):
            (path / name).touch()

    def _add_pipe(self, path: Path) -> None:
        self.left_out.add(path := path.with_suffix(".mp4"))
        os.mkfifo(path)

    def _add_hidden_folder(self, path: Path) -> None:
        self.left_out.add(quick.video(path.with_name(f".{path.name}") / "a.mp4", 0).parent)

    def _add_frames(self, path: Path) -> None:
        write_frames(path, [1, 2, 3])
        self.used[path] = ""
        self.left_out.update(write_frames(path, [1], self._draws.choice(["cover.png", "depth_{}.png", "x{}.jpg"])))

    def _add_frames_beside_a_video(self, path: Path) -> None:
        self.left_out.update(write_frames(path.parent, [1, 2], path.name + "_{}.png"))

    def _add_frames_with_a_broken_link(self, path: Path) -> None:
        write_frames(path, [1, 2, 4])
        (path / "0003.png").symlink_to(self._outside / "unmounted")
        self.failed.add(path)

    def _add_depth(self, path: Path) -> None:
        for number in (1, 2):
            drawing.image(path / f"{number}.png", np.full((48, 64), 1000, np.uint16))
        self.left_out.add(path)


@pytest.mark.parametrize("seed", slow_except(range(12), 0, 1, 2))
def test_every_file_in_a_random_source_folder_is_used_or_reported_with_a_reason(
    tmp_path: Path, seed: int, capsys: pytest.CaptureFixture[str]
) -> None:
    tree = Tree(tmp_path / "in", seed)
    listing = sources.Listing(str(tmp_path / "in"))

    used = {}
    failed = set()
    for entry in listing:
        try:
            entry.hash_content()
            video.probe(entry.uri)
            used[Path(entry.uri)] = entry.caption
        except InputError as error:
            failed.add(Path(entry.uri) if str(error).startswith(entry.uri) else None)

    rows = list(csv.DictReader(io.StringIO(listing.left_out_table().decode())))
    assert (used, failed) == (tree.used, tree.failed)
    assert sorted(Path(row["path"]) for row in rows if row["reason"]) == sorted(tree.left_out)

    # The warnings count all skipped paths too.
    counts = [
        int(line.split(": ")[2].split()[0]) for line in capsys.readouterr().err.splitlines() if "left out" in line
    ]
    assert sum(counts) == len(tree.left_out)


@pytest.mark.slow
def test_broken_symlinks_fail_and_are_annotated_once_their_targets_exist(tmp_path: Path) -> None:
    quick.video(tmp_path / "in" / "plain.mp4", 0)
    (tmp_path / "in" / "dangling.mp4").symlink_to(tmp_path / "disk" / "x.mp4")
    (tmp_path / "in" / "disk2").symlink_to(tmp_path / "disk" / "more")

    assert run_annotate(tmp_path / "in", tmp_path / "out").failed == 2
    reasons = [reason for table in shards.iter_index(tmp_path / "out") for reason in table["reason"].to_pylist()]
    assert sum("which does not exist; mount its disk" in reason for reason in reasons) == 2

    quick.video(tmp_path / "disk" / "x.mp4", 1)
    quick.video(tmp_path / "disk" / "more" / "y.mp4", 2)
    assert run_annotate(tmp_path / "in", tmp_path / "out").annotated == 6


def test_glob_source_reports_a_broken_symlink_that_matches_a_folder_wildcard(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    quick.video(tmp_path / "disk1" / "a.mp4", 0)
    (tmp_path / "disk1" / "notes.pdf").touch()
    (tmp_path / "disk2").symlink_to(tmp_path / "unmounted")

    assert len(list(sources.entries(f"{tmp_path}/*/*.mp4"))) == 1
    (line,) = capsys.readouterr().err.splitlines()
    assert f"1 path left out ({tmp_path}/disk2): a link without a target" in line


def test_tar_source_reports_extra_videos_of_a_sample_and_samples_without_a_video(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with tarfile.open(tmp_path / "a.tar", "w") as tar:
        for name in ("1.mp4", "1.side.mp4", "2.gif"):
            tar.addfile(tarfile.TarInfo(name))

    assert len(list(sources.entries(str(tmp_path)))) == 1
    assert [line.partition("#")[2].partition(")")[0] for line in capsys.readouterr().err.splitlines()] == [
        "1.side.mp4",
        "2",
    ]


def test_dataset_listing_reports_empty_scene_folders_and_broken_symlinks(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    extra_sets.spring(tmp_path, world.World(num_frames=2, width=32, height=24))
    (scene,) = (Path(entry.uri) for entry in sources.entries(f"spring:{tmp_path}"))
    assert not capsys.readouterr().err

    (scene.parent / "half_downloaded").mkdir()
    (tmp_path / "disk2").symlink_to(tmp_path / "unmounted")

    assert len(list(sources.entries(f"spring:{tmp_path}"))) == 1
    printed = capsys.readouterr().err
    assert f"({scene.parent}/half_downloaded): holds no scene" in printed
    assert f"({tmp_path}/disk2): a link without a target" in printed


@pytest.mark.slow
def test_annotate_warns_only_once_about_ground_truth_files_missing_for_some_frames(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    extra_sets.sintel(tmp_path / "in", world.World(num_frames=10, width=64, height=48))
    for name in ("frame_0002.flo", "frame_0007.flo", "occlusions/*/frame_0001.png"):
        next(tmp_path.rglob(name)).unlink()
    recipe = quick.recipe()

    summary = run_annotate(
        f"sintel:{tmp_path / 'in'}", tmp_path / "out", recipe.changed(cut=recipe.cut.changed(fps=24))
    )

    assert summary.annotated == 2
    printed = "".join(capsys.readouterr())
    assert printed.count("alley_1: only some frames have the label `flow`") == 1


def test_source_check_announces_spot_checks_and_the_limit_on_point_tracks(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    paper_sets.point_odyssey(tmp_path, world.World(num_frames=2, width=32, height=24))
    sources.check(sources.Listing(f"pointodyssey:{tmp_path}", PointOdyssey(max_tracks=7)), writes_captions=False)
    printed = capsys.readouterr().err
    assert "checked in a few frames of each scene" in printed
    assert "at most 7 point tracks" in printed


@pytest.mark.parametrize(
    ("name", "numbers", "stretches"),
    [
        ("{:04d}.png", [*range(5), *range(10, 15)], [range(5), range(5, 10)]),
        ("{:04d}.png", [*range(0, 15, 5), *range(30, 55, 5)], [range(3, 8)]),
        ("{:.3f}.png", [1e9 + t / 30 + t % 2 / 300 for t in (0, 1, 2, 3, 4, 5, 6, 7, 8, 30, 31)], [range(5)]),
        ("{:04d}.png", [0, 1, 2, 20, 21, 22, 23, 24], [range(3, 8)]),
        ("{:04d}.png", [0, 2, 5, 7, 10], [range(5)]),
        ("20240131_{}.png", [115958, 115959, 120000, 120001, 120002], [range(5)]),
    ],
)
def test_clips_do_not_span_gaps_in_the_numbering_of_frame_files(
    tmp_path: Path, name: str, numbers: list, stretches: list[range]
) -> None:
    write_frames(tmp_path / "in", numbers, name)
    recipe = quick.recipe()
    run_annotate(tmp_path / "in", tmp_path / "out", recipe.changed(cut=recipe.cut.changed(folder_fps=8)))
    clips = sorted(shards.read_clips(tmp_path / "out"), key=lambda clip: clip.frames[0])
    assert [(clip.frames.tolist(), clip.fps) for clip in clips] == [(list(frames), 8) for frames in stretches]


@pytest.mark.parametrize("white", [1, 255, 65535])
def test_float_tiff_frames_are_scaled_to_8_bits_whatever_their_white_level(tmp_path: Path, white: int) -> None:
    for number in range(2):
        cv2.imwrite(
            str(tmp_path / f"{number}.tif"),
            TEXTURE[..., ::-1] * np.float32(white / 255),
            (cv2.IMWRITE_TIFF_COMPRESSION, 1),
        )

    np.testing.assert_array_equal(video.read(video.probe(str(tmp_path)), np.arange(1))[0], TEXTURE)


@pytest.mark.slow
def test_annotate_lists_skipped_files_in_a_csv_and_deletes_it_when_none_remain(tmp_path: Path) -> None:
    source = quick.video(tmp_path / "in" / "a.mp4", 0).parent
    dataset_folder = tmp_path / "out"
    (source / "notes.xyz").write_text("no video")

    run_annotate(source, dataset_folder)
    assert "notes.xyz" in (dataset_folder / "left_out.csv").read_text()
    assert "notes.xyz" in worldreel("status", dataset_folder)

    (source / "notes.xyz").unlink()
    run_annotate(source, dataset_folder)
    assert not (dataset_folder / "left_out.csv").exists()
