"""An export keeps depth in any unit, and importing it again restores its frame times and unknown pixels."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import cv2
import numpy as np
import pytest

from tests.support import label_writers, shot
from tests.support.command import terminal_output
from tests.support.labeled_videos import SIZE, annotate, ground_truth, index_rows, only_clip
from tests.support.miniatures import imported
from worldreel.annotate.datasets.readers.capture import Capture
from worldreel.pipelines.annotate.importer import LabelImporter
from worldreel.pipelines.sources import Entry
from worldreel.pipelines.sources.imports.frame_times import ExportedTimes
from worldreel.shared import shards
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.errors import InputError
from worldreel.shared.label_files import open_labels
from worldreel.shared.source_map import SourceMap

SOURCES = {"npz": "npz:{}", "vipe": "vipe:{}", "nerfstudio": "capture:{}"}
SECONDS = (0, 0.125, 0.25, 0.5, 0.625)


def in_unit(clip: AnnotatedClip, factor: float) -> AnnotatedClip:
    poses = clip.cameras.world_from_cam.copy()
    poses[:, :3, 3] *= factor
    return clip.with_(
        cameras=replace(clip.cameras, world_from_cam=poses, metric=False),
        depth=replace(clip.depth, z=clip.depth.z * factor, metric=False),
    )


def export(clip: AnnotatedClip, name: str, folder: Path, code: int = 0) -> str:
    shards.write_shard(
        folder / "out/shards", "a", [(clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip))]
    )
    options = (f"--format={name}", "--size=stored", "--workers=1")
    return " ".join(terminal_output("export", folder / "out", *options, "--to", folder / "to", code=code).split())


@pytest.mark.parametrize("factor", [1e-6, 1, 1e3, 1e6])
def test_nerfstudio_export_keeps_depth_in_any_unit(tmp_path: Path, factor: float) -> None:
    clip = in_unit(ground_truth(), factor)
    export(clip, "nerfstudio", tmp_path)

    as_nerfstudio_reads = np.stack([np.load(path) * 0.001 for path in sorted(tmp_path.glob("to/*/depth/*"))])
    np.testing.assert_allclose(as_nerfstudio_reads, clip.depth.z, rtol=1e-3)
    np.testing.assert_allclose(imported.only_scene(Capture(), tmp_path / "to").frame(0).z, clip.depth.z[0], rtol=1e-3)


def test_nerfstudio_export_of_an_earlier_release_with_png_depth_is_imported(tmp_path: Path) -> None:
    clip = ground_truth()
    export(clip, "nerfstudio", tmp_path)
    folder = tmp_path / "to" / clip.id
    for path in list(folder.glob("depth/*")):
        cv2.imwrite(str(path.with_suffix(".png")), np.rint(np.load(path)).astype(np.uint16))
        path.unlink()
    transforms = json.loads((folder / "transforms.json").read_text().replace(".npy", ".png"))
    del transforms["depth_unit_scale_factor"]
    (folder / "transforms.json").write_text(json.dumps(transforms))

    np.testing.assert_allclose(imported.only_scene(Capture(), tmp_path / "to").frame(0).z, clip.depth.z[0], rtol=2e-3)


@pytest.mark.slow
def test_capture_of_an_exported_shot_keeps_its_frame_rate(tmp_path: Path) -> None:
    clips = [clip.with_(fps=10.0) for clip in shot.clips(tmp_path / "video.mp4", is_small=True)[:2]]
    out = shot.store(clips, tmp_path / "out")
    terminal_output("export", out, "--format=nerfstudio", "--shot", "--workers=1", "--to", tmp_path / "to")

    assert imported.only_scene(Capture(), tmp_path / "to").facts.fps == 10


@pytest.mark.parametrize(("factor", "is_rescaled"), [(1e-6, True), (1, False), (1e3, False), (1e6, True)])
def test_vipe_export_keeps_depth_in_any_unit(tmp_path: Path, factor: float, is_rescaled: bool) -> None:
    clip = in_unit(ground_truth(), factor)
    sky = np.zeros(clip.shape, bool)
    sky[:, :4] = True
    depth = replace(clip.depth, z=clip.depth.z * ~sky, valid=clip.depth.valid & ~sky)
    printed = export(clip.with_(depth=depth, motion=replace(clip.motion, sky=sky)), "vipe", tmp_path)

    entry = Entry(uri=f"{tmp_path}/to/rgb/{clip.id}.mp4", label_file=f"{tmp_path}/to/pose/{clip.id}.npz")
    labels = LabelImporter(None)._open(entry)
    np.testing.assert_allclose(labels.read_depth(range(5)), depth.z, rtol=2e-3)
    np.testing.assert_allclose(
        labels.world_from_cam[:, :3, 3], clip.cameras.world_from_cam[:, :3, 3], atol=factor / 1e5
    )
    assert ("are multiplied by" in printed) == is_rescaled


def test_vipe_export_refuses_depth_that_half_floats_cannot_hold_in_any_unit(tmp_path: Path) -> None:
    clip = ground_truth()
    z = clip.depth.z.copy()
    z[0, 0, 0] = 1e11
    assert "Use --format npz" in export(clip.with_(depth=replace(clip.depth, z=z)), "vipe", tmp_path, code=1)


@pytest.mark.slow
@pytest.mark.usefixtures("with_cached_work")
@pytest.mark.parametrize("name", SOURCES)
def test_imported_export_keeps_its_frame_times_and_unknown_pixels(tmp_path: Path, name: str) -> None:
    clip = in_unit(ground_truth(), 1)
    unknown = np.zeros(clip.shape, bool)
    unknown[:, 40:60, 5:30] = True
    motion = replace(clip.motion, unknown=unknown, dynamic=clip.motion.dynamic & ~unknown)
    mapping = replace(SourceMap.centered(SIZE, SIZE), seconds=SECONDS)
    export(clip.with_(motion=motion, source_map=mapping, fps=6.4), name, tmp_path)

    annotate(SOURCES[name].format(tmp_path / "to"), tmp_path / "again")

    again = only_clip(tmp_path / "again")
    assert again.uneven_seconds == pytest.approx(SECONDS)
    assert index_rows(tmp_path / "again")[0]["score.uneven_steps"] == pytest.approx(0.6)
    if name != "nerfstudio":  # the masks of a capture are not read
        assert again.motion.unknown[unknown].all()
        assert not again.motion.dynamic[unknown].any()
        assert again.motion.unknown.mean() < 0.5
        assert np.array_equal(again.motion.instances, motion.instances)  # unknown pixels are no further object


@pytest.mark.parametrize("has_instances", [False, True])
def test_moving_object_without_a_class_gets_none_from_a_vipe_export(tmp_path: Path, has_instances: bool) -> None:
    """With a class, it would count as detected, and so as evidence for the motion masks."""
    clip = ground_truth()
    instances = clip.motion.instances if has_instances else None
    export(clip.with_(motion=replace(clip.motion, instances=instances, classes=[""] * has_instances)), "vipe", tmp_path)

    (path,) = (tmp_path / "to/pose").iterdir()
    assert open_labels(str(path)).read_instances([0]).classes == [""]

    shutil.rmtree(tmp_path / "to/unknown")  # ViPE's own prompts may have these names
    assert open_labels(str(path)).read_instances([0]).classes == ["object" if has_instances else "dynamic"]


@pytest.mark.parametrize("name", ["masks", "sky", "instances"])
def test_only_motion_masks_judge_the_pixels_outside_them(name: str, tmp_path: Path) -> None:
    corner = np.zeros((2, 8, 8), bool)
    corner[:, 0, 0] = True
    cameras = {"poses": np.tile(np.eye(4), (2, 1, 1)), "intrinsics": np.tile([8.0, 8, 4, 4], (2, 1))}
    np.savez(tmp_path / "a.npz", **cameras, unknown=corner, **{name: corner[:, ::-1].astype(np.uint8)})

    assert bool(open_labels(str(tmp_path / "a.npz")).read_instances([0, 1]).is_complete) == (name == "masks")


@pytest.mark.parametrize("seconds", [[0, 1, 2], [0, 2, 1, 3, 4], [0, 1, np.nan, 3, 4]])
def test_times_that_do_not_fit_the_frames_of_an_npz_file_are_refused(tmp_path: Path, seconds: list[float]) -> None:
    clip = ground_truth()
    np.savez(tmp_path / "a.npz", video=clip.rgb, seconds=seconds)

    with pytest.raises(InputError, match="`seconds`"):
        ExportedTimes(None).restore(clip, Entry(uri=str(tmp_path / "a.npz")))


def export_with_uneven_times(name: str, folder: Path) -> AnnotatedClip:
    clip = ground_truth().with_(source_map=replace(SourceMap.centered(SIZE, SIZE), seconds=SECONDS), fps=6.4)
    export(clip, name, folder)
    return clip


def test_frames_of_an_exported_capture_keep_their_times_if_others_are_deleted(tmp_path: Path) -> None:
    clip = export_with_uneven_times("nerfstudio", tmp_path)
    folder = tmp_path / "to" / clip.id
    transforms = json.loads((folder / "transforms.json").read_text())
    (folder / transforms["frames"].pop(1)["file_path"]).unlink()
    (folder / "transforms.json").write_text(json.dumps(transforms))

    restored = ExportedTimes(None).restore(ground_truth(4), Entry(uri=str(folder), dataset="capture"))

    assert restored.uneven_seconds == pytest.approx([0, 0.25, 0.5, 0.625])


def test_a_trimmed_video_does_not_get_the_times_of_its_export(tmp_path: Path) -> None:
    clip = export_with_uneven_times("realestate10k", tmp_path)
    path = tmp_path / "to" / "video_clips" / f"{clip.id}.mp4"
    entry = Entry(uri=str(path))
    assert ExportedTimes(None).restore(ground_truth(4), entry).uneven_seconds == pytest.approx(SECONDS[:4])

    label_writers.write_mp4(path, clip.rgb[1:], 8)
    with pytest.raises(InputError, match="has 4 frames, but was exported with 5"):
        ExportedTimes(None).restore(ground_truth(4), entry)


def test_other_arrays_with_the_names_seconds_and_unknown_are_reported_as_unread(tmp_path: Path) -> None:
    clip = ground_truth()
    path = str(tmp_path / "a.npz")
    arrays = {"poses": clip.cameras.world_from_cam, "intrinsics": clip.cameras.intrinsics, "masks": clip.motion.dynamic}

    np.savez(path, video=clip.rgb, seconds=0.625, unknown=np.zeros(5), **arrays)
    assert open_labels(path).unread == ["seconds", "unknown"]
    assert ExportedTimes(None).restore(clip, Entry(uri=path)) is clip

    np.savez(path, seconds=SECONDS, **arrays)
    assert open_labels(path).unread == ["seconds"]

    np.savez(path, video=clip.rgb, seconds=SECONDS, unknown=clip.motion.dynamic, **arrays)
    assert not open_labels(path).unread


def test_video_of_a_control_export_keeps_its_times(tmp_path: Path) -> None:
    clip = export_with_uneven_times("control", tmp_path)
    entry = Entry(uri=f"{tmp_path}/to/{clip.id}/video.mp4")

    assert ExportedTimes(None).restore(ground_truth(), entry).uneven_seconds == pytest.approx(SECONDS)


def test_a_given_frame_rate_overrules_the_times_of_an_exported_capture(tmp_path: Path) -> None:
    clip = export_with_uneven_times("nerfstudio", tmp_path)
    entry = Entry(uri=f"{tmp_path}/to/{clip.id}", dataset="capture")

    assert ExportedTimes(Capture(fps=8)).restore(ground_truth(), entry).uneven_seconds is None
