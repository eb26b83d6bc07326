"""Labels that are exported and imported again are never trusted more than before."""

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from tests.pipelines.export.test_round_trip import export
from tests.support.labeled_videos import annotate, ground_truth, only_clip
from tests.support.miniatures import imported
from worldreel.annotate.datasets.readers.capture import Capture
from worldreel.annotate.joining.result import Piece
from worldreel.pipelines.export.shots.shot import Shot, World
from worldreel.pipelines.sources.imports.exports import ExportRecords
from worldreel.shared import shards
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.errors import InputError
from worldreel.shared.label_files import open_labels
from worldreel.shared.label_files.stated_origins import NAMES, StatedOrigins
from worldreel.shared.origin import Origin

GUESSED = StatedOrigins(focal_source="prior", focal_rel_ci=0.3, has_measured_depth=False)
MEASURED = StatedOrigins(focal_source="given", has_measured_depth=True)


def with_guesses() -> AnnotatedClip:
    """Returns a clip with poses in measured meters, a guessed focal length, and a network's depth."""
    clip = ground_truth()
    cameras = replace(clip.cameras, focal_source="prior", focal_rel_ci=0.3, degenerate="focal_weak")
    depth = replace(clip.depth, origin=Origin.ESTIMATED)
    return clip.with_(cameras=cameras, depth=depth, scores={"is_scale_guessed": 0.0})


@pytest.mark.slow
def test_guesses_stay_guesses_in_an_npz_file_without_its_record(tmp_path: Path) -> None:
    export(with_guesses(), "npz", tmp_path)
    (tmp_path / "alone").mkdir()
    next(tmp_path.glob("to/*.npz")).rename(tmp_path / "alone/a.npz")

    annotate(f"npz:{tmp_path / 'alone'}", tmp_path / "again")

    clip = only_clip(tmp_path / "again")
    assert (clip.cameras.focal_source, clip.cameras.focal_rel_ci) == ("prior", 0.3)
    assert "focal_weak" in clip.cameras.flags
    assert (clip.origins.cameras, clip.origins.depth, clip.depth.scale_source) == ("imported", "estimated", "measured")


@pytest.mark.parametrize(("make_clip", "expected"), [(with_guesses, GUESSED), (ground_truth, MEASURED)])
@pytest.mark.parametrize(("name", "label_file"), [("vipe", "pose/*.npz"), ("realestate10k", "pose_files/*.txt")])
def test_label_file_has_its_origins_in_the_record(tmp_path: Path, name, label_file, make_clip, expected) -> None:
    export(make_clip(), name, tmp_path)

    assert ExportRecords().find(str(next(tmp_path.glob(f"to/{label_file}")))).origins == expected


@pytest.mark.parametrize("name", ["nerfstudio", "colmap"])
@pytest.mark.parametrize(
    ("make_clip", "expected"),
    [(with_guesses, ("prior", 0.3, "estimated")), (ground_truth, ("given", None, "imported"))],
)
def test_exported_capture_is_no_ground_truth(tmp_path: Path, name, make_clip, expected) -> None:
    export(make_clip(), name, tmp_path)

    facts = imported.only_scene(Capture(), tmp_path / "to").facts

    assert facts.metric
    assert not facts.is_measured
    assert (facts.focal_source, facts.focal_rel_ci, facts.depth_origin) == expected


def test_export_of_an_earlier_release_vouches_for_nothing(tmp_path: Path) -> None:
    export(ground_truth(), "nerfstudio", tmp_path)
    (path,) = tmp_path.glob("to/exported/*.json")
    (sequence,) = json.loads(path.read_text())["sequences"]
    path.write_text(json.dumps({"sequences": [{key: value for key, value in sequence.items() if key not in NAMES}]}))

    facts = imported.only_scene(Capture(), tmp_path / "to").facts

    assert (facts.focal_source, facts.depth_origin) == ("network", "estimated")


@pytest.mark.parametrize(
    ("name", "value"),
    [("focal_source", "known"), ("focal_rel_ci", np.nan), ("has_measured_depth", "no"), ("degenerate", 1)],
)
def test_wrong_statement_in_a_label_file_is_refused(tmp_path: Path, name: str, value: object) -> None:
    cameras = ground_truth().cameras
    np.savez(tmp_path / "a.npz", poses=cameras.world_from_cam, intrinsics=cameras.intrinsics, **{name: value})

    with pytest.raises(InputError, match=f"a.npz: `{name}` is"):
        open_labels(str(tmp_path / "a.npz"))


def with_lost_tracking() -> AnnotatedClip:
    clip = ground_truth()
    return clip.with_(cameras=replace(clip.cameras, degenerate="low_parallax,tracking_lost"))


@pytest.mark.slow
@pytest.mark.parametrize(("name", "source"), [("npz", "npz"), ("nerfstudio", "capture")])
def test_lost_tracking_is_still_known_after_an_import(tmp_path: Path, name: str, source: str) -> None:
    export(with_lost_tracking(), name, tmp_path)

    annotate(f"{source}:{tmp_path / 'to'}", tmp_path / "again")

    assert "tracking_lost" in only_clip(tmp_path / "again").cameras.flags


@pytest.mark.parametrize(("excluded", "expected"), [((), None), (("cameras",), "tracking_lost")])
def test_frames_beside_a_break_are_exported_without_its_flag(excluded: tuple[str, ...], expected: str | None) -> None:
    clip = with_lost_tracking()
    trusted = [label for label in ("video", "flow", "cameras", "depth", "dynamic") if label not in excluded]
    row = shards.index_row(clip) | {"keep": False, "kept_frames": [{"first": 0, "last": 2}], "trusted": trusted}

    assert Shot.of_clip(row, lambda row, parts: clip.cut(0, 2)).origins.degenerate == expected


def test_record_of_an_earlier_release_gives_the_flags_of_its_clips() -> None:
    clips = [{"degenerate": None}, {"degenerate": "planar,depth_ambiguous"}]

    assert StatedOrigins.of_record("a.json", {"clips": clips}).degenerate == "depth_ambiguous"


def test_shot_states_the_least_certain_focal_length_of_its_clips() -> None:
    clips = {"a": ground_truth().with_(id="a"), "b": with_guesses().with_(id="b")}
    rows = [shards.index_row(clip) for clip in clips.values()]
    world = World(rows=rows, piece=Piece(clips=range(2)), read=lambda row, parts: clips[row["clip_id"]])

    assert Shot(world=world, rows=rows).origins == GUESSED
