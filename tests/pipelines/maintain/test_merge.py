"""Runs the steps of "Merge two datasets" as docs/maintain.md gives them."""

import json
import shutil
from collections import Counter
from pathlib import Path

import pyarrow.parquet as pq
import pytest

from tests.support import living, manual
from tests.support.command import refusal, terminal_output, worldreel
from tests.support.curation import row, selected, write
from tests.support.workers.threads import run_annotate
from worldreel import read_clips
from worldreel.curate import select
from worldreel.pipelines.common.clip_filter import ClipFilter
from worldreel.pipelines.curate import decisions
from worldreel.pipelines.export import shots
from worldreel.shared import shards
from worldreel.shared.errors import InputError
from worldreel.shared.shards import removal_searches, selection

pytestmark = pytest.mark.slow
PAGE = manual.ROOT / "docs/maintain.md"
(EXAMPLE,) = (example for example in manual.find_examples(PAGE) if "curate merged" in example.command)
BAD_CAMERAS = {"annotators": {"cameras": "x"}, "score_pose_turn_deg": 99.0}


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def curate(folder: str, *options: str, reviews: dict[str, str] | None = None) -> None:
    Path("marks.json").write_text(json.dumps(reviews or {}))
    chosen = decisions.resolve(folder, None, ["report.previews=0", *options], "marks.json")
    select.curate(folder, chosen.recipe, marks=chosen.marks)
    Path("marks.json").unlink()


def merge() -> str:
    exec((manual.ROOT / "examples/merge_datasets.py").read_text(), {})
    return terminal_output(*EXAMPLE.command.split()[1:])


def read_kept_ids(folder: str) -> set[str]:
    return {clip_id for clip_id, clip in selected(folder).items() if clip["keep"]}


@pytest.fixture
def pixel_sums() -> dict[str, int]:
    """Labels two datasets with equal shard names and one common video. Returns each clip's pixel sum by its ID."""
    for folder, videos in (("first", {"a": 0, "common": 1}), ("second", {"b": 2, "common": 1})):
        shutil.rmtree("videos", ignore_errors=True)
        living.put("videos", **videos)
        run_annotate("videos", folder)
        curate(folder)
    assert living.stored_bytes(Path("first")).keys() == living.stored_bytes(Path("second")).keys()
    return dict([*living.clips("first").values(), *living.clips("second").values()])


def test_merged_folder_delivers_every_clip_once(pixel_sums: dict[str, int]) -> None:
    printed = merge()
    assert manual.matches(EXAMPLE.output or "", printed), printed

    assert read_kept_ids("merged") == pixel_sums.keys()
    worldreel("publish", "merged", "published", "--kept", "--workers=1")
    for clips in (read_clips("merged", kept=True), read_clips("published")):
        assert sorted((clip.id, int(clip.rgb.sum())) for clip in clips) == sorted(pixel_sums.items())


def test_merge_accepts_a_selection_with_fewer_columns(pixel_sums: dict[str, int]) -> None:
    path = "first/selection.parquet"
    pq.write_table(pq.read_table(path).drop_columns(["seconds", "jumps", "untested"]), path)
    splits = {clip_id: clip["split"] for clip_id, clip in (selected("first") | selected("second")).items()}

    merge()

    assert read_kept_ids("merged") == pixel_sums.keys()
    assert {clip_id: clip["split"] for clip_id, clip in selected("merged").items()} == splits


def test_merge_stops_at_a_selection_that_is_too_old_to_keep_its_splits(pixel_sums: dict[str, int]) -> None:
    pq.write_table(pq.read_table("first/selection.parquet").drop_columns("split_key"), "first/selection.parquet")
    with pytest.raises(AssertionError, match="Curate both folders again"):
        merge()


def test_merge_stops_at_a_video_that_was_removed_from_only_one_dataset(pixel_sums: dict[str, int]) -> None:
    worldreel("remove", "second", "videos/common.mp4")
    with pytest.raises(AssertionError, match=r"common\.mp4 from first too"):
        merge()


def test_clip_that_was_removed_from_one_dataset_is_left_out(pixel_sums: dict[str, int]) -> None:
    clip_id, _ = living.clips("second")["common", 0]
    worldreel("remove", "second", clip_id)
    assert "still stores removed clips" in merge()
    assert read_kept_ids("merged") == pixel_sums.keys() - {clip_id}
    (record,) = map(Path, removal_searches.list_files("merged"))
    assert record.read_bytes() == Path(*removal_searches.list_files("second")).read_bytes()


def test_later_removal_leaves_no_frames_in_the_merged_folder(pixel_sums: dict[str, int], caplog) -> None:
    merge()
    worldreel("remove", "first", "videos/a.mp4", "--copies=drop")
    assert "a" not in {Path(clip.source).stem for clip in shards.read_clips("merged")}
    assert "lacks 1 of" in caplog.text

    shutil.rmtree("merged")
    merge()
    assert len(read_kept_ids("merged")) == 4


def test_commands_in_the_merged_folder_never_change_the_originals(pixel_sums: dict[str, int]) -> None:
    before = living.stored_bytes(Path("first"))
    merge()

    assert "no clips can be removed" in refusal("remove", "merged", "videos/a.mp4")
    with pytest.raises(InputError, match="shards"):
        run_annotate("videos", "merged")
    clip = shards.read_index("merged").to_pylist()[0]
    living.correct_index(Path("merged"), Path(clip["shard"]).stem, {clip["clip_id"]: {"caption": "A dog."}})

    assert next(shards.read_clips("merged")).caption == "A dog."
    assert living.stored_bytes(Path("first")) == before


def test_merge_applies_reviews_and_licence_filter_and_finds_duplicates() -> None:
    for folder in ("first", "second"):
        rows = [row(f"{folder}-ugly"), row(f"{folder}-unfree", licence="CC-BY-NC-4.0"), row(folder, phash=1)]
        write(Path(folder), rows)
        curate(folder, "licences.commercial_ok=true", reviews={f"{folder}-ugly": "drop"})
    merge()
    assert read_kept_ids("merged") in ({"first"}, {"second"})


@pytest.mark.parametrize("option", ["drop_list", "keep_list"])
@pytest.mark.parametrize("listed", [("first",), ("second",), ("first", "second")])
def test_merge_applies_the_list_of_each_folder(option: str, listed: tuple[str, ...]) -> None:
    for folder in ("first", "second"):
        write(Path(folder), [row(f"{folder}-good"), row(f"{folder}-bad")])
        Path(f"{folder}.txt").write_text(f"{folder}-{'bad' if option == 'drop_list' else 'good'}.mp4")
        curate(folder, *[f"{option}={folder}.txt"] * (folder in listed))
    merge()
    assert read_kept_ids("merged") == read_kept_ids("first") | read_kept_ids("second")
    assert len(read_kept_ids("merged")) == 4 - len(listed)


@pytest.mark.parametrize("change", [{"clip_id": "replaced"}, {"work_key": "redone"}])
def test_merge_stops_at_a_clip_that_was_labeled_after_curating(change: dict[str, str]) -> None:
    curate(write(Path("first"), [row("a")]))
    Path("drop.txt").write_text("bad.mp4")
    curate(write(Path("second"), [row("b"), row("bad")]), "drop_list=drop.txt")
    write(Path("second"), [row("b"), row("bad") | change])
    with pytest.raises(AssertionError, match="Curate second again"):
        merge()

    curate("second")
    merge()
    assert read_kept_ids("merged") == {"a", "b"}


def test_merge_remembers_that_a_clip_is_not_a_copy() -> None:
    curate(write(Path("first"), [row("a")]))
    write(Path("second"), [row("large", phash=1, height=480), row("small", phash=1)])
    worldreel("curate", "second", "--set=report.clips=0", "--not-a-copy=small")
    merge()
    assert read_kept_ids("merged") == {"a", "large", "small"}


def test_merge_stops_at_contradictory_reviews() -> None:
    for folder, mark in (("first", "drop"), ("second", "keep")):
        write(Path(folder), [row("common"), row(folder)])
        curate(folder, reviews={"common": mark})
    with pytest.raises(AssertionError, match="reviews of common disagree"):
        merge()


def test_merge_keeps_splits_that_no_longer_follow_from_the_videos_content() -> None:
    for folder in ("first", "second"):
        for version in ("original", "re-encoded"):
            write(Path(folder), [row(f"{folder}{n}", source_sha256=f"{folder}{n}{version}") for n in range(20)])
            curate(folder, "splits.test=0.5")
    merge()
    before = selected("first") | selected("second")
    assert all(clip["split"] == before[clip_id]["split"] for clip_id, clip in selected("merged").items())


@pytest.mark.parametrize("splits", [("train", "test"), ("test", "train")])
def test_common_clip_stays_held_out_if_either_dataset_holds_it_out(splits: tuple[str, str]) -> None:
    for folder, split in zip(("first", "second"), splits):
        write(Path(folder), [row("common", source=f"/{folder}.mp4", source_sha256="same", phash=1, split=split)])
        curate(folder)
    merge()
    assert [(clip["keep"], clip["split"]) for clip in selected("merged").values()] == [(True, "test")]


def test_readers_deliver_the_copy_of_a_common_clip_that_curate_kept(pixel_sums: dict[str, int]) -> None:
    clip_id, _ = living.clips("first")["common", 0]
    (index,) = Path("first/shards").glob("*.parquet")
    living.correct_index(Path("first"), index.stem, {clip_id: {"score.pose_turn_deg": 99.0, "caption": "bad cameras"}})
    merge()
    assert [clip.caption for clip in read_clips("merged", kept=True) if clip.id == clip_id] == [""]


def test_held_out_copy_is_preferred_to_a_training_copy_with_better_labels() -> None:
    common = {"source_sha256": "same", "phash": 1}
    training = row("common", source="/train/a.mp4", split="train", **common)
    held_out = row("common", source="/test/a.mp4", split="test", **common, **BAD_CAMERAS)
    curate(write(Path("merged"), [training], [held_out]))
    assert selected("merged")["common"]["split"] == "test"


def test_partly_usable_copy_is_preferred_to_one_whose_labeling_failed() -> None:
    curate(write(Path("merged"), [row("common", status="failed")], [row("common", **BAD_CAMERAS)]))
    (clips,) = selection.iter_selection("merged", ["partial_weight"])
    assert clips == [{"partial_weight": 0.5}]


def test_limits_judge_a_common_clip_by_its_chosen_copy() -> None:
    curate(write(Path("merged"), [row("common", **BAD_CAMERAS)], [row("common"), row("other")]), "best.clips=1")
    assert len(read_kept_ids("merged")) == 1


@pytest.mark.parametrize("folder", ["merged", "tars"])
def test_shots_have_every_kept_clip_and_are_solved_from_the_chosen_copies(folder: str) -> None:
    write(Path("merged"), [row("common", **BAD_CAMERAS), row("a")], [row("common", caption="good"), row("b")])
    shutil.copytree("merged/shards", "tars")
    curate(folder)

    groups = shots.choose_groups(folder, ClipFilter(kept=True), Counter())

    captions = {clip["clip_id"]: clip["caption"] for group in groups for clip in group.solved_rows}
    assert captions == {"a": "", "common": "good", "b": ""}


def test_rejected_copy_does_not_replace_a_kept_one_whose_tar_is_missing() -> None:
    curate(write(Path("merged"), [row("common", **BAD_CAMERAS), row("a")], [row("common")]))
    Path("merged/shards/x-000001.tar").unlink()
    assert [clip["clip_id"] for clip in ClipFilter(kept=True).rows("merged", Counter())] == ["a"]
