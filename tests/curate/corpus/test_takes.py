"""Takes of one scene are no copies of each other, and however many there are, they hide no true copy."""

from collections import Counter
from functools import cache
from pathlib import Path

import numpy as np
import pytest

from tests.curate.corpus.test_duplicates import panning_video
from tests.curate.corpus.test_withheld import curate_and_list_kept
from tests.support.curation import row, selected, write
from tests.support.takes import EDITS, draw_take, make_background, reencoded, resized
from worldreel.curate.corpus.duplicates import stored
from worldreel.curate.corpus.duplicates.evidence import Evidence, SketchPair
from worldreel.curate.corpus.duplicates.same_footage import Footage, find_overlap, is_edited_copy
from worldreel.curate.corpus.duplicates.views import UNEDITED
from worldreel.curate.corpus.footage.datasets import find_copies, find_copies_within, find_withheld
from worldreel.shared import shards
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.shards import codecs, removal_searches, search_results, sketch
from worldreel.shared.shards.fingerprints import read_fingerprints
from worldreel.shared.shards.stored_frames import COLUMNS

FRAMES = 12
WALKERS = {"low": ((6, 18), 0.7), "faint": ((2, 5), 0.1), "large": ((18, 38), 0.3)}


@cache
def take(number: int, walker: str = "faint") -> np.ndarray:
    return draw_take(make_background(0), np.random.default_rng(number), FRAMES, *WALKERS[walker])


def make_clip(name: str, rgb: np.ndarray) -> AnnotatedClip:
    return AnnotatedClip(id=name, rgb=np.ascontiguousarray(rgb), fps=8, source=name, frames=np.arange(len(rgb)))


def make_row(name: str, rgb: np.ndarray, *, is_old: bool = False, **columns: object) -> dict:
    """All takes have one perceptual hash. An old sketch has only thumbnails."""
    text = sketch.columns(make_clip(name, rgb))["sketch"]
    text = text.partition(".")[0] if is_old else text
    return row(name, source=name, num_frames=len(rgb), phash=1, sketch=text, source_pixels=1, **columns)


def write_with_frames(out: Path, clips: dict[str, np.ndarray], *, is_old: bool = False, test: tuple = ()) -> str:
    items = [
        (
            name,
            shards.encode(make_clip(name, rgb), shards.Store()),
            make_row(name, rgb, is_old=is_old, split="test" if name in test else "train"),
        )
        for name, rgb in clips.items()
    ]
    shards.write_shard(str(out / "shards"), "clips", items)
    return str(out)


def find_without_frames(
    folder: Path, originals: dict, others: dict, *, is_old: bool = False, fps: float = 8.0
) -> dict[str, str]:
    old = write(folder / "old", [make_row(name, rgb, is_old=is_old, fps=fps) for name, rgb in originals.items()])
    new = write(folder / "new", [make_row(name, rgb, fps=fps) for name, rgb in others.items()])
    return find_copies(new, list(others), read_fingerprints(old, originals))


@pytest.fixture
def comparisons(monkeypatch: pytest.MonkeyPatch) -> Counter:
    calls = Counter()

    def count(function):
        return lambda *arguments, **options: calls.update([function]) or function(*arguments, **options)

    for name in ("find_overlap", "is_edited_copy"):
        monkeypatch.setattr(stored, name, count(getattr(stored, name)))
    return calls


@pytest.mark.parametrize("walker", WALKERS)
def test_fingerprints_find_the_copies_among_many_takes_and_bar_no_other(walker: str, tmp_path: Path) -> None:
    random = np.random.default_rng(0)
    kinds = ("plain", "mirrored", "plain", "cropped")
    originals = {f"take{number}": take(number, walker) for number in range(len(kinds))}
    copies = {f"copy{n}": reencoded(EDITS[kind](take(n, walker), random)) for n, kind in enumerate(kinds)}
    others = {f"other{number}": take(number, walker) for number in range(10, 50)}

    found = find_without_frames(tmp_path, originals, others | copies)

    assert found == dict(zip(copies, originals))


def test_the_same_walk_in_another_place_is_no_copy(tmp_path: Path) -> None:
    elsewhere = draw_take(make_background(1), np.random.default_rng(0), FRAMES, *WALKERS["low"])
    assert find_without_frames(tmp_path, {"take": take(0, "low")}, {"elsewhere": elsewhere}) == {}


def sketch_of(rgb: np.ndarray) -> sketch.Sketch:
    return sketch.from_bytes(sketch.to_bytes(make_row("clip", rgb)["sketch"], len(rgb)), len(rgb))


@pytest.mark.parametrize("edit", ["caption", "side crop", "25 as 24 fps"])
def test_a_slight_edit_does_not_make_a_small_event_another_take(edit: str) -> None:
    original = draw_take(make_background(0), np.random.default_rng(0), 49, (6, 18), 0.3)
    copy = resized(original[:, :, 3:], 96, 144) if edit == "side crop" else original.copy()
    if edit == "caption":
        copy[20:, 88:91, 50:90:3] = 255

    both = (sketch_of(original), 8.0), (sketch_of(copy), 8 * 24 / 25 if "fps" in edit else 8.0)

    assert SketchPair(*both[0], *both[1]).weigh() == SketchPair(*both[1], *both[0]).weigh() == Evidence.CONVINCING


@pytest.mark.parametrize(("size", "shift"), [((6, 18), 2), ((30, 44), 6)], ids=["small", "large"])
def test_a_parallel_walk_before_the_same_background_is_another_take(size: tuple[int, int], shift: int) -> None:
    background = make_background(0)
    original = draw_take(background, np.random.default_rng(1), 24, size, 0.3)
    parallel = np.roll(draw_take(np.roll(background, shift, 0), np.random.default_rng(1), 24, size, 0.3), -shift, 1)

    assert SketchPair(sketch_of(original), 8.0, sketch_of(parallel), 8.0).weigh() < Evidence.CONVINCING
    assert SketchPair(sketch_of(original), 8.0, sketch_of(original[:, :, ::-1]), 8.0).weigh() == Evidence.CONVINCING


def test_brief_events_are_told_apart_although_most_frames_are_idle(tmp_path: Path) -> None:
    def stand_move_stand(number: int) -> np.ndarray:
        return take(number, "low")[np.clip(np.arange(49) - 20, 0, FRAMES // 2)]

    others = {f"other{number}": stand_move_stand(number) for number in (1, 2, 3)}
    copy = codecs.decode_rgb(codecs.encode_rgb(stand_move_stand(0), 8, crf=33))

    assert find_without_frames(tmp_path, {"take": stand_move_stand(0)}, others | {"copy": copy}) == {"copy": "take"}


def test_takes_with_the_same_opening_hide_no_copy(tmp_path: Path) -> None:
    opening = np.concatenate([take(0, "large"), np.repeat(make_background(0)[None], 3, axis=0)])
    takes = {f"take{number}": np.concatenate([opening, take(number, "low")]) for number in range(1, 22)}
    original = takes.pop("take1")

    found = find_without_frames(tmp_path, {"take1": original}, takes | {"copy": reencoded(original)})

    assert found.get("copy") == "take1"


@pytest.mark.parametrize("walker", ["low", "large"])
def test_a_crop_before_a_plain_wall_is_no_other_take(walker: str, tmp_path: Path) -> None:
    wall = (135 + make_background(0) * 0.1).astype(np.uint8)
    original = draw_take(wall, np.random.default_rng(0), 24, WALKERS[walker][0], 0.3)
    cropped = resized(original[:, 10:-10, 15:-15], 96, 144)

    assert find_without_frames(tmp_path, {"take": original}, {"copy": cropped}) == {"copy": "take"}


def test_a_still_scene_bars_a_copy_that_compression_makes_drift() -> None:
    cells = np.tile(np.arange(48, dtype=np.uint8) * 5, (FRAMES, 1))
    still = np.zeros((FRAMES, 16), np.complex64)
    drift = still + np.linspace(-65, 65, FRAMES, dtype=np.float32)[:, None]

    assert SketchPair(sketch.Sketch(cells, still), 8.0, sketch.Sketch(cells, drift), 8.0).weigh() == Evidence.CONVINCING


def test_thumbnails_do_not_overrule_the_signatures_of_a_long_overlap() -> None:
    random = np.random.default_rng(0)
    cells = random.integers(0, 255, (24, 48), np.uint8)
    own, other = random.normal(0, 999, (2, 24, 32)).astype(np.float32).view(np.complex64)

    assert SketchPair(sketch.Sketch(cells, own), 8.0, sketch.Sketch(cells, other), 8.0).weigh() == Evidence.LIKELY


@pytest.mark.parametrize("walker", WALKERS)
def test_a_fingerprint_of_an_earlier_release_still_bars_its_footage(walker: str, tmp_path: Path) -> None:
    others = {f"other{number}": take(number, walker) for number in range(10, 30)}
    found = find_without_frames(tmp_path, {"take": take(0, walker)}, others | {"copy": take(0, walker)}, is_old=True)
    assert found["copy"] == "take"


@pytest.mark.parametrize(("num_frames", "fps"), [(12, 60.0), (9, 24.0), (7, 8.0)])
def test_fingerprints_find_the_copies_of_brief_clips(num_frames: int, fps: float, tmp_path: Path) -> None:
    clip = take(0)[:num_frames]
    assert find_without_frames(tmp_path, {"take": clip}, {"copy": clip}, fps=fps) == {"copy": "take"}


def test_a_still_scene_bars_its_noisy_and_stamped_copies_but_no_take_with_a_walker(tmp_path: Path) -> None:
    still = np.repeat(make_background(0)[None], FRAMES, axis=0)
    noisy = (still + np.random.default_rng(0).normal(0, 8, (*still.shape[:3], 1))).clip(0, 255).astype(np.uint8)
    stamped = still.copy()
    stamped[:, 2:8, 2:14] = 255
    stamped[FRAMES // 2 :, 2:8, 6:8] = stamped[: FRAMES // 2, 2:8, 10:12] = 0

    found = find_without_frames(tmp_path, {"still": still}, {"noisy": noisy, "stamped": stamped, "walker": take(0)})

    assert found == {"noisy": "still", "stamped": "still"}


def test_a_fast_swing_is_no_still_scene(tmp_path: Path) -> None:
    def swing(period: int) -> np.ndarray:
        return take(0, "low")[[0, 6, 11]][np.arange(FRAMES) % period]

    others = {"copy": swing(2), "slower": swing(3)}
    assert find_without_frames(tmp_path, {"swing": swing(2)}, others) == {"copy": "swing"}


def test_an_overlap_too_brief_for_the_signatures_is_found_by_the_thumbnails(tmp_path: Path) -> None:
    video = panning_video(0)
    assert find_without_frames(tmp_path, {"early": video[:17]}, {"late": video[12:29]}) == {"late": "early"}


def test_a_stored_result_is_not_reused_for_other_clips(tmp_path: Path) -> None:
    rows = [
        row(name, source_sha256="video", split="test" if name == "held" else "train") for name in ("held", "a", "b")
    ]
    out = write(tmp_path, rows)
    assert [list(find_withheld(out, [clip_id], out)) for clip_id in "ab"] == [["a"], ["b"]]


def test_a_stored_result_is_not_reused_after_remove_has_recorded_a_search(tmp_path: Path) -> None:
    out = write(tmp_path, [row("a")])
    results = iter(["first", "second"])

    def load() -> str:
        return search_results.load_or_search([out], "request", lambda: next(results), code=tmp_path)

    assert [load(), load()] == ["first", "first"]
    removal_searches.add(out, removal_searches.Search(["gone"], {}, np.array([1], np.uint64)))
    assert load() == "second"


def test_the_search_widens_until_it_has_every_copy(tmp_path: Path) -> None:
    copies = {f"copy{number}": take(0, "low") for number in range(150)}
    assert len(find_without_frames(tmp_path, {"take": take(0, "low")}, copies)) == len(copies)


def test_a_clip_that_shows_held_out_and_dropped_footage_is_dropped_for_the_latter(tmp_path: Path) -> None:
    """It overlaps a test clip of its own video, which is found first."""
    rows = [make_row("clip", take(0, "low"), split="train"), make_row("dropped", take(0, "low"), split="train")]
    rows += [make_row("test", take(1, "low"), split="test") | {"source": "clip"}]
    out = write(tmp_path, [columns | {"phash": 255 << 8 * number} for number, columns in enumerate(rows)])

    curate_and_list_kept(out, dropped="drop")

    assert selected(out)["clip"]["reasons"] == ["dropped: shows footage of dropped"]


@pytest.mark.slow
@pytest.mark.parametrize("is_old", [False, True])
def test_few_takes_are_compared_by_their_frames(is_old: bool, tmp_path: Path, comparisons: Counter) -> None:
    takes = {f"take{number}": take(number) for number in range(30)}
    copies = {"held out": reencoded(take(0)), "mirrored": take(0)[:, :, ::-1], "duplicate": take(7)}

    kept = curate_and_list_kept(write_with_frames(tmp_path, takes | copies, is_old=is_old, test=("take0",)))

    assert len(kept & {"take7", "duplicate"}) == 1
    assert kept - {"take7", "duplicate"} == takes.keys() - {"take7"}
    assert comparisons.total() <= 0.3 * len(takes)


@pytest.mark.slow
def test_a_barred_clip_is_not_compared_again(tmp_path: Path, comparisons: Counter) -> None:
    """Eight uploads of one take are held out, and each of the others matches them all."""
    uploads = {f"upload{number}": take(0, "low") for number in range(24)}
    old = write_with_frames(tmp_path / "old", dict(list(uploads.items())[:8]), test=tuple(uploads))
    new = write_with_frames(tmp_path / "new", dict(list(uploads.items())[8:]))

    assert len(find_withheld(new, list(uploads)[8:], old)) == 16
    assert comparisons.total() == 16


@pytest.mark.parametrize("level", [0, 255])
def test_clips_in_which_nothing_can_be_seen_are_no_copies(level: int, tmp_path: Path) -> None:
    blank = np.full_like(take(0), level)
    footage = Footage.from_frames(blank, 8)
    assert find_overlap(footage, footage) is None
    assert not is_edited_copy(footage, footage, UNEDITED.frame_from_copy())
    assert find_without_frames(tmp_path, {"blank": blank}, {"other": blank}) == {}


def test_the_next_seconds_of_a_smooth_camera_path_are_no_copy() -> None:
    """A warp makes a few frames of them fit the last ones of the first clip."""
    far, near = make_background(0, 64, 400)[:32], make_background(1, 64, 400)[32:]
    video = np.stack([np.r_[far[:, 2 * t : 2 * t + 96], near[:, 3 * t : 3 * t + 96]] for t in range(34)])
    first, overlapping, following = (Footage.from_frames(video[start : start + 17], 8) for start in (0, 11, 17))

    assert is_edited_copy(first, overlapping, UNEDITED.frame_from_copy())
    assert not is_edited_copy(first, following, UNEDITED.frame_from_copy())


def test_an_unreadable_clip_is_not_recorded_as_no_copy(tmp_path: Path) -> None:
    out = write_with_frames(tmp_path, {"removed": take(0), "other": take(1), "damaged": take(0)})
    rows = next(shards.iter_index(out, COLUMNS))
    (video,) = (part for part in rows.to_pylist()[2]["parts"] if part["name"].startswith("rgb"))
    with open(tmp_path / "shards" / "clips.tar", "r+b") as tar:
        tar.seek(video["offset"])
        tar.write(bytes(video["size"]))

    copies, search = find_copies_within(out, rows.slice(0, 1))

    assert copies == {"damaged": "removed"}
    assert (search.copies, len(search.others)) == ({}, 1)
