"""`worldreel evaluate calibrate`: verdicts on errors that labels have, against the truth in another run."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from tests.support import scene
from tests.support.command import refusal, worldreel
from worldreel.curate import measure
from worldreel.curate.config import CurateRecipe
from worldreel.pipelines.evaluate.thresholds.run import compare_with_truth
from worldreel.shared import shards
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.errors import InputError
from worldreel.shared.shards import codecs


def write_scored_clips(folder: Path, clips: list[AnnotatedClip], clips_per_shard: int) -> str:
    scored = [replace(clip, scores=measure.scores(clip)) for clip in clips]
    items = [(clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip)) for clip in scored]
    for start in range(0, len(items), clips_per_shard):
        shards.write_shard(str(folder / "shards"), f"x-{start:06d}", items[start : start + clips_per_shard])
    return str(folder)


@pytest.mark.slow
def test_calibration_report_counts_the_label_errors_that_curation_catches_and_misses(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """One clip is right, one has an empty motion mask (caught), and one has bent depth with a fixed camera (missed)."""
    truth = [
        replace(scene.clip(kind, frames=9, height=72, width=96, focal=90.0), source=f"{kind}.mp4")
        for kind in ("orbit", "many_moving", "static")
    ]
    unmarked = truth[1].with_(motion=replace(truth[1].motion, dynamic=np.zeros_like(truth[1].motion.dynamic)))
    bend = np.where(truth[2].motion.dynamic, 1, np.linspace(0.5, 2, 96, dtype=np.float32))  # scene flow still fits
    bent = truth[2].with_(depth=replace(truth[2].depth, z=truth[2].depth.z * bend))
    estimated = write_scored_clips(tmp_path / "made", [truth[0], unmarked, bent], 2)
    to = tmp_path / "page.md"

    page = compare_with_truth(estimated, write_scored_clips(tmp_path / "true", truth, 3), CurateRecipe(), str(to))

    assert "| all | 3 | 1 | 2 | 1 of 2 | 1 of 1 |" in page
    assert "| masks | dynamic.iou below 0.5 | 1 | 1 |" in page
    assert "| depth | static_depth.abs_rel above 0.1 | 1 | 0 |" in page
    assert f"calibrate {estimated} --truth" in page
    assert to.read_text() == page
    printed = "".join(capsys.readouterr())
    assert printed.index("total of 3") < printed.index("# Verdicts and the ground truth")


@pytest.mark.slow
def test_calibrate_compares_curation_with_ground_truth_files_and_counts_held_out_clips_apart(tmp_path: Path) -> None:
    """One clip is right, one has drifting depth, and one has depth that is bent where no check can see it."""
    factors = {"orbit": 1, "dolly": np.linspace(1, 2, 9)[:, None, None], "static": np.linspace(0.5, 2, 64)}
    clips = []
    for kind, factor in factors.items():
        true = scene.tiny(kind, frames=9)
        folder = tmp_path / "data" / kind
        folder.mkdir(parents=True)
        (folder / "video.mp4").write_bytes(codecs.encode_rgb(true.rgb, 8.0))
        np.savez(folder / "truth.npz", frames=true.frames, depth=true.depth.z, dynamic=true.motion.dynamic)
        z = np.where(true.motion.dynamic & (kind == "static"), true.depth.z, true.depth.z * factor)
        depth = replace(true.depth, z=z.astype(np.float32))
        clips.append(replace(true, depth=depth, source=str(folder / "video.mp4")))
    run = write_scored_clips(tmp_path / "run", clips, 2)

    page = worldreel("evaluate", "calibrate", run, "--filmed", tmp_path / "data", "--held-out", "sta*")

    assert "| held out | 1 | 0 | 1 | 0 of 1 | 0 of 0 | 0 of 0 | – |" in page
    assert "| others | 2 | 1 | 1 | 1 of 1 | 1 of 1 | 0 of 1 | 1 |" in page
    assert "| depth | 1 of 2 | 1 of 1 |" in page
    assert "| dynamic | 3 of 3 | 3 of 3 |" in page
    assert "need --filmed" in refusal("evaluate", "calibrate", run, "--held-out", "sta*")


@pytest.mark.parametrize("option", ["--recipe=default", "--truth=x", "--filmed=x", "--reviews=x"])
def test_calibrate_does_not_overwrite_a_users_file(tmp_path: Path, option: str) -> None:
    (to := tmp_path / "README.md").write_text("# Mine")
    assert "was not written by this command" in refusal("evaluate", "calibrate", tmp_path, option, "--to", to)
    assert to.read_text() == "# Mine"


def test_truth_of_other_clips_is_refused(tmp_path: Path) -> None:
    clips = [scene.tiny("orbit"), scene.tiny("static", frames=5)]
    estimated, truth = (write_scored_clips(tmp_path / name, [clip], 1) for name, clip in zip("ab", clips))
    with pytest.raises(InputError, match="has ground truth in"):
        compare_with_truth(estimated, truth, CurateRecipe(), None)
