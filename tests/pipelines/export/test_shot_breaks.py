"""If a video gives several pieces, the user learns where and why."""

from collections import Counter
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from tests.pipelines.export.test_shots import clips, joined  # noqa: F401
from worldreel.pipelines.common.clip_filter import ClipFilter
from worldreel.pipelines.export import shots
from worldreel.shared import shards
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.source_map import SourceMap


@pytest.mark.parametrize(
    ("first", "middle", "reason"),
    [
        ({}, {}, None),
        ({"score.next_cut_frame": 5.0}, {}, "5, because there is a cut before frame 5"),
        ({}, {"score.next_pause_frame": 10.0}, "10, because the recording pauses before frame 10"),
        ({}, {"status": "failed", "reason": "crash"}, "10, because frames 5 to 9 failed to be labeled (crash)"),
        (
            {},
            {"status": "screened", "reason": "dark", "score.next_cut_frame": 10.0},
            "10, because frames 5 to 9 were skipped (dark); there is a cut before frame 10",
        ),
        ({}, {"licence": "CC-BY-NC-4.0"}, "10, because frames 5 to 9 are left out by --commercial"),
        ({}, {"first_frame": 3}, "3, because the clips clip0 and clip1 overlap"),
        ({}, {"first_frame": 7}, "7, because frames 5 to 6 are in no clip (the dataset does not record why"),
        ({"score.gap_seconds": 0.033}, {"first_frame": 7}, "a gap of 0.03 s"),
        ({"score.skipped_seconds": 1.0}, {"first_frame": 7}, "cut.max_clips_per_shot"),
        ({"score.frames_to_next_clip": 3.0}, {"first_frame": 7}, None),
    ],
)
def test_a_new_piece_is_explained_by_what_the_index_says(
    clips: list[AnnotatedClip],  # noqa: F811
    tmp_path: Path,
    first: dict,
    middle: dict,
    reason: str | None,
) -> None:
    items = [
        (clip.id, {"json": b"{}"}, shards.index_row(clip) | {"licence": "CC0-1.0"} | changes)
        for clip, changes in zip(clips, (first, middle, {}))
    ]
    shards.write_shard(tmp_path / "shards", "a-00", items)

    groups = shots.choose_groups(str(tmp_path), ClipFilter(commercial=True), Counter())

    is_named = [[reason in note for note in group.breaks.values()] for group in groups]
    assert is_named == ([[], [True]] if reason else [[]])


def test_a_shot_knows_of_frames_that_were_dropped_between_its_clips(clips: list[AnnotatedClip]) -> None:  # noqa: F811
    seconds = np.r_[3:8, 10:15] / 8
    mapping = SourceMap.centered(clips[0].shape[1:], clips[0].shape[1:])
    timed = [
        clip.with_(fps=8.0, source_map=replace(mapping, seconds=tuple(seconds[clip.frames]))) for clip in clips[:2]
    ]

    (whole,) = joined(timed)

    assert whole.seconds == pytest.approx(seconds - seconds[0])
    assert whole.fps == pytest.approx(8 * 9 / 11, abs=0.001)
