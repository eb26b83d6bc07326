"""`import worldreel`, as docs/use-labels.md shows it."""

import pickle
import shutil
import subprocess
import sys
import warnings
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler

import worldreel
from tests.support import command, labeling, scene, shot
from tests.support.workers import quick
from worldreel.curate.checks import Checks
from worldreel.shared import camera, shards
from worldreel.shared.errors import InputError
from worldreel.shared.shards.selection import read_selection, write_selection

ROOT = Path(__file__).resolve().parents[3]
SMALL = [option.removeprefix("--set=") for option in command.SMALL]
KNOWN_FOCAL = command.KNOWN_FOCAL.removeprefix("--set=")
NO_PREVIEWS = "--set=report.previews=0"


@pytest.fixture(scope="module")
def out(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Four kept clips, of which one is longer and one is larger, and one dropped clip."""
    clips = [scene.tiny("orbit"), scene.tiny("dolly"), scene.tiny("lateral", frames=13)]
    clips.append(scene.clip("handheld", frames=9, height=64, width=64, focal=70.0))
    clips.append(replace(clips[0], id="dropped", cameras=replace(clips[0].cameras, degenerate="poor_fit")))
    folder = shot.store(clips, tmp_path_factory.mktemp("api") / "out")
    command.worldreel("curate", folder, NO_PREVIEWS)
    return folder


@pytest.mark.slow
def test_importing_and_reading_load_no_torch(out: Path) -> None:
    code = (
        "import sys, worldreel; assert 'numpy' not in sys.modules;"
        f"print(len(list(worldreel.read_clips({str(out)!r}, kept=True))), 'torch' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True).stdout == "4 False\n"


@pytest.mark.slow
def test_read_clips_loads_only_the_requested_labels(out: Path) -> None:
    clips = list(worldreel.read_clips(out, kept=False, labels=["cameras"]))

    assert [clip.id for clip in clips] == [clip.id for clip in shards.read_clips(out)]
    assert all(clip.cameras is not None and clip.depth is None for clip in clips)


@pytest.mark.slow
def test_read_clips_rejects_an_unknown_label_or_a_missing_folder(out: Path) -> None:
    with pytest.raises(InputError, match="labels has 'poses'"):
        worldreel.read_clips(out, labels=["poses"])
    with pytest.raises(InputError, match="no such folder"):
        worldreel.read_clips(out / "missing")


@pytest.mark.slow
def test_requesting_depth_confidence_also_loads_the_depth(tmp_path: Path) -> None:
    clip = scene.tiny("orbit")
    depth = replace(clip.depth, confidence=np.full(clip.shape, 0.5, np.float32))
    folder = shot.store([clip.with_(depth=depth)], tmp_path / "out")

    (read,) = worldreel.read_clips(folder, labels=["depth.confidence"])

    np.testing.assert_allclose(read.depth.confidence, 0.5, rtol=0.05)
    np.testing.assert_allclose(read.depth.z, depth.z, rtol=0.01)


@pytest.mark.slow
def test_label_function_gives_the_same_cameras_as_the_annotate_command(annotated: Path) -> None:
    with pytest.warns(UserWarning, match="0.08 s are left over at the ends of shots"):
        clips = worldreel.label(annotated / "videos" / "good.mp4", recipe="embedded", options=SMALL)
    for clip, stored in zip(clips, worldreel.read_clips(annotated / "data", kept=False), strict=True):
        assert clip.id == stored.id
        np.testing.assert_allclose(clip.cameras.world_from_cam, stored.cameras.world_from_cam, atol=1e-6)


@pytest.mark.slow
def test_label_function_rejects_a_video_that_is_too_short(annotated: Path) -> None:
    with pytest.raises(InputError, match=r"good.mp4: no clip can be cut from this video \(frames 0 to 19: too short"):
        worldreel.label(annotated / "videos" / "good.mp4", recipe="embedded", options=["cut.min_frames=33"])


@pytest.mark.slow
def test_label_function_labels_a_uint8_array_as_one_clip_and_rejects_floats() -> None:
    truth = scene.clip("orbit", frames=9, height=96, width=128, focal=120.0)

    (clip,) = worldreel.label(truth.rgb, fps=8.0, recipe="embedded")

    assert (clip.shape, clip.fps) == (truth.shape, 8.0)
    assert "is_fps_guessed" not in clip.scores
    assert labeling.rotation_deg(clip.cameras.world_from_cam, truth.cameras.world_from_cam).max() < 1
    with pytest.raises(InputError, match="is float64 of shape"):
        worldreel.label(truth.rgb / 255)


@pytest.mark.slow
def test_labels_depend_neither_on_other_threads_nor_on_the_callers_modes() -> None:
    def label(kind: str) -> dict[str, bytes]:
        (clip,) = worldreel.label(scene.tiny(kind, frames=5).rgb, fps=8.0, recipe="embedded")
        return shards.encode(clip, shards.Store())

    def label_in_other_modes(kind: str) -> dict[str, bytes]:
        with torch.autocast("cpu", torch.bfloat16), torch.device("meta"):
            return label(kind)

    kinds = ["orbit", "lateral"]
    expected = list(map(label, kinds))

    torch.set_default_dtype(torch.float64)
    try:
        with ThreadPoolExecutor(2) as threads:
            assert list(threads.map(label_in_other_modes, kinds)) == expected
        assert torch.get_default_dtype() == torch.float64
    finally:
        torch.set_default_dtype(torch.float32)


@pytest.mark.slow
def test_clip_dataset_with_a_distributed_sampler_yields_each_clip_once(out: Path) -> None:
    with pytest.warns(UserWarning, match="13 frames are shortened to 9"):
        dataset = worldreel.ClipDataset(out)

    seen = []
    for rank in (0, 1):  # the worker of rank 1 is forked from a process that has decoded video
        sampler = DistributedSampler(dataset, num_replicas=2, rank=rank)
        (batch,) = DataLoader(dataset, batch_size=2, sampler=sampler, num_workers=rank, timeout=120 * rank)
        assert (batch["rgb"].shape, batch["scene_flow"].shape) == ((2, 9, 48, 64, 3), (2, 8, 48, 64, 3))
        seen += batch["id"]

    assert sorted(seen) == sorted(clip.id for clip in worldreel.read_clips(out, kept=True))


@pytest.mark.slow
def test_resized_depth_and_cameras_reproduce_the_resized_flow_of_static_pixels(out: Path) -> None:
    with (
        pytest.warns(match="cropped.*enlarged"),
        pytest.warns(UserWarning, match="of 4 kept clips in the split train, 3 have fewer than 13 frames"),
    ):
        (item,) = worldreel.ClipDataset(out, frames=13, size=(60, 128))

    poses = item["world_from_cam"]
    intrinsics = item["intrinsics"]
    flow, _ = camera.rigid_flow(
        item["depth"][:-1], camera.invert(poses[1:]) @ poses[:-1], intrinsics[:-1], intrinsics[1:]
    )
    assert torch.quantile((flow - item["flow"]).norm(dim=-1)[~item["dynamic"][:-1]], 0.8) < 0.05


@pytest.mark.slow
def test_clip_dataset_rejects_more_frames_than_any_clip_has(out: Path) -> None:
    with pytest.raises(InputError, match="has no clip that fits"):
        worldreel.ClipDataset(out, frames=17)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*are shortened")
def test_clip_dataset_items_contain_only_the_requested_labels(out: Path) -> None:
    full_item = worldreel.ClipDataset(out, window="first")[3]
    for labels, names in (
        (["rgb"], {"rgb"}),
        (["depth", "dynamic"], {"metric", "scale_source", "depth", "dynamic", "unknown"}),
        (["motion"], {"dynamic", "unknown", "scene_flow", "scene_flow_valid"}),
    ):
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", ".*partial_clips=True would add")  # it depends on the labels
            item = worldreel.ClipDataset(out, labels=labels, window="first")[3]
        assert set(item) == {"id", "source", "split", "weight", "source_frames", "caption", "fps", *names}
        assert all(np.array_equal(item[name], full_item[name]) for name in item)


@pytest.mark.slow
def test_clip_dataset_rejects_a_string_in_place_of_a_list_of_labels(out: Path) -> None:
    with pytest.raises(InputError, match="labels is 'rgb', expected a list"):
        worldreel.ClipDataset(out, labels="rgb")


@pytest.mark.slow
def test_stream_gives_each_clip_to_exactly_one_worker_of_one_rank(
    out: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    table = read_selection(out)
    (tmp_path / "shards").symlink_to(out / "shards")
    write_selection(tmp_path, [table] * 3, row_group=2)
    kept = table.filter(table["keep"])["clip_id"].to_pylist() * 3
    options = {"frames": 9, "labels": ["cameras"]}
    assert [item["id"] for item in worldreel.stream_clips(tmp_path, **options)] == kept

    monkeypatch.setenv("WORLD_SIZE", "5")
    seen = []
    for rank in range(5):
        monkeypatch.setenv("RANK", str(rank))
        clips = pickle.loads(pickle.dumps(worldreel.stream_clips(tmp_path, shuffle=True, **options)))  # as spawn does
        loader = DataLoader(clips, batch_size=None, num_workers=2 if rank == 0 else 0)
        seen.append([item["id"] for item in loader])
    assert [len(ids) for ids in seen] == [3, 3, 2, 2, 2]
    assert sorted(clip_id for ids in seen for clip_id in ids) == sorted(kept)

    # A copy of a stream that has outlived the original has no copy of the selection, so it must fail with a new one.
    write_selection(tmp_path, [table])
    with pytest.raises(InputError, match="was curated again"):
        next(iter(clips))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:This DataLoader will create")
def test_stream_with_more_ranks_than_clips_works_only_with_a_fixed_epoch_length(
    out: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WORLD_SIZE", "5")
    for rank in (0, 4):  # four clips are kept
        monkeypatch.setenv("RANK", str(rank))
        clips = worldreel.stream_clips(out, frames=9, labels=["cameras"]).with_epoch(3)
        assert len(list(DataLoader(clips, num_workers=2))) == 6
        with pytest.raises(InputError, match="more readers than clips, 5 ranks for 4"):
            list(worldreel.stream_clips(out, frames=9, labels=["cameras"]))


@pytest.mark.slow
@pytest.mark.parametrize("num_workers", [0, 1])
def test_stream_continues_across_epochs_and_shuffles_reproducibly(out: Path, num_workers: int) -> None:
    def read(length: int, **options: object) -> list[str]:
        clips = worldreel.stream_clips(out, frames=9, labels=["cameras"], **options)
        loader = DataLoader(clips.with_epoch(length) if length else clips, batch_size=None, num_workers=num_workers)
        return [item["id"] for _ in range(4 if length else 3) for item in loader]

    kept = [item["id"] for item in worldreel.ClipDataset(out, frames=9, labels=["cameras"])]
    assert read(3) == kept * 3

    shuffled = read(0, shuffle=True, seed=1)
    passes = [shuffled[first : first + 4] for first in (0, 4, 8)]
    assert all(sorted(ids) == sorted(kept) for ids in passes)
    assert passes[0] != passes[1] != passes[2]

    # Without `seed`, the stream uses the seed of torch.
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(1)
        assert read(3, shuffle=True) == shuffled != read(0, shuffle=True, seed=2)


@pytest.mark.slow
def test_a_dataset_works_after_a_change_of_directory(out: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(out.parent)
    dataset, stream = (make(out.name, frames=9) for make in (worldreel.ClipDataset, worldreel.stream_clips))
    monkeypatch.chdir(out)
    assert dataset[0]["id"] == next(iter(stream))["id"]


@pytest.mark.slow
def test_loaders_return_a_mask_of_pixels_with_unknown_motion(tmp_path: Path) -> None:
    """The mask is empty if the clip stores none, and covers everything if the clip has no motion labels."""
    clip = scene.tiny("orbit")
    unknown = ~clip.motion.dynamic & (np.arange(64) < 8)
    clips = [clip.with_(motion=replace(clip.motion, unknown=unknown)), scene.tiny("dolly")]
    folder = shot.store([*clips, scene.tiny("lateral").with_(motion=None)], tmp_path / "out")
    command.worldreel("curate", folder, NO_PREVIEWS, *(f"--set=checks.{name}=null" for name in Checks.model_fields))

    for make in (worldreel.ClipDataset, worldreel.stream_clips):
        masks_by_id = {item["id"]: item["unknown"] for item in make(folder, labels=["dynamic"])}
        assert np.array_equal(masks_by_id.pop(clips[0].id), unknown)
        assert not masks_by_id.pop(clips[1].id).any()
        assert [bool(mask.all()) for mask in masks_by_id.values()] == [True]


@pytest.mark.slow
def test_loaders_raise_if_clips_were_relabeled_after_curation(annotated: Path, tmp_path: Path) -> None:
    folder = shutil.copytree(annotated / "data", tmp_path / "out")
    command.worldreel("curate", folder, NO_PREVIEWS)
    dataset = worldreel.ClipDataset(folder)
    stream = worldreel.stream_clips(folder)

    redo_options = "--inline", "--redo", *command.SMALL, "--set=motion.max_speed_ratio=3"
    assert "3 of 4 videos failed" in command.refusal("annotate", annotated / "videos", folder, *redo_options)

    for use in (lambda: dataset[0], lambda: list(stream), lambda: worldreel.ClipDataset(folder)):
        with pytest.raises(InputError, match=r"is out of date.*worldreel curate"):
            use()


@pytest.mark.slow
def test_loaders_warn_how_many_clips_are_upscaled(out: Path) -> None:
    message = r"3 of 4 clips are enlarged \(from 48x64 to 64x64\).*cut.height=64 --set cut.width=64"
    for make in (worldreel.ClipDataset, worldreel.stream_clips):
        with pytest.warns(UserWarning, match=message):
            make(out, frames=9, size=(64, 64))
        make(out, frames=9, size=(48, 48))  # a warning would be an error


@pytest.mark.slow
def test_label_warns_about_frames_beyond_the_limit_of_clips(tmp_path: Path) -> None:
    video = quick.video(tmp_path / "a.mp4", 0, frames=10)
    options = [*SMALL, KNOWN_FOCAL, "cut.frames=5", "cut.max_clips_per_shot=1"]

    with pytest.warns(UserWarning, match="beyond cut.max_clips_per_shot=1"):
        worldreel.label(video, recipe="embedded", options=options)


@pytest.mark.slow
def test_label_does_not_warn_about_the_frames_that_a_lower_rate_skips(tmp_path: Path, recwarn) -> None:
    video = quick.video(tmp_path / "a.mp4", 0, frames=10)

    (clip,) = worldreel.label(video, recipe="embedded", options=[*SMALL, KNOWN_FOCAL, "cut.frames=5", "cut.fps=4"])

    assert clip.frames.tolist() == [0, 2, 4, 6, 8]
    assert not recwarn
