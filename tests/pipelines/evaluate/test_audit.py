"""Labels made wrong in one way each: the audit finds the clip, names the cause, and repairs what can be repaired."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from pipelines.evaluate.audit import diagnose, run
from pipelines.evaluate.thresholds import edits
from shared import shards
from tests.support import scene
from tests.support.wrong_labels import ERRORS, true_clip


def test_overlays_and_confidence_are_cut_with_the_frames() -> None:
    true = scene.tiny("orbit", frames=run.FRAMES + 2)
    confidence = np.random.default_rng(0).random(true.shape, np.float32)
    clip = true.with_(overlay=confidence > 0.99, depth=replace(true.depth, confidence=confidence))
    reduced, shifted = run._reduce(clip), edits.shift_labels(clip, 1)
    np.testing.assert_array_equal(reduced.depth.confidence > 0.99, reduced.overlay)
    np.testing.assert_array_equal(shifted.depth.confidence, confidence[:-1])
    np.testing.assert_array_equal(shifted.overlay, clip.overlay[1:])
    np.testing.assert_array_equal(shifted.motion.instances, clip.motion.instances[:-1])


def test_true_labels_are_sound() -> None:
    result = run.examine(true_clip())
    assert result.verdict == "sound"
    assert result.agreement > 0.8


@pytest.mark.parametrize("cause", ERRORS)
def test_the_cause_is_named(cause: str) -> None:
    result = run.examine(ERRORS[cause](true_clip()))
    assert [finding.cause.partition(":")[0] for finding in result.findings] == [cause]


def test_a_mend_holds_for_all_frames_of_a_long_clip() -> None:
    """Only the first ones are looked at."""
    clip = scene.clip("lateral", frames=17, height=96, width=128, focal=120.0)
    assert clip.depth is not None
    wrong = edits.scale_depth(clip, np.where(np.arange(17) >= 6, 1.1, 1.0))
    repaired = diagnose.apply_repairs(wrong, run.examine(wrong).findings)
    np.testing.assert_allclose(repaired.depth.z, clip.depth.z, rtol=0.02)


def test_a_caption_that_frames_contradict_is_of_another_clip() -> None:
    clip = true_clip()
    assert clip.cameras is not None
    right = clip.cameras.world_from_cam[-1, 0, 3] > 0
    true, false = ("right", "left") if right else ("left", "right")
    assert run.examine(replace(clip, caption=f"a street; the camera slowly pans to the {true}")).verdict == "sound"
    result = run.examine(replace(clip, caption=f"a street; the camera slowly pans to the {false}"))
    assert [finding.cause for finding in result.findings] == ["caption: it is of another clip"]


def test_a_run_is_audited_repaired_and_shown(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    clip = true_clip()
    clips = [clip, replace(ERRORS["focal length"](clip), id="long"), replace(ERRORS["motion mask"](clip), id="mask")]
    items = [(clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip)) for clip in clips]
    shards.write_shard(str(tmp_path / "out" / "shards"), "a", items)
    report, repaired = str(tmp_path / "report"), str(tmp_path / "repaired")
    summary = run.audit(str(tmp_path / "out"), report, repair=repaired, workers=1)
    assert dict(summary.outcome) == {"pass": 1, "fail": 2}
    assert "1 sound, 0 doubtful, 2 wrong" in capsys.readouterr().out
    assert "Focal length: 1.2" in Path(report, "report", "index.html").read_text()
    whole = {repaired.id: repaired for repaired in shards.read_clips(repaired)}
    assert set(whole) == {clip.id, "long"}  # nobody knows the right mask
    focal = whole["long"].cameras.intrinsics[0, 0]
    assert focal == pytest.approx(clip.cameras.intrinsics[0, 0], rel=0.04)
    before = [path.stat().st_mtime_ns for path in Path(report, "shards").iterdir()]
    run.audit(str(tmp_path / "out"), report, repair=repaired, workers=1)
    assert [path.stat().st_mtime_ns for path in Path(report, "shards").iterdir()] == before
