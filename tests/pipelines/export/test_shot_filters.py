"""A shot is solved from all its clips, and the user's filters choose frames afterwards."""

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import parquet

from tests.pipelines.export.test_updates import (  # noqa: F401
    NON_COMMERCIAL,
    Clips,
    clips,
    correct,
    export,
    exported_files,
    fresh_files,
    listed_names,
    store,
)
from tests.support import living, shot
from tests.support.command import terminal_output
from worldreel import read_shots
from worldreel.annotate.joining import solve
from worldreel.pipelines.export import shots
from worldreel.shared import shards
from worldreel.shared.errors import InputError

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("with_cached_work")]

SHOTS = "--format=realestate10k --shot --size=stored"
KEPT = f"{SHOTS} --kept"


def keep_of_middle_clip(*kept_frames: dict[str, int]) -> None:
    """Curates the dataset so that the outer clips are kept, and of `clip1` only these frame ranges."""
    living.curate("out", min_frames=5, duplicates=None)
    table = parquet.read_table("out/selection.parquet")
    rows = table.to_pylist()
    for row in rows:
        row |= {"keep": True, "weight": 1.0}
        if row["clip_id"] == "clip1":
            row |= {"keep": False, "partial_weight": 1.0, "kept_frames": list(kept_frames)}
    parquet.write_table(pa.Table.from_pylist(rows, table.schema), "out/selection.parquet")


def test_read_shots_gives_every_frame_its_true_pose_and_depth() -> None:
    (whole,) = read_shots("out")

    truth = shot.ground_truth()
    frames = list(whole.frames())
    assert [frame.source_frame for frame in frames] == whole.source_frames.tolist() == list(range(shot.FRAMES))
    assert np.array_equal([frame.world_from_cam for frame in frames], whole.world_from_cam)
    assert whole.world_from_cam == pytest.approx(truth.cameras.world_from_cam, abs=0.03)
    assert [np.median(frame.depth) for frame in frames] == pytest.approx(np.median(truth.depth.z, (1, 2)), rel=0.01)


def test_read_shots_refuses_kept_before_curation_at_once() -> None:
    with pytest.raises(InputError, match="curate"):
        read_shots("out", kept=True)


@pytest.mark.parametrize(
    ("kept_frames", "expected"),
    [
        ([], [range(5), range(10, 15)]),
        ([{"first": 2, "last": 4}], [range(5), range(7, 15)]),
        ([{"first": 0, "last": 2}], [range(8), range(10, 15)]),
    ],
)
def test_dropping_frames_from_a_shot_does_not_change_the_poses_or_scene_flow_of_the_rest(
    kept_frames: list[dict], expected: list[range]
) -> None:
    keep_of_middle_clip(*kept_frames)
    (whole,) = read_shots("out", kept=False)
    whole_clips = {clip.id: clip for clip in whole.clips()}

    parts = list(read_shots("out"))

    assert [part.source_frames.tolist() for part in parts] == [list(frames) for frames in expected]
    for part in parts:
        assert part.world == whole.world
        assert np.array_equal(part.world_from_cam, whole.world_from_cam[part.source_frames])
        for clip in part.clips(["motion"]):
            scene_flow = whole_clips[clip.id].motion.scene_flow[clip.frames[:-1] % shot.CLIP_FRAMES]
            np.testing.assert_allclose(clip.motion.scene_flow, scene_flow, atol=1e-4)


def test_shot_export_is_updated_if_a_filtered_out_clip_gets_new_labels(clips: Clips) -> None:  # noqa: F811
    """The middle clip is not exported, but it is still used to align the cameras of its neighbors."""
    keep_of_middle_clip()
    export(KEPT)
    before = exported_files()
    assert listed_names() == ["clip0", "clip2"]
    assert "2 already there" in export(KEPT)

    store([clips[0], clips[1].with_(depth=replace(clips[1].depth, z=1.2 * clips[1].depth.z)), clips[2]])
    keep_of_middle_clip()
    export(KEPT)

    assert before != exported_files() == fresh_files(KEPT)


def test_shot_export_fails_and_keeps_its_files_if_a_filtered_out_clips_shard_is_missing(clips: Clips) -> None:  # noqa: F811
    """That clip is not exported, but it is still needed to solve the shot's cameras."""
    store(clips[:1])
    item = (clips[1].id, shards.encode(clips[1], shards.Store()), shards.index_row(clips[1]))
    shards.write_shard("out/shards", "b-00", [item])
    living.correct_index(Path("out"), "b-00", {"clip1": {"caption": "a room"}})  # this gives the folder a record
    keep_of_middle_clip()
    export(KEPT)
    before = exported_files()
    Path("out/shards/b-00.tar").unlink()

    assert "a shard or its index is missing" in export(KEPT, code=1)
    assert exported_files() == before


def test_commercial_shot_export_does_not_use_a_non_commercial_clip_to_align_the_others() -> None:
    correct("clip1", licence=NON_COMMERCIAL)

    export(f"{SHOTS} --commercial")

    assert listed_names() == ["clip0", "clip2"]
    assert not living.files_with("clip1", Path("to"))


def test_a_new_version_of_the_solve_outdates_exported_shots(monkeypatch: pytest.MonkeyPatch) -> None:
    export(SHOTS)
    monkeypatch.setattr(shots, "VERSION", "later")

    assert "Exported 3 clips" in export(SHOTS)


def test_camera_solver_warnings_reach_the_export_the_viewer_and_the_python_api(monkeypatch: pytest.MonkeyPatch) -> None:
    warning = "tracking was lost after frame 7"
    solve_shot = solve.solve_shot
    monkeypatch.setattr(solve, "solve_shot", lambda *args: iter([replace(*solve_shot(*args), warnings=[warning])]))

    assert warning in export(SHOTS)
    assert warning in terminal_output("look", "out", "--shot")
    with pytest.warns(UserWarning, match=warning):
        assert warning in next(read_shots("out")).notes


def test_vipe_does_not_suggest_joining_a_joined_shot() -> None:
    output = export("--format=vipe --shot --size=stored")

    assert "GEN3C needs 121" in output
    assert "export with --shot" not in output


def test_the_reason_for_a_new_piece_reaches_the_export_the_viewer_and_the_python_api(clips: Clips) -> None:  # noqa: F811
    keep_of_middle_clip({"first": 2, "last": 4})
    reason = "a new piece begins at frame 7, because frames 5 to 6 were not kept"
    assert reason in list(read_shots("out", kept=True))[1].notes[0]
    assert reason in export(KEPT)
    assert reason in export(KEPT), "also if the files are up to date"

    store([clips[0], clips[2]])
    assert "frames 5 to 9 are in no clip" in terminal_output("look", "out", "--shot")


def test_a_shot_that_changes_its_rate_is_exported_at_the_mean_rate_with_its_times(clips: Clips) -> None:  # noqa: F811
    store([clips[0].with_(fps=10.0), clips[1].with_(fps=5.0)])

    printed = export(SHOTS)

    (path,) = Path().glob("*/exported/*.json")
    (sequence,) = json.loads(path.read_text())["sequences"]
    assert sequence["fps"] == pytest.approx(9 / 1.3, abs=0.001)
    assert np.diff(sequence["seconds"]) == pytest.approx([0.1] * 5 + [0.2] * 4)
    assert "lists their times as `seconds`" in printed
    assert "unevenly spaced" in terminal_output("export", "out", "clip0", "--shot", "--size=stored", "--to=one")
