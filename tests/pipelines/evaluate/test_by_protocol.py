"""Labels of others, in the layouts they publish, against truth by a named protocol."""

import json
from dataclasses import replace
from pathlib import Path

import cv2
import numpy as np
import pytest

from tests.support import scene
from tests.support.wrong_labels import write_run
from worldreel.pipelines.evaluate.ground_truth import sources
from worldreel.pipelines.evaluate.labels import by_protocol
from worldreel.pipelines.evaluate.labels.run import print_labels
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.errors import InputError


def write_prediction(folder: Path, clip: AnnotatedClip, scale: float = 2.0) -> Path:
    """Writes a clip's labels as another tool would: half-size .npy depth, a TUM trajectory and double-size masks."""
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
def test_all_protocols_score_exact_labels_in_third_party_files_as_nearly_perfect(tmp_path: Path) -> None:
    clips = [scene.tiny("orbit", frames=9), scene.tiny("lateral", frames=9)]
    truth = write_run(tmp_path / "true", *clips)
    for clip in clips:
        write_prediction(tmp_path / "pred", clip)

    table, results = by_protocol.evaluate(str(tmp_path / "pred"), truth, "all")

    assert len(table.splitlines()) == 1 + len(results)
    for name in ("monst3r", "pi3", "depthcrafter"):
        assert results[name]["total"]["depth.abs_rel"] < 0.05, name
    assert results["monst3r"]["total"]["cameras.ate"] < 1e-4
    assert results["vggt"]["total"]["cameras.auc30"] == 1
    assert results["davis"]["total"]["masks.J"] == 1
    assert json.loads(json.dumps(results, allow_nan=False))["monst3r"]["rules"]["depth"]["clip_after"] == [None, 70]
    assert results["davis"]["rules"]["masks"]["skip_ends"]


def test_options_of_a_protocol_can_be_set(tmp_path: Path) -> None:
    clip = scene.tiny("orbit", frames=5)
    truth = write_run(tmp_path / "true", clip)
    pred = str(write_prediction(tmp_path / "pred", clip))
    _, results = by_protocol.evaluate(pred, truth, "pi3", ["depth.fit=none"])
    assert results["pi3"]["total"]["depth.abs_rel"] == pytest.approx(1, abs=0.05)


def test_each_clip_of_a_video_is_scored_separately(tmp_path: Path) -> None:
    first = scene.tiny("orbit", frames=5)
    run = write_run(tmp_path, first, replace(first, id="later", frames=first.frames + 5))
    _, results = by_protocol.evaluate(run, run, "davis")
    assert list(results["davis"]["sequences"]) == ["orbit-0", "orbit-0@5"]


def test_a_prediction_with_a_missing_depth_map_is_refused(tmp_path: Path) -> None:
    clip = scene.tiny("orbit", frames=5)
    truth = write_run(tmp_path / "true", clip)
    pred = write_prediction(tmp_path / "pred", clip)
    next(pred.rglob("frame_0004.npy")).unlink()
    with pytest.raises(InputError, match="4 depths, but 5 frames"):
        by_protocol.evaluate(str(pred), truth, "pi3")


def test_videos_left_out_of_the_evaluation_are_listed_with_the_reason(tmp_path: Path) -> None:
    clip = scene.tiny("orbit", frames=5)
    clips = {name: replace(clip, id=name, source=name) for name in "abcde"}
    truth = write_run(tmp_path / "true", *(clips[name] for name in "abce"))
    for name in "abde":
        write_prediction(tmp_path / "pred", clips[name])
    (tmp_path / "pred" / "b" / "pred_traj.txt").unlink()

    table, results = by_protocol.evaluate(str(tmp_path / "pred"), truth, "pi3", ["sequences=[a, b, c]"])

    assert results["pi3"]["left_out"] == {
        "cameras missing on one side": ["b"],
        "no prediction": ["c"],
        "no ground truth": ["d"],
        "not a sequence of the protocol": ["e"],
    }
    assert "pi3: 1 left out (c): no prediction" in table


def test_evaluation_refuses_ambiguous_video_names_and_trajectory_files(tmp_path: Path) -> None:
    clip = scene.tiny("orbit", frames=5)
    truth = write_run(tmp_path / "true", clip)
    pred = write_prediction(tmp_path / "pred", clip)

    twins = write_run(tmp_path / "twins", clip, replace(clip, id="twin", source=f"other/{Path(clip.source).name}"))
    with pytest.raises(InputError, match="has the same name as"):
        by_protocol.evaluate(str(pred), twins, "pi3")

    next(pred.iterdir()).joinpath("gt_traj.txt").touch()
    with pytest.raises(InputError, match=r"holds gt_traj\.txt, pred_traj\.txt, expected one trajectory"):
        by_protocol.evaluate(str(pred), truth, "pi3")


def test_json_output_overwrites_earlier_results_but_not_a_users_file(tmp_path: Path) -> None:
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


def test_trajectory_is_found_in_a_folder_with_intrinsics_in_its_name(tmp_path: Path) -> None:
    folder = tmp_path / "known_intrinsics"
    folder.mkdir()
    (folder / "cameras.txt").write_text("0 0 0 0 0 0 0 1\n1 1 0 0 0 0 0 1\n")
    (folder / "intrinsics.txt").write_text("50 50 32 24\n")

    assert len(sources._read_label_folder(str(folder), values_per_unit=1).world_from_cam) == 2
