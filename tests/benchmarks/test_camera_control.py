"""The benchmark of camera control, on a synthetic video whose depth and cameras are exact."""

import numpy as np
import pytest

from tests.benchmarks import bench_camera_control as bench
from tests.support import scene
from worldreel.pipelines.evaluate.ground_truth import layouts
from worldreel.shared.geometry.resize import Resize
from worldreel.shared.shards import codecs
from worldreel.train.config import Size


@pytest.mark.parametrize("size", [Size(frames=9, height=32, width=48), Size(frames=49, height=96, width=64)])
def test_a_warp_with_true_depth_beats_every_baseline_at_any_size(size, tmp_path):
    clip = scene.tiny("lateral")
    fx, fy, cx, cy = clip.cameras.intrinsics[0]
    matrix = [[fx, 0, cx - 0.5], [0, fy, cy - 0.5], [0, 0, 1]]
    labels = {"world_from_cam": clip.cameras.world_from_cam, "depth": clip.depth.z}
    np.savez(tmp_path / "truth.npz", frames=clip.frames, K=matrix, **labels)
    (tmp_path / "video.mp4").write_bytes(codecs.encode_rgb(clip.rgb, clip.fps, crf=0))
    (sequence,) = layouts.find(tmp_path).values()

    # No frame range qualifies if the camera may hardly move.
    assert not list(bench.find_windows(sequence, size, max_turn_deg=90, max_move=1e-4))
    window = next(bench.find_windows(sequence, size, max_turn_deg=90, max_move=1))
    assert len(window.path) == size.frames

    z = Resize.covering(clip.shape[1:], (size.height, size.width)).nearest(clip.depth.z[0])
    true_depth_scores = bench.score(window, bench.warp_photo(window, z, window.path))
    for frames in bench.render_baselines(window, None).values():
        assert np.greater(true_depth_scores, bench.score(window, frames)).all()
