"""The dry run predicts the frames that `annotate` will cut, although their rate depends on the motion."""

from pathlib import Path

import cv2
import numpy as np
import pytest

from tests.support import videos
from worldreel.annotate.ingest.cut import screen_and_cut
from worldreel.pipelines import recipes
from worldreel.pipelines.annotate import clip_counts
from worldreel.pipelines.sources import Entry
from worldreel.shared import video

RECIPE = recipes.annotate_recipe("embedded", ["cut.frames=17", "cut.height=96", "cut.width=128"])


def write_pan(path: Path, speed_px: int) -> str:
    """Writes three seconds at 24 fps of a pan over a texture."""
    noise = np.random.default_rng(0).integers(30, 226, (12, 16 + 9 * speed_px, 3), np.uint8)
    texture = cv2.resize(noise, None, fx=8, fy=8, interpolation=cv2.INTER_CUBIC)
    frames = (np.ascontiguousarray(texture[:, speed_px * number :][:, :128]) for number in range(72))
    return videos.write(path, frames)


def cut_frames(uri: str) -> int:
    return sum(
        len(span.frames) for span in screen_and_cut(video.probe(uri), RECIPE.cut, RECIPE.screen) if not span.reason
    )


@pytest.mark.slow
@pytest.mark.parametrize("limit", [{}, {"_CUT_SECONDS": 1.5}, {"_CUT_VIDEOS": 1}], ids=["short", "long", "many"])
def test_fast_motion_multiplies_the_predicted_frames_as_it_does_the_real_ones(
    limit: dict[str, float], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in limit.items():
        monkeypatch.setattr(clip_counts, name, value)
    slow, fast = write_pan(tmp_path / "slow.mp4", 1), write_pan(tmp_path / "fast.mp4", 14)
    real_frames = {uri: cut_frames(uri) for uri in (slow, fast)}
    assert real_frames[fast] > 2 * real_frames[slow] > 0

    for uri, frames in real_frames.items():
        entries = [Entry(uri=str(tmp_path / "missing.mp4")), Entry(uri=uri), Entry(uri=uri)]
        assert [count.frames for count in clip_counts.predict(entries, RECIPE).by_video] == [0, frames, frames]


def test_videos_that_give_no_clip_say_nothing_against_the_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(clip_counts, "_CUT_VIDEOS", 1)
    dark = videos.write(tmp_path / "dark.mp4", np.zeros((72, 96, 128, 3), np.uint8))
    pan = write_pan(tmp_path / "pan.mp4", 1)

    prediction = clip_counts.predict([Entry(uri=dark), Entry(uri=pan)], RECIPE)

    assert [count.frames for count in prediction.by_video] == [0, cut_frames(pan)]
