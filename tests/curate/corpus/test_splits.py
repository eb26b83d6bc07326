"""Validation is held out: a video keeps its split, and shares it with its duplicates and its group."""

import hashlib
import random
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

from tests.support.curation import ALL, curate_recipe, printed, row, selected, write
from worldreel.curate import select
from worldreel.shared.errors import InputError
from worldreel.shared.shards.selection import read_selection, write_selection

SHARES = ["splits.validation=0.3", "splits.test=0.2"]


def video(name: str, folder: str = "/videos", **more: Any) -> list[dict[str, Any]]:
    facts = {"source": f"{folder}/{name}.mp4", "source_sha256": f"bytes of {name}"} | more
    return [row(f"{name}:{number}", **facts) for number in range(2)]


def curate_splits(folder: Path, videos: list[list[dict[str, Any]]], *options: str) -> dict[str, str]:
    """Writes a dataset with exactly these videos, curates it, and returns each video's split by its name."""
    out = write(folder, [clip for clips in videos for clip in clips])
    select.curate(out, curate_recipe(ALL, [*SHARES, *options]))
    assigned = {(clip_id.partition(":")[0], clip["split"]) for clip_id, clip in selected(out).items()}
    assert len(assigned) == len(videos)
    return dict(assigned)


def test_splits_stay_stable_and_duplicates_share_them_as_videos_are_added_and_moved(tmp_path: Path) -> None:
    rng = random.Random(0)
    phash = dict[str, int]()
    before = dict[str, str]()
    for step in range(5):
        for number in range(15):  # new videos, and duplicates of old and new ones
            is_copy = phash and rng.random() < 0.5
            phash[f"{step}-{number}"] = rng.choice(list(phash.values())) if is_copy else rng.getrandbits(63)
        videos = [
            video(name, f"/moved/{rng.random()}", phash=bits ^ 1 << rng.randrange(63), **more)
            for name, bits in phash.items()
            for more in [{"source_sha256": None} if name.endswith("1") else {}]  # as of a dataset
        ]
        rng.shuffle(videos)

        now = curate_splits(tmp_path, videos)

        assert now.items() >= before.items()
        assert len({(phash[name], split) for name, split in now.items()}) == len(set(phash.values()))
        before = now

    assert len(set(before.values())) == 3


def test_a_file_that_changes_keeps_its_split(tmp_path: Path) -> None:
    before = curate_splits(tmp_path, [video(f"old{n}", source=f"/videos/{n}.mp4") for n in range(20)])
    after = curate_splits(tmp_path, [video(f"new{n}", source=f"/videos/{n}.mp4") for n in range(20)])
    assert after == {name.replace("old", "new"): split for name, split in before.items()}


def test_splits_depend_on_video_content_and_seed_but_not_on_the_path(tmp_path: Path) -> None:
    original, moved, reseeded = (
        curate_splits(tmp_path / folder, [video(str(name), f"/{folder}") for name in range(300)], f"splits.seed={seed}")
        for folder, seed in (("a", 0), ("b", 0), ("c", 1))
    )
    assert original == moved
    assert sum(original[name] == reseeded[name] for name in original) / 300 == pytest.approx(
        0.25 + 0.09 + 0.04, abs=0.1
    )


def test_curate_preserves_the_splits_that_an_earlier_release_assigned(tmp_path: Path) -> None:
    def earlier_split(source: str) -> str:
        share = int.from_bytes(hashlib.blake2b(f"5:{source}".encode(), digest_size=8).digest()) / 2**64
        return "test" if share < 0.2 else "validation" if share < 0.5 else "train"

    names = [str(name) for name in range(30)]
    curate_splits(tmp_path, [video(name) for name in names])
    sources = {name: f"https://host/{name}.mp4?ticket=1" for name in names}
    rows = read_selection(tmp_path).to_pylist()
    write_selection(tmp_path, [pa.Table.from_pylist([r | {"source": sources[r["clip_id"][:-2]]} for r in rows])])

    for folder in ("/moved", "/moved/again"):
        assigned = curate_splits(tmp_path, [video(name, folder, phash=0) for name in names], "splits.seed=5")
        assert assigned == {name: earlier_split(source) for name, source in sources.items()}
        assert {clip["split"] for clip in selected(str(tmp_path)).values() if clip["keep"]} == {"test"}


def test_group_regex_keeps_all_parts_of_a_recording_in_one_split(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def parts(count: int, folder: str) -> list[list[dict[str, Any]]]:
        return [video(f"{name}_part{part}", folder) for name in range(20) for part in range(count)] + [video("alone")]

    apart = curate_splits(tmp_path, parts(3, "/a"))
    grouped = curate_splits(tmp_path, parts(3, "/a"), "splits.group=(.*)_part")
    assert f"{sum(apart[name] != grouped[name] for name in apart)} videos to another split" in caplog.text

    # Parts that are added later join their group.
    later = curate_splits(tmp_path, parts(5, "/b"), "splits.group=(.*)_part")
    assert later.items() >= grouped.items()
    assert len({(name.partition("_")[0], split) for name, split in later.items()}) == 21
    assert len(set(later.values())) == 3

    for pattern, message in (("take", "matches no video's path"), ("(", "not a valid regular expression")):
        with pytest.raises(InputError, match=message):
            curate_splits(tmp_path, parts(1, "/a"), f"splits.group={pattern}")


def test_duplicate_of_a_test_video_joins_its_split_or_is_dropped(tmp_path: Path) -> None:
    videos = [video("held", split="test", phash=1), video("copy", phash=1), video("leak", split="train", phash=1)]
    no_shares = ["splits.validation=0", "splits.test=0"]
    assert curate_splits(tmp_path, videos, *no_shares) == {"held": "test", "copy": "test", "leak": "train"}
    assert selected(str(tmp_path))["leak:0"]["reasons"][0].startswith("splits: shows held-out footage of ")
    assert set(curate_splits(tmp_path, videos, *no_shares, "splits.given=false").values()) == {"train"}


def videos_in_split(split: str | None, count: int = 40) -> list[list[dict[str, Any]]]:
    return [video(str(name), split=split) for name in range(count)]


def test_missing_validation_or_test_split_is_sampled_from_the_training_videos(tmp_path: Path) -> None:
    random_splits = curate_splits(tmp_path / "plain", videos_in_split(None))
    assert curate_splits(tmp_path / "only train", videos_in_split("train")) == random_splits
    assigned = curate_splits(tmp_path / "with test", [*videos_in_split("train"), video("own", split="test")])
    assert assigned == {name: split.replace("test", "train") for name, split in random_splits.items()} | {"own": "test"}
    assert set(curate_splits(tmp_path / "strict", videos_in_split("train"), "splits.given=true").values()) == {"train"}


def test_held_out_videos_and_their_duplicates_stay_held_out_when_later_listed_as_train(tmp_path: Path) -> None:
    before = curate_splits(tmp_path, [video(str(name), phash=255 << name) for name in range(0, 56, 4)])
    assert len(set(before.values())) == 3
    videos = [video(name, phash=255 << int(name), split="train") for name in before]
    duplicates = [video(f"copy of {name}", phash=255 << int(name), split="train") for name in before]
    assigned = curate_splits(tmp_path, [*videos, *duplicates, video("v", split="validation"), video("t", split="test")])
    assert all(assigned[name] == assigned[f"copy of {name}"] == split for name, split in before.items())


DEFAULT_SHARES = ["splits.validation=0.01", "splits.test=0.01"]


@pytest.fixture
def unlucky_name(tmp_path: Path) -> str:
    """The name of a video that the default options hold out of a large dataset."""
    splits = curate_splits(tmp_path / "large", videos_in_split(None, 200), *DEFAULT_SHARES)
    return next(name for name, split in splits.items() if split != "train")


@pytest.mark.parametrize("given", [None, "train"])
def test_only_video_is_used_for_training_even_after_others_are_added(
    tmp_path: Path, unlucky_name: str, given: str | None
) -> None:
    for videos in ([video(unlucky_name, split=given)], videos_in_split(given, 200)):
        assert curate_splits(tmp_path / "small", videos, *DEFAULT_SHARES)[unlucky_name] == "train"


def test_only_video_is_held_out_if_it_was_before_or_if_the_user_asks(tmp_path: Path, unlucky_name: str) -> None:
    assert curate_splits(tmp_path / "large", [video(unlucky_name)], *DEFAULT_SHARES)[unlucky_name] != "train"
    assert curate_splits(tmp_path / "fractions", [video(unlucky_name)])[unlucky_name] != "train"
    assert (
        curate_splits(tmp_path / "given", [video(unlucky_name, split="test")], *DEFAULT_SHARES)[unlucky_name] == "test"
    )


ONLY_VALIDATION = ["splits.validation=0.0001", "splits.test=0"]


def test_one_new_video_is_held_out_for_validation_from_ten_videos_on(tmp_path: Path) -> None:
    assert set(curate_splits(tmp_path, videos_in_split(None, 9), *ONLY_VALIDATION).values()) == {"train"}
    for count in (10, 12):
        splits = curate_splits(tmp_path, videos_in_split(None, count), *ONLY_VALIDATION)
        assert [name for name, split in splits.items() if split != "train"] == ["9"]
        assert splits["9"] == "validation"


def test_no_video_is_moved_to_fill_the_validation_split(tmp_path: Path) -> None:
    for options in (["splits.validation=0", "splits.test=0"], ONLY_VALIDATION):
        assert set(curate_splits(tmp_path, videos_in_split(None, 12), *options).values()) == {"train"}


def test_videos_of_one_recording_share_a_split_and_one_that_was_divided_is_held_out(tmp_path: Path) -> None:
    recorded = [video(str(name), recording=f"take {name % 10}") for name in range(40)]
    splits = curate_splits(tmp_path / "new", recorded)
    assert len({(int(name) % 10, split) for name, split in splits.items()}) == 10
    assert len(set(splits.values())) > 1

    before = curate_splits(tmp_path / "old", videos_in_split(None))
    recorded = [video(str(name), recording=f"take {name % 20}") for name in range(40)]
    after = curate_splits(tmp_path / "old", recorded)
    assert after != before
    for take in range(20):
        names = str(take), str(take + 20)
        expected = min((before[name] for name in names), key=["test", "validation", "train"].index)
        assert [after[name] for name in names] == [expected, expected]
    assert curate_splits(tmp_path / "old", recorded) == after


def test_related_videos_that_were_given_several_splits_are_reported(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    recorded = [video(str(name), recording="one take") for name in range(40)]
    curate_splits(tmp_path / "new", recorded)
    assert "with a held-out video" not in caplog.text

    views = [video("left", split="train", recording="one take"), video("right", split="test", recording="one take")]
    curate_splits(tmp_path / "given", views, "splits.given=true")
    assert "1 training video with a held-out video" in caplog.text


def test_a_group_that_contradicts_the_given_splits_is_refused(tmp_path: Path) -> None:
    options = "splits.group=(.*)_part", "splits.given=true"
    parts = [video("walk_part1", split="train"), video("walk_part2", split="test")]
    with pytest.raises(InputError, match="links 1 training video with a held-out video"):
        curate_splits(tmp_path / "divided", parts, *options)

    parts = [video("walk_part1", split="train"), video("ride_part1", split="test"), video("ride_part2")]
    splits = curate_splits(tmp_path / "whole", parts, *options)
    assert splits == {"walk_part1": "train", "ride_part1": "test", "ride_part2": "test"}


def test_summary_says_if_a_split_is_far_from_its_fraction(tmp_path: Path) -> None:
    def curate_and_print(name: str, videos: list[list[dict[str, Any]]]) -> str:
        out = write(tmp_path / name, [clip for clips in videos for clip in clips])
        return " ".join(printed(select.curate(out, curate_recipe(ALL, SHARES))))

    assert "asks for" not in curate_and_print("even", videos_in_split(None))
    one_group = [video(f"part{name}", recording="same") for name in range(200)]
    assert "`splits.validation` asks for 30%" in curate_and_print("skewed", [*videos_in_split(None), *one_group])
