"""A decoder's scene flow is scored against true tracks, in any world frame and in every window."""

from dataclasses import replace

import numpy as np
import pytest

from tests.support import scene
from tests.support.training import examples
from worldreel.annotate.datasets.synthetic import raycast
from worldreel.pipelines.evaluate.experiments.filmed import TRACK_ERROR, RealWindows
from worldreel.pipelines.evaluate.ground_truth.truth import GroundTruth
from worldreel.pipelines.evaluate.labels.tracks import find_static_scale
from worldreel.shared import shards
from worldreel.shared.shards import codecs
from worldreel.train.config import Size


@pytest.mark.parametrize("layout", ["track", "tracks"])
def test_relative_error_against_point_tracks_is_0_for_exact_scene_flow_and_1_for_no_motion(layout, tmp_path):
    clip = scene.tiny("orbit", frames=17).with_(source="box")
    shards.write_shard(tmp_path / "out", "a", [(clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip))])

    # Write the exact track of a point on the moving box as ground truth.
    world = scene.build("orbit", frames=17, height=48, width=64, focal=60.0, seed=0)
    row, column = np.argwhere(clip.motion.dynamic[8]).mean(0)
    on_box = raycast.cast(world, 8, np.array([[column], [row]])).local[:, 0]
    p_world = world.bodies[-1].stage_from_body @ (*on_box, 1)
    p_cam = np.linalg.solve(world.stage_from_cam, p_world[..., None])[:, :3, 0]
    uv = 60 * p_cam[:, :2] / p_cam[:, 2:] + (31.5, 23.5)
    arrays = {"track": p_cam, "track_px": uv}
    if layout == "tracks":  # the second point is hidden
        arrays = {"tracks": np.stack((p_world, -p_world), 1)[..., :3], "tracks_px": np.stack((uv, uv * np.nan), 1)}
    folder = tmp_path / "filmed" / "box"
    folder.mkdir(parents=True)
    (folder / "video.mp4").write_bytes(codecs.encode_rgb(clip.rgb, clip.fps))
    np.savez(folder / "truth.npz", frames=np.arange(17), world_from_cam=world.stage_from_cam, **arrays)

    windows = RealWindows(str(tmp_path / "out"), str(folder.parent), [], Size(frames=9, height=32, width=48))

    assert windows.measure(examples.truth)[TRACK_ERROR] < 0.04
    still = windows.measure(lambda batch: replace(examples.truth(batch), scene_flow=0 * batch.scene_flow))
    assert still[TRACK_ERROR] == pytest.approx(1)


@pytest.mark.parametrize("label", ["dynamic", "depth_moves"])
@pytest.mark.parametrize(("masked_frames", "expected"), [(range(5), 1), ([2], 1), ([], 0.5)])
def test_the_static_scale_ignores_the_objects_that_the_ground_truth_marks(label, masked_frames, expected):
    clip = scene.tiny("static", frames=5)
    is_object = np.zeros(clip.shape[1:], bool)
    is_object[:, :48] = True
    masks = {label: dict.fromkeys(masked_frames, is_object)}
    truth = GroundTruth(frames=range(5), depth=dict(enumerate(clip.depth.z)), **masks)
    too_far = clip.with_(depth=replace(clip.depth, z=np.where(is_object, 2 * clip.depth.z, clip.depth.z)))

    assert find_static_scale(too_far, truth) == pytest.approx(expected)
