"""A moving object cannot lie behind the background that it hides."""

from collections import Counter
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from pyarrow import parquet

import worldreel
from tests.support import scene
from tests.support.command import terminal_output
from tests.support.curation import ALL, curate_recipe
from tests.support.labeling import bare
from tests.support.wrong_labels import write_run
from worldreel.curate import measure, select
from worldreel.curate.label_grid import View
from worldreel.pipelines.common.clip_filter import ClipFilter
from worldreel.pipelines.curate.score import add_scores
from worldreel.pipelines.evaluate.audit.diagnose import apply_repairs
from worldreel.pipelines.evaluate.audit.worker import examine
from worldreel.shared import shards
from worldreel.shared.clip import AnnotatedClip, Flow, Motion
from worldreel.shared.labels.occlusion import find_contradictions
from worldreel.shared.labels.pixel_filter import PixelFilter
from worldreel.shared.shards import exclusion_columns
from worldreel.shared.shards.selection import Frames
from worldreel.train.config import Reading, Size
from worldreel.train.data import moving_pixels, reader
from worldreel.train.data.stream import Stream

NUM_FRAMES = 17
WALL_Z = 10.0
WRONG_FRAMES = slice(7, 10)


def before_a_wall(*, speed_px: int = 3, has_instances: bool = True) -> AnnotatedClip:
    """Returns exact labels of a fixed camera, before which two squares move sideways at half the distance of a wall."""
    room = scene.tiny("static", frames=NUM_FRAMES)
    ids = np.zeros(room.shape, np.int32)
    for frame in range(NUM_FRAMES):
        columns = slice(speed_px * frame, speed_px * frame + 14)
        ids[frame, 4:18, columns] = 1
        ids[frame, 26:44, columns] = 2

    motion = Motion.of_masks(ids > 0, "exact", instances=ids if has_instances else None)
    valid = np.ones_like(motion.scene_flow_valid)
    motion = replace(
        motion, scene_flow_valid=valid, key_scene_flow=motion.scene_flow[::4], key_scene_flow_valid=valid[::4]
    )
    z = np.where(ids > 0, WALL_Z / 2, WALL_Z).astype(np.float32)
    return bare(room, cameras=room.cameras, depth=replace(room.depth, z=z), motion=motion)


def with_depth(clip: AnnotatedClip, where: np.ndarray, z: float) -> AnnotatedClip:
    return clip.with_(depth=replace(clip.depth, z=np.where(where, np.float32(z), clip.depth.z)))


def upper_square(frames: slice) -> np.ndarray:
    mask = np.zeros(before_a_wall().shape, bool)
    mask[frames] = before_a_wall().motion.instances[frames] == 1
    return mask


def wrong_clip(*, has_instances: bool = True) -> AnnotatedClip:
    return with_depth(before_a_wall(has_instances=has_instances), upper_square(WRONG_FRAMES), 1.3 * WALL_Z)


def curate(folder: str, *options: str) -> dict:
    options = ("duplicates=null", "splits.validation=0", "splits.test=0", *options)
    select.curate(folder, curate_recipe(ALL, list(options)))
    return parquet.read_table(f"{folder}/selection.parquet").to_pylist()[0]


@pytest.fixture
def dataset(tmp_path: Path) -> str:
    """A curated folder with the wrong clip, in the default codec, which can decode single frames."""
    clip = wrong_clip()
    clip = clip.with_(scores=measure.scores(clip))
    items = [(clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip))]
    shards.write_shard(str(tmp_path / "shards"), "x-000000", items)
    curate(str(tmp_path))
    return str(tmp_path)


@pytest.mark.parametrize("has_instances", [True, False])
def test_occlusion_check_marks_exactly_the_pixels_behind_the_background(has_instances: bool) -> None:
    mask = find_contradictions(wrong_clip(has_instances=has_instances)).mask

    assert np.array_equal(mask, upper_square(WRONG_FRAMES))


@pytest.mark.parametrize("has_instances", [True, False])
@pytest.mark.parametrize("is_wrong", [True, False])
def test_an_object_that_is_too_small_to_be_judged_follows_the_frames_nearby(
    has_instances: bool, is_wrong: bool
) -> None:
    clip = wrong_clip(has_instances=has_instances) if is_wrong else before_a_wall(has_instances=has_instances)

    # Only a thin line of each square is seen around the wrong frames, and the lower one is never wrong.
    is_seen = np.ones(clip.shape, bool)
    is_seen[: WRONG_FRAMES.start] = is_seen[WRONG_FRAMES.stop :] = np.isin(np.arange(clip.shape[1]), (10, 30))[:, None]
    clip = clip.with_(depth=replace(clip.depth, valid=is_seen | ~clip.motion.dynamic))

    expected = upper_square(slice(WRONG_FRAMES.start - 4, WRONG_FRAMES.stop + 4)) & is_seen & is_wrong
    assert np.array_equal(find_contradictions(clip).mask, expected)


def test_occlusion_check_marks_an_object_only_while_it_covers_nearer_background() -> None:
    clip = before_a_wall()
    is_patch = np.zeros(clip.shape, bool)
    is_patch[:, :22, :30] = True

    mask = find_contradictions(with_depth(clip, is_patch & ~clip.motion.dynamic, WALL_Z / 4)).mask

    assert np.array_equal(mask[:5], upper_square(slice(5))[:5])
    assert not mask[11:].any()


@pytest.mark.parametrize(("bar_px", "mask_covers_bars"), [(1, False), (6, False), (2, True)])
def test_occlusion_check_accepts_an_object_seen_through_a_fence(bar_px: int, mask_covers_bars: bool) -> None:
    clip = before_a_wall()
    period_px = 2 * bar_px + 2
    is_bar = np.broadcast_to(np.arange(clip.shape[2]) % period_px < bar_px, clip.shape)
    if mask_covers_bars:
        is_bar = is_bar | (np.arange(clip.shape[1]) % period_px < bar_px)[:, None]
        is_bar &= ~clip.motion.dynamic
    motion = replace(clip.motion, dynamic=clip.motion.dynamic & ~is_bar, instances=clip.motion.instances * ~is_bar)

    assert not find_contradictions(with_depth(clip.with_(motion=motion), is_bar, 2.0)).mask.any()


@pytest.mark.parametrize("has_instances", [True, False])
def test_occlusion_check_accepts_a_parked_object_that_drives_away(has_instances: bool) -> None:
    clip = before_a_wall(speed_px=0, has_instances=has_instances)
    frames_driven = (np.arange(NUM_FRAMES, dtype=np.float32) - 10).clip(min=0)[:, None, None]
    z = clip.depth.z + 0.1 * frames_driven * clip.motion.dynamic
    motion = replace(clip.motion, dynamic=clip.motion.dynamic & (frames_driven > 0))

    assert not find_contradictions(clip.with_(depth=replace(clip.depth, z=z), motion=motion)).mask.any()


def waiting_squares(first: int, last: int, step: float, *, has_instances: bool = False) -> AnnotatedClip:
    """Returns squares that rest, move along the line of sight from frame `first` to frame `last`, and rest again."""
    clip = before_a_wall(speed_px=0, has_instances=has_instances)
    frames = np.arange(NUM_FRAMES, dtype=np.float32)[:, None, None]
    z = clip.depth.z + step * (frames.clip(first, last) - first) * clip.motion.dynamic
    motion = replace(clip.motion, dynamic=clip.motion.dynamic & (frames >= first) & (frames < last))
    return clip.with_(depth=replace(clip.depth, z=z), motion=motion)


@pytest.mark.parametrize("has_instances", [True, False])
@pytest.mark.parametrize(
    "frames_and_step", [(9, 17, 0.5), (0, 7, -0.4), (9, 12, 0.5)], ids=["leaves", "arrives", "hops"]
)
def test_occlusion_check_accepts_an_object_that_starts_or_stops_between_latent_frames(
    frames_and_step: tuple[int, int, float], has_instances: bool
) -> None:
    assert not find_contradictions(waiting_squares(*frames_and_step, has_instances=has_instances)).mask.any()


def test_occlusion_check_accepts_a_receding_object_whose_mask_lacks_the_pixels_without_flow() -> None:
    clip = waiting_squares(9, 17, 0.5)
    clip.motion.dynamic[:13, 31:39, 3:11] = False

    assert not find_contradictions(clip).mask.any()


def test_occlusion_check_accepts_a_receding_object_whose_mask_begins_one_frame_late() -> None:
    clip = waiting_squares(9, 17, 0.5)
    clip.motion.dynamic[9] = False

    assert not find_contradictions(clip).mask.any()


def test_a_wall_that_shows_through_a_hole_in_an_object_remains_background() -> None:
    clip = wrong_clip(has_instances=False)
    ring = np.zeros(clip.shape, bool)
    ring[-1] = True
    ring[-1, 2:-2, 2:-2] = False
    clip.motion.dynamic[ring] = True

    assert find_contradictions(with_depth(clip, ring, WALL_Z / 2)).mask[upper_square(WRONG_FRAMES)].all()


def test_a_wall_is_still_compared_between_latent_frames_if_an_object_passes_before_it() -> None:
    view = View(before_a_wall())

    assert view.landing(4).usable.equal(view.static[:-4])


def test_training_accepts_an_object_that_starts_between_latent_frames_if_the_latents_are_cached(dataset: str) -> None:
    clip = waiting_squares(9, 17, 0.5)
    stream = Stream(dataset, batch=1)
    fetched = reader.SampleBytes(members=shards.encode(clip, shards.Store()))

    decoded = reader._decode_clip(stream, stream[0], fetched, range(0, NUM_FRAMES, 4))

    assert decoded.motion.key_scene_flow_valid.all()


@pytest.mark.parametrize("is_masked", [True, False])
def test_an_object_that_starts_between_latent_frames_is_a_rigid_patch_only_if_its_mask_is_missing(
    is_masked: bool,
) -> None:
    clip = before_a_wall(has_instances=False)
    shifts = (np.arange(NUM_FRAMES) - 9).clip(min=0)
    is_object = clip.motion.dynamic[shifts]
    steps = np.float32([3, 0]) * np.diff(shifts[::4]).astype(np.float32)[:, None, None, None]
    at_keys = is_object[::4, ..., None]
    clip = clip.with_(
        depth=replace(clip.depth, z=clip.depth.z[shifts]),
        key_flow=Flow(forward=at_keys[:-1] * steps, backward=at_keys[1:] * -steps, stride=4, source="exact"),
        motion=replace(clip.motion, dynamic=is_object & is_masked & (np.arange(NUM_FRAMES) >= 9)[:, None, None]),
    )

    assert (measure.scores(clip)["rigid_patches"] == 0) == is_masked


def test_occlusion_check_compensates_for_a_camera_that_moves_backward() -> None:
    clip = before_a_wall()
    distance = np.arange(NUM_FRAMES, dtype=np.float32)
    poses = clip.cameras.world_from_cam.copy()
    poses[:, 2, 3] = -distance
    depth = replace(clip.depth, z=clip.depth.z + distance[:, None, None])

    contradictions = find_contradictions(clip.with_(depth=depth, cameras=replace(clip.cameras, world_from_cam=poses)))

    assert np.nanmax(contradictions.worst_shares) == 0


def test_occlusion_check_ignores_background_hidden_by_a_neighboring_object() -> None:
    clip = before_a_wall()
    ids = np.zeros(clip.shape, np.int32)
    ids[:, 10:30, 10:20] = 1  # a distant walker, whose background is never visible
    ids[6, 10:30, 20] = 1
    ids[6, 10:30, 21:30] = 2  # a near person, who hides furniture
    depth_by_id = np.array([3, 5, 2], np.float32)
    z = depth_by_id[ids]
    motion = replace(clip.motion, dynamic=ids > 0, instances=ids)

    assert not find_contradictions(clip.with_(depth=replace(clip.depth, z=z), motion=motion)).mask.any()


@pytest.mark.parametrize("soft_weights", [True, False])
def test_depth_loss_weight_is_zero_only_where_an_object_lies_behind_the_background(
    dataset: str, soft_weights: bool
) -> None:
    row = curate(dataset, f"pixels.soft_weights={soft_weights}")

    item = worldreel.ClipDataset(dataset, labels=["depth"], weights=True)[0]

    assert (row["keep"], row["weight"]) == (True, 1)
    assert np.array_equal(item["depth_weight"], ~upper_square(WRONG_FRAMES))
    assert np.allclose(item["depth"], wrong_clip().depth.z, rtol=0.01)


def test_kept_clips_lack_the_wrong_depth_and_the_scene_flow_that_leads_to_it(dataset: str) -> None:
    (clip,) = worldreel.read_clips(dataset, kept=True)

    assert np.array_equal(clip.depth.valid, ~upper_square(WRONG_FRAMES))
    assert np.array_equal(clip.motion.scene_flow_valid, ~upper_square(slice(6, 10))[:-1])
    assert clip.depth.confidence is None


def test_training_masks_pixels_behind_the_background_in_every_sampled_window(dataset: str) -> None:
    stream = Stream(dataset, batch=1, sizes=[Size(frames=9, height=48, width=64)])
    parts = {"rgb", "depth", "cameras", "motion.key_scene_flow", "motion.key_scene_flow_valid"}

    for position in range(6):
        batch = reader.read(stream, dataset, parts, Reading(), [position]).batch
        latent_frames = stream[position].start + np.array([0, 4, 8])
        assert np.array_equal(batch.depth_weight[0], ~upper_square(WRONG_FRAMES)[latent_frames])
        assert np.array_equal(batch.along_weight[0, :-1], ~upper_square(slice(4, 9))[latent_frames[:-1]])


def test_disabling_the_occlusion_check_changes_the_data_hash_and_the_latent_cache_key(dataset: str) -> None:
    before = Stream(dataset, batch=1)
    window_before = before[0].window

    curate(dataset, "checks.occlusion=null")
    after = Stream(dataset, batch=1)

    assert after.hash != before.hash
    assert after[0].window != window_before


def test_occlusion_check_applies_to_an_older_clip_once_its_scores_are_added(tmp_path: Path) -> None:
    folder = write_run(tmp_path, wrong_clip())
    assert not curate(folder)["behind_scene"]

    add_scores(folder)

    assert curate(folder)["behind_scene"]


@pytest.mark.parametrize("soft_weights", [True, False])
def test_loss_summary_counts_the_pixels_excluded_for_lying_behind_the_background(
    dataset: str, soft_weights: bool
) -> None:
    row = curate(dataset)

    counts = moving_pixels.count(dataset, row, PixelFilter(soft_weights=soft_weights))
    fates = moving_pixels.count_outcomes("depth", counts, row, [Frames(0, NUM_FRAMES - 1)])

    num_behind = upper_square(WRONG_FRAMES)[:-1:4].sum()
    num_moving = wrong_clip().motion.dynamic[:-1:4].sum()
    assert +fates == {"they lie behind the background": num_behind, "reached": num_moving - num_behind}


def test_pixels_are_counted_again_after_the_check_is_switched_off(dataset: str) -> None:
    with_check = moving_pixels.fingerprint(curate(dataset), PixelFilter())

    without_check = moving_pixels.fingerprint(curate(dataset, "checks.occlusion=null"), PixelFilter())

    assert with_check != without_check


@pytest.mark.slow
@pytest.mark.parametrize("is_excluded", [True, False])
def test_a_new_version_of_the_check_outdates_only_what_was_derived_from_clips_that_it_affects(
    dataset: str, is_excluded: bool, tmp_path_factory, monkeypatch
) -> None:
    if not is_excluded:
        curate(dataset, "checks.occlusion=null")
    copies = tmp_path_factory.mktemp("copies")
    export = ("export", dataset, "--kept", "--format=npz", "--size=stored", "--to", copies / "export")

    def derive() -> dict:
        terminal_output("publish", dataset, copies / "publication", "--kept")
        row = parquet.read_table(f"{dataset}/selection.parquet").to_pylist()[0]
        stream = Stream(dataset, sizes=[Size(frames=NUM_FRAMES, height=48, width=64)])
        return {
            "publication": sorted(path.name for path in (copies / "publication").rglob("*.tar")),
            "latents": stream._excluded_labels(row, Frames(0, NUM_FRAMES - 1)),
            "counts": moving_pixels.fingerprint(row, PixelFilter()),
        }

    terminal_output(*export)
    before = derive()
    monkeypatch.setattr(exclusion_columns, "_BEHIND_SCENE_VERSION", "later")
    after = derive()

    assert {name: before[name] != after[name] for name in before} == dict.fromkeys(before, is_excluded)
    assert ("Exported 1 clip" in terminal_output(*export)) == is_excluded


def test_export_cache_key_distinguishes_occlusion_from_low_confidence_exclusions(dataset: str) -> None:
    (before,) = ClipFilter(kept=True).rows(dataset, Counter())
    path = f"{dataset}/selection.parquet"
    table = parquet.read_table(path)
    swapped = table.rename_columns({"behind_scene": "doubted_depth", "doubted_depth": "behind_scene"})
    parquet.write_table(swapped.replace_schema_metadata(table.schema.metadata), path)

    (after,) = ClipFilter(kept=True).rows(dataset, Counter())

    assert after["work_key"] != before["work_key"]


def audited_room() -> AnnotatedClip:
    return scene.clip("lateral", frames=13, height=96, width=128, focal=120.0)


@pytest.mark.slow
def test_audit_reports_an_object_behind_the_walls_and_invalidates_only_its_pixels() -> None:
    room = audited_room()
    clip = with_depth(room, room.motion.dynamic, 20.0)

    audit = examine(clip)
    repaired = apply_repairs(clip, audit.findings)

    assert audit.verdict == "wrong"
    assert audit.findings[0].cause.startswith("depth order")
    assert np.array_equal(repaired.depth.valid, room.depth.valid & ~room.motion.dynamic)
    assert repaired.depth.confidence is None
    assert not repaired.motion.scene_flow_valid[room.motion.dynamic[:-1]].any()
    assert examine(repaired).verdict == "sound"


@pytest.mark.slow
def test_the_audit_tolerates_a_small_object_behind_the_room() -> None:
    room = audited_room()
    is_small_object = np.zeros(room.shape, bool)
    is_small_object[6, 10:18, 60:68] = True
    motion = replace(room.motion, dynamic=room.motion.dynamic | is_small_object)
    clip = with_depth(room.with_(motion=motion), is_small_object, 20.0)

    assert find_contradictions(clip).worst_shares[6] == 1
    assert examine(clip).verdict == "sound"


def test_depth_that_may_be_sky_contradicts_no_object() -> None:
    clip = wrong_clip()
    confidence = np.where(clip.motion.dynamic, np.float32(1), np.float32(1 / 32))
    assert not find_contradictions(clip.with_(depth=replace(clip.depth, confidence=confidence))).mask.any()
