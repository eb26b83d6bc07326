"""Labels of others, in the layouts they publish, against truth by a named protocol."""

import json
from dataclasses import replace
from pathlib import Path

import cv2
import numpy as np
import pytest

from tests.support import scene
from tests.support.wrong_labels import write_run
from worldreel.pipelines.evaluate.labels import by_protocol
from worldreel.pipelines.evaluate.labels.run import print_labels
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.errors import InputError


def publish(folder: Path, clip: AnnotatedClip, scale: float = 2.0) -> Path:
    """Depth as .npy at half size, a TUM trajectory and masks at twice the size."""
    video = folder / Path(clip.source).stem
    (video / "masks").mkdir(parents=True)
    lines = []
    for t, world_from_cam in enumerate(clip.cameras.world_from_cam):
        np.save(video / f"frame_{t:04}.npy", clip.depth.z[t, ::2, ::2] * scale)
        cv2.imwrite(
            str(video / "masks" / f"{t:05}.png"), np.kron(clip.motion.dynamic[t], np.full((2, 2), 255, np.uint8))
        )
        vector, _ = cv2.Rodrigues(world_from_cam[:3, :3])
        angle = max(np.linalg.norm(vector), 1e-12)
        quaternion = (*(np.sin(angle / 2) * vector[:, 0] / angle), np.cos(angle / 2))
        lines.append(" ".join(f"{x:.12g}" for x in (t, *(world_from_cam[:3, 3] * scale), *quaternion)))
    (video / "pred_traj.txt").write_text("\n".join(lines))
    return folder


@pytest.mark.slow
def test_every_protocol_measures_a_published_folder_against_a_run(tmp_path: Path) -> None:
    clips = [scene.tiny("orbit", frames=9), scene.tiny("lateral", frames=9)]
    truth = write_run(tmp_path / "true", *clips)
    for clip in clips:
        publish(tmp_path / "pred", clip)
    table, found = by_protocol.evaluate(str(tmp_path / "pred"), truth, "all")
    assert len(table.splitlines()) == 1 + len(found)
    for name in ("monst3r", "pi3", "depthcrafter"):
        assert found[name]["total"]["depth.abs_rel"] < 0.05, name
    assert found["monst3r"]["total"]["cameras.ate"] < 1e-4
    assert found["vggt"]["total"]["cameras.auc30"] == 1
    assert found["davis"]["total"]["masks.J"] == 1
    assert json.loads(json.dumps(found, allow_nan=False))["monst3r"]["rules"]["depth"]["clip_after"] == [None, 70]
    assert found["davis"]["rules"]["masks"]["skip_ends"]


def test_options_of_a_protocol_can_be_set(tmp_path: Path) -> None:
    clip = scene.tiny("orbit", frames=5)
    truth = write_run(tmp_path / "true", clip)
    pred = str(publish(tmp_path / "pred", clip))
    _, found = by_protocol.evaluate(pred, truth, "pi3", ["depth.fit=none"])
    assert found["pi3"]["total"]["depth.abs_rel"] == pytest.approx(1, abs=0.05)


def test_every_clip_of_a_video_counts(tmp_path: Path) -> None:
    first = scene.tiny("orbit", frames=5)
    run = write_run(tmp_path, first, replace(first, id="later", frames=first.frames + 5))
    _, found = by_protocol.evaluate(run, run, "davis")
    assert list(found["davis"]["sequences"]) == ["orbit-0", "orbit-0@5"]


def test_a_missing_frame_is_told(tmp_path: Path) -> None:
    clip = scene.tiny("orbit", frames=5)
    truth = write_run(tmp_path / "true", clip)
    pred = publish(tmp_path / "pred", clip)
    next(pred.rglob("frame_0004.npy")).unlink()
    with pytest.raises(InputError, match="4 depths, but 5 frames"):
        by_protocol.evaluate(str(pred), truth, "pi3")


def test_videos_that_are_not_scored_are_named(tmp_path: Path) -> None:
    clip = scene.tiny("orbit", frames=5)
    clips = {name: replace(clip, id=name, source=name) for name in "abcde"}
    truth = write_run(tmp_path / "true", *(clips[name] for name in "abce"))
    for name in "abde":
        publish(tmp_path / "pred", clips[name])
    (tmp_path / "pred" / "b" / "pred_traj.txt").unlink()
    table, found = by_protocol.evaluate(str(tmp_path / "pred"), truth, "pi3", ["sequences=[a, b, c]"])
    assert found["pi3"]["left_out"] == {
        "cameras missing on one side": ["b"],
        "no prediction": ["c"],
        "no ground truth": ["d"],
        "not a sequence of the protocol": ["e"],
    }
    assert "pi3: 1 left out (c): no prediction" in table


def test_neither_a_trajectory_nor_a_video_is_chosen_by_chance(tmp_path: Path) -> None:
    clip = scene.tiny("orbit", frames=5)
    truth = write_run(tmp_path / "true", clip)
    pred = publish(tmp_path / "pred", clip)
    twins = write_run(tmp_path / "twins", clip, replace(clip, id="twin", source=f"other/{Path(clip.source).name}"))
    with pytest.raises(InputError, match="has the same name as"):
        by_protocol.evaluate(str(pred), twins, "pi3")
    next(pred.iterdir()).joinpath("gt_traj.txt").touch()
    with pytest.raises(InputError, match=r"holds gt_traj\.txt, pred_traj\.txt, expected one trajectory"):
        by_protocol.evaluate(str(pred), truth, "pi3")


def test_json_replaces_only_the_commands_own_file(tmp_path: Path) -> None:
    run = write_run(tmp_path / "run", scene.tiny("orbit", frames=5))
    file = tmp_path / "scores.json"
    for protocol in (None, "vggt-omega", None):
        print_labels(run, run, str(file), protocol=protocol)
    file.write_text('{"mine": 1}')
    with pytest.raises(InputError, match="was not written by this command"):
        print_labels(run, run, str(file))
    assert file.read_text() == '{"mine": 1}'


def test_an_unknown_protocol_is_refused() -> None:
    with pytest.raises(InputError, match="expected monst3r"):
        by_protocol.evaluate("a", "b", "monster")
