"""A pan is not taken for travel, and a trajectory does not fall apart unnoticed."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pytest
from pyarrow import parquet
from scipy.spatial.transform import Rotation

from tests.support import cards, scene
from tests.support.curation import ALL, curate_recipe
from tests.support.labeling import label
from tests.support.wrong_labels import write_run
from worldreel.annotate.cameras.geometry import keyframes
from worldreel.annotate.cameras.solver import search
from worldreel.annotate.flow.dis import Dis, DisFlow
from worldreel.annotate.flow.workspace import Workspace
from worldreel.curate import measure, select
from worldreel.shared.clip import AnnotatedClip, Cameras, RawDepth
from worldreel.shared.shards import kept

pytestmark = pytest.mark.slow

NUM_FRAMES, HEIGHT, WIDTH = 9, 160, 256
FOCAL_PX = 700.0
WALL = np.full((NUM_FRAMES, HEIGHT, WIDTH), 5, np.float32)
ROCK_BEFORE_FOREST = WALL * np.where(np.abs(np.arange(HEIGHT) - HEIGHT / 2) < 40, 1, 3).astype(np.float32)[:, None]


def texture() -> np.ndarray:
    rng = np.random.default_rng(0)
    octaves = [cv2.resize(rng.normal(size=(n, n, 3)), (600, 600), interpolation=cv2.INTER_CUBIC) for n in (20, 60, 150)]
    return (128 + 22 * sum(octaves)).clip(0, 255).astype(np.uint8)


def film(*, pan_deg: float = 0, magnification: float = 1, slide_px: float = 0) -> np.ndarray:
    """Renders a long lens's view of a texture. The magnification may be a zoom, or a step toward a wall."""
    image = texture()
    frames = []
    for share in np.linspace(-0.5, 0.5, NUM_FRAMES):
        focal_px = FOCAL_PX * magnification**share
        frame_from_ray = np.array([[focal_px, 0, WIDTH / 2], [0, focal_px, HEIGHT / 2], [0, 0, 1]])
        image_from_ray = np.array([[FOCAL_PX, 0, 300 + share * slide_px], [0, FOCAL_PX, 300], [0, 0, 1]])
        rotation = Rotation.from_euler("y", share * pan_deg, degrees=True).as_matrix()
        homography = frame_from_ray @ rotation @ np.linalg.inv(image_from_ray)
        frames.append(cv2.warpPerspective(image, homography, (WIDTH, HEIGHT), flags=cv2.INTER_CUBIC))
    return np.stack(frames)


def estimate_cameras(rgb: np.ndarray, network_z: np.ndarray | None = None) -> Cameras:
    raw = None if network_z is None else RawDepth(z=network_z, valid=network_z > 0, metric=False, source="network")
    clip = AnnotatedClip(id="clip", rgb=rgb, fps=8.0, source="rendered", frames=np.arange(len(rgb)), raw_depth=raw)
    return label(clip, until="camera_flags").cameras


@pytest.mark.parametrize("network_z", [None, ROCK_BEFORE_FOREST], ids=["flow alone", "with a network"])
def test_a_pan_with_a_slight_zoom_has_no_translation(network_z: np.ndarray | None) -> None:
    cameras = estimate_cameras(film(pan_deg=6, magnification=1.06), network_z)

    assert not cameras.world_from_cam[:, :3, 3].any()
    assert cameras.intrinsics[-1, 0] / cameras.intrinsics[0, 0] == pytest.approx(1.06, abs=0.01)


@pytest.mark.parametrize("network_z", [None, WALL], ids=["flow alone", "with a network"])
def test_motion_toward_a_real_wall_is_not_mistaken_for_a_zoom(network_z: np.ndarray | None) -> None:
    cameras = estimate_cameras(film(magnification=1.06), network_z)

    assert cameras.world_from_cam[-1, 2, 3] > 0
    assert "tracking_lost" not in cameras.flags


def test_a_slight_zoom_has_no_translation_if_the_network_sees_no_wall() -> None:
    cameras = estimate_cameras(film(magnification=1.06), ROCK_BEFORE_FOREST)

    assert not cameras.world_from_cam[:, :3, 3].any()


def test_motion_along_a_real_wall_is_not_mistaken_for_a_pan() -> None:
    cameras = estimate_cameras(film(slide_px=70), WALL)

    assert cameras.world_from_cam[-1, 0, 3] > 0


def test_a_long_fast_clip_has_keyframes_that_overlap() -> None:
    image = texture()
    rgb = np.stack([image[:48, left : left + 64] for left in range(0, 480, 4)])

    keys = keyframes.choose(Workspace(rgb, DisFlow(Dis())).pairs)

    assert np.diff(keys).max() <= 2


def test_jump_to_an_unrelated_view_is_flagged_as_lost_tracking() -> None:
    room = scene.recorded("lateral", frames=9, height=120, width=160, focal=150.0).rgb

    cameras = estimate_cameras(np.concatenate((room, 255 - room[:, ::-1])))

    assert "tracking_lost" in cameras.flags


def test_jump_during_a_pan_is_flagged_as_lost_tracking() -> None:
    pan = film(pan_deg=6)

    cameras = estimate_cameras(np.concatenate((pan, 255 - pan[:, ::-1])))

    assert {"rotation_only", "tracking_lost"} <= set(cameras.flags)


def curate_only_cameras(clip: AnnotatedClip, folder: Path) -> dict[str, Any]:
    """Curates a clip by the flags of its cameras alone, and returns its row of the selection."""
    scores = {name: score for name, score in measure.scores(clip).items() if name.startswith("is_tracking_lost")}
    out = write_run(folder, clip.with_(scores=scores))
    select.curate(out, curate_recipe(ALL, []))
    (row,) = parquet.read_table(f"{out}/selection.parquet").to_pylist()
    return row


def test_cameras_are_excluded_if_tracking_was_lost_at_an_unknown_place(tmp_path: Path) -> None:
    clip = scene.tiny("lateral")

    row = curate_only_cameras(clip.with_(cameras=replace(clip.cameras, degenerate="tracking_lost")), tmp_path)

    assert row["reasons"] == ["degenerate: is_tracking_lost is 1, above 0"]
    assert (row["keep"], row["trusted_frames"]["cameras"], "flow" in row["trusted"]) == (False, [], True)


def test_no_sample_spans_lost_tracking_and_both_sides_keep_their_cameras(tmp_path: Path) -> None:
    room = scene.recorded("lateral", frames=13, height=72, width=96, focal=90.0).rgb
    rgb = np.concatenate((room, 255 - room[1:, ::-1]))
    frames = 100 + 3 * np.arange(len(rgb))
    clip = label(AnnotatedClip(id="clip", rgb=rgb, fps=8.0, source="rendered", frames=frames), until="camera_flags")

    row = curate_only_cameras(clip, tmp_path)

    assert kept.windows(row, (("cameras",),), 9, partial_clips=True) == [(0, 8), (16, 24)]
    assert kept.windows(row, ((),), 13, partial_clips=False) == []
    published = clip.cut(16, 24).with_(scores=clip.scores)
    assert measure.scores(published)["is_tracking_lost"] == 0


def test_traveling_camera_is_flagged_if_near_and_far_may_be_swapped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(search, "resolve_mirror", lambda problem, solution, focal: (solution, True))

    assert "depth_ambiguous" in estimate_cameras(cards.sidestep().rgb).flags
