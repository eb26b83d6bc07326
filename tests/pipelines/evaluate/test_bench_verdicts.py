"""The benchmark of the verdicts: reversed sequences keep their ground truth, and no recording chooses its own thresholds."""

from pathlib import Path

import numpy as np

from pipelines.evaluate.ground_truth import layouts
from shared import video
from shared.shards import codecs
from tests.benchmarks import bench_verdicts
from tests.benchmarks.bench_verdicts import Case


def test_a_reversed_sequence_has_the_ground_truth_of_its_frames(tmp_path: Path) -> None:
    folder, grays = tmp_path / "data" / "ramp", np.arange(20, 200, 20, dtype=np.uint8)
    folder.mkdir(parents=True)
    (folder / "video.mp4").write_bytes(codecs.encode_rgb(np.tile(grays[:, None, None, None], (1, 32, 32, 3)), 8.0))
    np.savez(folder / "truth.npz", depth_frames=[0, 1, 5], depth=np.tile(grays[[0, 1, 5], None, None], (1, 4, 4)))
    backwards = bench_verdicts.reverse(layouts.find(folder.parent)["ramp"])
    path = backwards.write_video(tmp_path, bench_verdicts.MAX_IMAGES)
    frames, depth = dict(video.frames(video.probe(str(path)))), backwards.ground_truth().depth
    assert list(tmp_path.glob("*.mp4")) == [tmp_path / "ramp-reversed.mp4"]
    assert list(depth) == [3, 7, 8]
    assert all(abs(frames[number].mean() - depth[number].mean()) < 3 for number in depth)


def test_a_recording_is_judged_by_the_thresholds_of_the_others() -> None:
    """Only `c` shows that an error of 0.09 is too large."""
    errors = {"a": (0.02, 0.2), "b": (0.04, 0.3), "c": (0.03, 0.09)}
    cases = [
        Case(recording=name, labels={"depth": ok}, is_right=ok, scores={"depth_held_out": error, "flow_px": 1 / error})
        for name, pair in errors.items()
        for ok, error in zip((True, False), pair)
    ]
    assert bench_verdicts.choose_thresholds(cases) == ["checks.held_out.depth_held_out.fail_above=0.0650"]
    assert "| all, each recording left out | 3 of 3 | 1 of 3 |" in bench_verdicts.report({"run": cases})
