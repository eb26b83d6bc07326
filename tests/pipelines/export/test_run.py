"""`worldreel export`: one clip with all its labels, and a selection that resumes.

For the formats see test_formats.py.
"""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import cv2
import numpy as np
import pycolmap
import pytest

from tests.support import living, scene, shot
from tests.support.command import refusal, terminal_output, worldreel
from tests.support.published import held_out_run, select, visible_files
from worldreel.curate.config import Licences
from worldreel.pipelines.engine.tasks import Task
from worldreel.pipelines.export import descriptions
from worldreel.pipelines.export import run as exporting
from worldreel.pipelines.export.worker import Exporter
from worldreel.shared import files, shards, video
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.errors import InputError
from worldreel.shared.shards import codecs, selection
from worldreel.shared.video import exr


@pytest.fixture(scope="module")
def truth() -> AnnotatedClip:
    return scene.tiny("orbit")


@pytest.fixture(scope="module")
def folder(truth: AnnotatedClip, tmp_path_factory: pytest.TempPathFactory) -> Path:
    out = tmp_path_factory.mktemp("run")
    shards.write_shard(
        str(out / "shards"), "a", [(truth.id, shards.encode(truth, shards.Store()), shards.index_row(truth))]
    )
    return exporting.export(str(out), None, str(out / "export"))


def test_exported_colmap_cameras_project_world_points_onto_their_pixels(truth: AnnotatedClip, folder: Path) -> None:
    model = pycolmap.Reconstruction(str(folder / "sparse" / "0"))
    assert model.num_images() == len(truth.rgb)
    assert model.num_points3D() > 1000
    assert model.compute_mean_track_length() > 3

    for t in (0, 5):
        image = model.images[t + 1]
        assert image.name == f"{t:05d}.png"
        v, u = np.argwhere(truth.depth.valid[t])[500]
        projected = image.project_point(truth.pointmap()[t, v, u].astype(np.float64))
        assert projected == pytest.approx((u + 0.5, v + 0.5), abs=0.02)


def test_exported_nerfstudio_poses_use_opengl_axes(truth: AnnotatedClip, folder: Path) -> None:
    """nerfstudio expects camera-to-world matrices with x right, y up and z backward."""
    transforms = json.loads((folder / "transforms.json").read_text())
    assert (folder / transforms["ply_file_path"]).read_bytes().startswith(b"ply")

    frame = transforms["frames"][7]
    t = 7
    v, u = np.argwhere(truth.depth.valid[t])[300]
    z = float(np.load(folder / frame["depth_file_path"])[v, u]) / 1000
    x, y = (u + 0.5 - frame["cx"]) / frame["fl_x"], (v + 0.5 - frame["cy"]) / frame["fl_y"]
    p_world = np.array(frame["transform_matrix"]) @ (x * z, -y * z, -z, 1)
    assert p_world[:3] == pytest.approx(truth.pointmap()[t, v, u], abs=0.02 * z)

    mask = cv2.imread(str(folder / frame["mask_path"]), cv2.IMREAD_UNCHANGED)
    assert ((mask == 0) == truth.motion.dynamic[t]).all()


def test_exported_instance_masks_keep_their_ids(truth: AnnotatedClip, folder: Path) -> None:
    ids = cv2.imread(str(folder / "instances" / "00003.png"), cv2.IMREAD_UNCHANGED)
    assert (ids == truth.motion.instances[3]).all()
    assert ids.any()


def test_exported_exr_depth_and_flo_flow_match_the_clip(truth: AnnotatedClip, folder: Path) -> None:
    z = exr.read((folder / "depth_exr" / "00003.exr").read_bytes())["Z"]
    assert z == pytest.approx(np.where(truth.depth.valid[3], truth.depth.z[3], 0), rel=0.01)
    flow = cv2.readOpticalFlow(str(folder / "flow" / "00003.flo"))
    assert np.abs(flow - truth.flow.forward[3]).max() < 0.1


def test_a_file_of_the_user_is_not_overwritten(folder: Path, tmp_path: Path) -> None:
    (tmp_path / "transforms.json").write_text("mine")
    with pytest.raises(InputError, match=r"transforms\.json: was not written by worldreel"):
        exporting.export(str(folder.parent), None, str(tmp_path))
    assert [(path.name, path.read_text()) for path in tmp_path.iterdir()] == [("transforms.json", "mine")]


def test_in_a_pipe_the_export_of_one_clip_prints_only_its_folder(truth: AnnotatedClip, tmp_path: Path) -> None:
    out = shot.store([truth.with_(depth=None, cameras=None, flow=None, motion=None)], tmp_path / "out")

    assert worldreel("export", out, "--to", tmp_path / "one") == f"{tmp_path / 'one'}\n"


def test_export_of_an_unlabeled_clip_writes_only_images_and_masks(truth: AnnotatedClip, tmp_path: Path) -> None:
    out = shot.store([truth.with_(depth=None, cameras=None, flow=None, motion=None)], tmp_path / "out")
    worldreel("export", out, "--to", tmp_path / "one")
    assert sorted(path.name for path in (tmp_path / "one").glob("[!.]*")) == ["images", "masks"]


@pytest.fixture(scope="module")
def clips(tmp_path_factory: pytest.TempPathFactory) -> list[AnnotatedClip]:
    return shot.clips(tmp_path_factory.mktemp("source") / "video.mp4")


@pytest.fixture(scope="module")
def run(clips: list[AnnotatedClip], tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Three clips, of which `curate` drops the one in the middle."""
    unreliable = clips[1].with_(cameras=replace(clips[1].cameras, degenerate="poor_fit"))
    out = shot.store([clips[0], unreliable, clips[2]], tmp_path_factory.mktemp("run"))
    living.curate(out, min_frames=5)
    return out


def export(out: Path, to: object, *options: str, code: int = 0) -> str:
    return terminal_output("export", out, "--format=realestate10k", "--workers=1", "--to", to, *options, code=code)


def listed(to: object) -> dict[str, str]:
    return {entry["clip_name"]: entry["caption"] for entry in json.loads(files.read_bytes(f"{to}/annotations.json"))}


@pytest.mark.slow
def test_repeated_export_writes_only_missing_or_changed_clips(run: Path, tmp_path: Path) -> None:
    out = shutil.copytree(run, tmp_path / "out")
    to = tmp_path / "to"
    assert f"Exported 3 clips to {to}." in export(out, to, "--all")
    complete_files = visible_files(to)

    (to / "exported" / "clip1.json").unlink()  # as if it had been interrupted
    (to / "pose_files" / "clip1.txt").unlink()
    assert f"Exported 1 clip to {to}; 2 already there" in export(out, to, "--all")
    assert visible_files(to) == complete_files

    living.correct_index(out, "a-00", {"clip2": {"caption": "corrected"}})
    living.curate(out, min_frames=5)
    printed = export(out, to)
    assert "1 already there.\nLeft out 1 clip: not kept" in printed
    assert "Deleted the files of 1 clip" in printed
    assert listed(to) == {"clip0": "a room, part 0", "clip2": "corrected"}


@pytest.mark.slow
def test_export_deletes_a_deselected_clip_only_if_the_command_covers_it(run: Path, tmp_path: Path) -> None:
    out = shutil.copytree(run, tmp_path / "out")
    to = tmp_path / "to"
    export(out, to, "clip1")
    assert "also holds 1 clip from earlier exports" in export(out, to, "clip2")
    assert list(listed(to)) == ["clip1", "clip2"]

    living.correct_index(out, "a-00", {"clip0": {"licence": "own"}})
    living.curate(out, min_frames=5, licences=Licences(allowed=("own",)))
    assert "Deleted the files of 2 clips" in export(out, to)
    assert {path.stem for path in to.rglob("clip*.*")} == {"clip0"}
    assert list(listed(to)) == ["clip0"]


@pytest.mark.slow
def test_export_records_the_split_of_each_clip_and_lists_only_train_for_training(tmp_path: Path) -> None:
    out = held_out_run(tmp_path / "out")
    to = tmp_path / "to"
    for validation in (0.5, 0):
        select(out, validation)
        assert ("as held out" in export(out, to, "--kept")) == bool(validation)

        expected = {row["clip_id"]: row["split"] for row in selection.read_selection(out).to_pylist()}
        assert json.loads((to / "splits.json").read_text()) == expected
        for split, suffix in (("train", ""), ("validation", "_validation")):
            clip_ids = sorted(clip_id for clip_id in expected if expected[clip_id] == split)
            for path, field in (
                (to / f"annotations{suffix}.json", "clip_path"),
                (to / f"metadata{suffix}.json", "file_path"),
            ):
                assert path.exists() == bool(clip_ids)
                assert not clip_ids or [Path(entry[field]).stem for entry in json.loads(path.read_text())] == clip_ids


@pytest.mark.slow
def test_export_resumes_a_folder_of_an_earlier_release_and_keeps_the_users_files(run: Path, tmp_path: Path) -> None:
    export(run, tmp_path, "--all")
    complete_files = visible_files(tmp_path)
    shutil.rmtree(tmp_path / ".worldreel")
    for name in ("splits.json", "exported/clip1.json"):  # it was interrupted before the record of this clip
        (tmp_path / name).unlink()
    (tmp_path / "pose_files" / "clip0.mine.txt").write_text("mine")

    export(run, tmp_path, "clip0", "--size=64x48", code=1)
    export(run, tmp_path, "--all")

    assert visible_files(tmp_path) == complete_files | {"pose_files/clip0.mine.txt": b"mine"}
    assert "3 already there" in export(run, tmp_path, "--all")


@pytest.mark.slow
@pytest.mark.fresh_workers
def test_parallel_export_to_a_bucket_gives_the_same_files_as_a_local_export(
    run: Path, tmp_path: Path, bucket: str
) -> None:
    export(run, tmp_path, "--kept")
    export(run, f"{bucket}/poses", "--kept", "--workers=2")
    assert [
        path for path, data in visible_files(tmp_path).items() if files.read_bytes(f"{bucket}/poses/{path}") != data
    ] == []
    assert "2 already there" in export(run, f"{bucket}/poses", "--kept")


@pytest.mark.slow
def test_shot_export_keeps_clips_separate_around_one_with_unreliable_cameras(
    run: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    exporting.export_all(str(run), str(tmp_path), "realestate10k", kept=False, shot=True, workers=1)
    assert "clips clip0 and clip1 are not joined at frame 5: the cameras of clip clip1" in capsys.readouterr().err
    assert list(listed(tmp_path)) == ["clip0", "clip1", "clip2"]


def test_unchanged_export_does_not_read_the_metadata_files_of_its_clips(
    run: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    export(run, tmp_path, "clip0")
    monkeypatch.setattr(descriptions, "read", pytest.fail)

    assert "1 already there" in export(run, tmp_path, "clip0")


def test_export_probes_a_source_video_once_for_all_its_clips(
    run: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    probed = []
    probe = video.probe
    monkeypatch.setattr(video, "probe", lambda uri: probed.append(uri) or probe(uri))
    export(run, tmp_path, "--all")
    assert len(probed) == 1


@pytest.mark.parametrize("is_replaced", [False, True])
def test_export_uses_the_smaller_stored_frames_of_a_missing_or_changed_video_only_on_request(
    clips: list[AnnotatedClip], tmp_path: Path, capsys: pytest.CaptureFixture[str], is_replaced: bool
) -> None:
    if is_replaced:
        (tmp_path / "a.mp4").write_bytes(codecs.encode_rgb(255 - shot.ground_truth().rgb, 8.0))
    out = shot.store([replace(clips[0], source=str(tmp_path / "a.mp4"))], tmp_path / "out")

    with pytest.raises(InputError, match="add --size stored or --redo"):
        exporting.export_all(str(out), str(tmp_path / "to"), "npz", workers=1)
    with pytest.raises(InputError, match="add --size stored or --redo"):
        exporting.export(str(out), None, str(tmp_path / "single"), size="source")
    assert not list(tmp_path.glob("to/*.npz")) + list(tmp_path.glob("single/images"))
    exporting.export_all(str(out), str(tmp_path / "to"), "npz", workers=1, redo=True)

    assert "clip0: the frames come from the shards" in capsys.readouterr().err
    with np.load(tmp_path / "to" / "clip0.npz") as arrays:
        assert (arrays["video"] == next(shards.read_clips(out)).rgb).all()
        assert arrays["intrinsics"] == pytest.approx(clips[0].cameras.intrinsics)


@pytest.mark.parametrize("size", ["stored", "64x48"])
def test_frames_no_larger_than_the_stored_ones_need_no_video(
    clips: list[AnnotatedClip], tmp_path: Path, size: str
) -> None:
    out = shot.store([replace(clips[0], source=str(tmp_path / "gone.mp4"))], tmp_path / "out")
    export(out, tmp_path / "to", f"--size={size}")
    assert list(listed(tmp_path / "to")) == ["clip0"]


@pytest.mark.parametrize("kind", ["generated", "published", "scene"])
def test_a_clip_that_never_had_a_video_is_exported_without_advice_to_restore_it(
    clips: list[AnnotatedClip], tmp_path: Path, kind: str
) -> None:
    fields = {
        "generated": {"source": "generated", "source_map": None, "provenance": {"generate": {}}},
        "published": {"source": "42d82e65/walk.mp4"},
        "scene": {"source": str(tmp_path / "scene"), "source_map": None},
    }
    out = shot.store([replace(clips[0], **fields[kind])], tmp_path / "out")

    printed = export(out, tmp_path / "to")

    assert "Restore" not in printed
    assert "warning" not in printed
    assert ("come from the shards" in printed) == (kind != "generated")


def test_a_clip_without_the_needed_labels_is_left_out(clips: list[AnnotatedClip], tmp_path: Path) -> None:
    out = shot.store([clips[0].with_(cameras=None), clips[1]], tmp_path / "out")
    assert "clip0: it has no cameras, which this format needs" in export(out, tmp_path / "to")
    assert list(listed(tmp_path / "to")) == ["clip1"]


def test_export_rejects_invalid_options_with_a_specific_message(run: Path, tmp_path: Path) -> None:
    assert "need a --format" in refusal("export", run, "--kept")
    assert "WIDTHxHEIGHT" in export(run, tmp_path, "--size=720p", code=1)
    assert "an even width and height" in export(run, tmp_path, "--size=65x48", code=1)
    assert "the nearest is clip" in export(run, tmp_path, "clip7", code=1)
    assert "clip clip1 is left out (by --kept" in export(run, tmp_path, "clip1", "--kept", code=1)
    assert "no clip can be exported (" in export(run, tmp_path, "--commercial", code=1)
    assert "is also the input" in export(run, run, code=1)

    export(run, tmp_path, "clip1")
    assert list(listed(tmp_path)) == ["clip1"]
    assert "holds an export with other options" in export(run, tmp_path, "--size=64x48", code=1)


def test_export_reports_a_damaged_clip_and_still_writes_the_others(clips: list[AnnotatedClip], tmp_path: Path) -> None:
    out = shot.store(clips[:2], tmp_path / "out")
    with open(out / "shards/a-00.tar", "r+b") as tar:
        tar.seek(shards.read_index(out)["parts"][0][0]["offset"].as_py())
        tar.write(b"damage")
    assert "1 clip could not be exported" in export(out, tmp_path / "to", code=1)
    assert list(listed(tmp_path / "to")) == ["clip1"]


def test_export_fails_for_a_clip_whose_source_video_the_worker_cannot_see(
    clips: list[AnnotatedClip], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The video appears only after the worker's task, as if only the main process had access to it."""
    out = shot.store([replace(clips[0], source=str(tmp_path / "a.mp4"))], tmp_path / "out")
    run_task = Exporter.__call__

    def run_without_video(exporter: Exporter, task: Task) -> dict[str, object]:
        answer = run_task(exporter, task)
        shutil.copy(clips[0].source, tmp_path / "a.mp4")
        return answer

    monkeypatch.setattr(Exporter, "__call__", run_without_video)

    assert "a machine of the cluster does not see this video" in export(out, tmp_path / "to", code=1)
    assert listed(tmp_path / "to") == {}


def test_repeated_export_writes_a_changed_licence_to_the_clips_metadata(run: Path, tmp_path: Path) -> None:
    out = shutil.copytree(run, tmp_path / "out")
    export(out, tmp_path / "to", "clip0")
    living.correct_index(out, "a-00", {"clip0": {"licence": "CC-BY-NC-4.0"}})

    export(out, tmp_path / "to", "clip0")

    assert "CC-BY-NC-4.0" in (tmp_path / "to/exported/clip0.json").read_text()


def test_the_summary_counts_every_clip_of_a_shot_without_a_video(clips: list[AnnotatedClip], tmp_path: Path) -> None:
    out = shot.store([replace(clip, source="42d82e65/walk.mp4") for clip in clips], tmp_path / "out")
    assert "The frames of 3 clips come from the shards" in export(out, tmp_path / "to", "--shot")
