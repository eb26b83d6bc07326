"""No sample spans a jump in time, and each sample states its own frame rate."""

import json
from pathlib import Path

import numpy as np
import pyarrow.parquet as pq
import pytest

from tests.support.command import terminal_output
from tests.support.curation import ALL, curate_recipe, selected
from tests.support.dropped_frames import walk, with_times
from tests.support.training import ranks
from worldreel.curate import select
from worldreel.pipelines.api.clip_dataset import ClipDataset
from worldreel.shared import shards
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.errors import InputError
from worldreel.shared.video import timing
from worldreel.train.config import Reading, Size
from worldreel.train.data import prompts, reader
from worldreel.train.data.clips import Selection
from worldreel.train.data.stream import Stream

pytestmark = pytest.mark.slow
SIZES = [Size(frames=9, height=48, width=64)]
BURST = [3] * 9 + [9] + [3] * 14
SLOWING = [1] * 12 + [2] * 12


def timed_clip(steps: list[int]) -> AnnotatedClip:
    """Returns a clip of 25 frames with these steps, in thirtieths of a second. Its source has dropped frames."""
    return with_times(walk(tuple(range(25))), np.cumsum([0, *steps]) / 30).with_(frames=np.arange(25) * min(steps))


def write_curated(folder: Path, clip: AnnotatedClip, *options: str, **columns) -> str:
    row = shards.index_row(clip, work_key="key") | columns
    shards.write_shard(folder / "shards", "a-000000", [(clip.id, shards.encode(clip, shards.Store()), row)])
    select.curate(str(folder), curate_recipe(ALL, ["splits.validation=0", "splits.test=0", *options]))
    return str(folder)


def sample_prompts(folder: str, **options) -> dict[int, str]:
    """Returns the prompt that the trainer gets for each first frame of a sample."""
    stream = Stream(folder, sizes=SIZES, **options)
    positions = {stream[position].start: position for position in range(60)}
    batch = reader.read(stream, folder, ["rgb"], Reading(), list(positions.values())).batch
    return dict(zip(positions, batch.captions))


@pytest.mark.parametrize("partial_clips", [False, True])
@pytest.mark.parametrize("jump", [6, 9])
def test_samples_lie_on_either_side_of_a_jump_and_have_their_own_rate(tmp_path, jump, partial_clips):
    folder = write_curated(tmp_path, timed_clip([3] * 9 + [jump] + [3] * 14))

    assert sample_prompts(folder, partial_clips=partial_clips) == dict.fromkeys(
        (0, 12, 16), "A box. (10 frames a second)"
    )


def test_samples_avoid_a_jump_that_ends_at_a_latent_frame(tmp_path):
    assert sample_prompts(write_curated(tmp_path, timed_clip([1] * 11 + [3] + [1] * 12))).keys() == {0, 12, 16}


def test_curate_names_the_jump_and_the_rate_beside_it(tmp_path):
    (row,) = selected(write_curated(tmp_path, timed_clip(BURST))).values()

    assert row["reasons"] == ["split_at_jumps: time jumps before frame 10"]
    assert row["fps"] == 10


def test_curate_finds_the_jumps_of_an_index_that_does_not_list_them(tmp_path):
    folder = write_curated(tmp_path, timed_clip(BURST), jumps=None, seconds=None)
    assert sample_prompts(folder).keys() == {0, 12, 16}


def test_the_model_gets_the_rate_of_its_samples(tmp_path):
    assert Stream(write_curated(tmp_path, timed_clip(BURST)), sizes=SIZES).fps == 10


def test_clip_dataset_gives_frames_without_the_jump_at_their_own_rate(tmp_path):
    item = ClipDataset(write_curated(tmp_path, timed_clip(BURST)), labels=["rgb"])[0]
    assert (len(item["rgb"]), item["fps"]) == (13, 10)


def test_splitting_at_jumps_can_be_turned_off(tmp_path):
    folder = write_curated(tmp_path, timed_clip(BURST), "split_at_jumps=false")
    assert sample_prompts(folder).keys() == {0, 4, 8, 12, 16}


def test_a_clip_that_a_review_keeps_is_not_split(tmp_path):
    clip = timed_clip(BURST)
    (tmp_path / "reviews.json").write_text(json.dumps({clip.id: "keep"}))
    folder = write_curated(tmp_path / "out", clip, f"reviews={tmp_path}/reviews.json")
    assert sample_prompts(folder).keys() == {0, 4, 8, 12, 16}


@pytest.mark.parametrize("motion_words", [0, 1])
def test_prompts_follow_a_change_of_rate_and_are_known_in_advance(tmp_path, motion_words):
    folder = write_curated(tmp_path, timed_clip(SLOWING))

    by_start = sample_prompts(folder, motion_words=motion_words)

    rates = {start: int(prompt.rpartition("(")[2].split()[0]) for start, prompt in by_start.items()}
    assert rates == {0: 30, 4: 30, 8: 20, 12: 15, 16: 15}
    recipe = ranks.generator(1).changed(sizes=SIZES, motion_words=motion_words)
    assert set(by_start.values()) <= set(prompts.of_selection(Selection(folder), recipe))


def test_a_clip_that_was_converted_to_a_fixed_rate_keeps_its_samples_and_that_rate(tmp_path):
    frames = np.rint(np.arange(25) * 25 / 24).astype(int)
    clip = with_times(timed_clip(BURST), frames / 25).with_(frames=frames, fps=24.0)

    assert sample_prompts(write_curated(tmp_path, clip)) == dict.fromkeys(
        range(0, 17, 4), "A box. (24 frames a second)"
    )


def test_the_jitter_of_a_clock_makes_no_jump_of_the_long_step_of_a_rate_conversion(tmp_path):
    frames = np.rint(np.arange(25) * 25 / 24).astype(int)
    seconds = np.floor(frames / 25 * 64 + 0.2) / 64  # the clock of Windows ticks 64 times a second
    clip = with_times(timed_clip(BURST), seconds).with_(frames=frames, fps=24.0)

    (row,) = selected(write_curated(tmp_path, clip)).values()

    assert row["keep"]


def test_rounding_of_the_times_neither_hides_a_jump_nor_makes_one():
    with_gap = np.cumsum([0, *[1] * 12, 3, *[1] * 11])
    strided = np.cumsum([0, *[4] * 12, 7, *[4] * 11])
    converted = np.rint(np.arange(49) * 25 / 24).astype(int)

    for start in range(100):
        assert timing.find_jumps((start + with_gap) / 30, with_gap) == [13]
        assert timing.find_jumps(np.round((start + strided) / 60, 3), strided) == [13]
        ticks = np.floor((converted / 25 + start / 9.98) * 64)
        assert timing.find_jumps(np.round(ticks / 64, 3), converted) == []


def test_a_jump_is_found_where_repeated_frames_were_left_out(tmp_path):
    clip = timed_clip(BURST).with_(frames=np.cumsum([0, *BURST]))
    assert sample_prompts(write_curated(tmp_path, clip)).keys() == {0, 12, 16}


def test_no_kept_range_is_shorter_than_five_frames(tmp_path):
    write_curated(tmp_path, timed_clip([3, 1, 1, 1] * 4 + [1] * 8))
    assert pq.read_table(tmp_path / "selection.parquet")["kept_frames"].to_pylist() == [[{"first": 16, "last": 24}]]


def test_a_range_of_exactly_five_frames_is_kept(tmp_path):
    write_curated(tmp_path, timed_clip([1] * 4 + [3] + [1] * 19))
    assert pq.read_table(tmp_path / "selection.parquet")["kept_frames"][0][0].as_py() == {"first": 0, "last": 4}


def test_a_video_that_slows_down_is_split_once_and_keeps_its_slow_part(tmp_path):
    assert sample_prompts(write_curated(tmp_path, timed_clip([1] * 15 + [3] * 9))) == {
        **dict.fromkeys((0, 4), "A box. (30 frames a second)"),
        16: "A box. (10 frames a second)",
    }


@pytest.mark.parametrize("partial_clips", [False, True])
def test_if_a_jump_leaves_too_few_frames_the_error_names_the_remedy_that_works(tmp_path, partial_clips):
    sizes = [Size(frames=25, height=48, width=64)]
    with pytest.raises(InputError, match="split_at_jumps=false") as error:
        Stream(write_curated(tmp_path / "split", timed_clip(BURST)), sizes=sizes, partial_clips=partial_clips)

    assert "partial_clips" not in str(error.value).replace(str(tmp_path), "")
    assert Stream(write_curated(tmp_path / "whole", timed_clip(BURST), "split_at_jumps=false"), sizes=sizes).num_clips


def test_an_exported_npz_file_has_the_times_of_uneven_frames(tmp_path):
    folder = write_curated(tmp_path / "out", timed_clip(BURST), "split_at_jumps=false")
    terminal_output("export", folder, "--format=npz", "--no-motion", "--workers=1", "--to", tmp_path / "npz")

    (path,) = (tmp_path / "npz").glob("*.npz")
    np.testing.assert_allclose(np.diff(np.load(path)["seconds"]) * 30, BURST, atol=1e-3)


@pytest.mark.parametrize("partial_clips", [False, True])
def test_advice_for_a_clip_that_is_too_short_beside_its_jump_does_what_it_promises(tmp_path, partial_clips):
    clips = [timed_clip(BURST).with_(id="jumps"), timed_clip([3] * 24).with_(id="even", source="even.mp4")]
    items = [(clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip, work_key="key")) for clip in clips]
    shards.write_shard(tmp_path / "shards", "a-000000", items)

    def open_stream(*options):
        recipe = curate_recipe(ALL, ["splits.validation=0", "splits.test=0", "duplicates=null", *options])
        select.curate(str(tmp_path), recipe)
        return Stream(str(tmp_path), sizes=[Size(frames=25, height=48, width=64)], partial_clips=partial_clips)

    stream = open_stream()
    assert (stream.num_clips, stream.describe_partial()) == (1, "")
    assert "split_at_jumps=false" in stream.short_partial

    stream = open_stream("split_at_jumps=false")
    assert (stream.num_clips, stream.short_partial) == (2, "")
