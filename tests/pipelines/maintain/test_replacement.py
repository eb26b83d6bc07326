"""No finished clip is deleted before its replacement exists and is sound."""

import shutil
from pathlib import Path
from typing import Any

import pytest

from tests.support import living
from tests.support.videos import blank
from tests.support.workers import quick
from tests.support.workers.threads import ThreadPool, failing, run_annotate
from worldreel.pipelines.recipes import AnnotateRecipe
from worldreel.shared import shards
from worldreel.shared.errors import InputError

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("with_cached_work")]

RECIPE = quick.recipe(clips_per_shard=2)
RELABELED = RECIPE.changed(motion={"max_speed_ratio": 3.0})
RECUT = RECIPE.changed(cut=RECIPE.cut.changed(height=32))


@pytest.fixture
def out(source: Path, tmp_path: Path) -> Path:
    run_annotate(source, tmp_path / "out", RECIPE)
    return tmp_path / "out"


def labels(out: Path) -> dict[tuple[str, int], tuple[str, dict[str, bytes]]]:
    """Returns the cache key and the stored files of each clip, by its video's name and its first frame."""
    rows = [row for row in shards.read_index(out).to_pylist() if row["status"] == "annotated"]
    labels_by_clip = {
        (Path(row["source"]).stem, row["first_frame"]): (row["work_key"], shards.read_members(out / "shards", row))
        for row in rows
    }
    assert len(labels_by_clip) == len(rows)
    return labels_by_clip


@pytest.mark.parametrize(
    ("recipe", "task", "kept"),
    [(RELABELED, ("annotate", 1), {5}), (RECUT, ("annotate", 1), {5}), (RECUT, ("cut",), {0, 5})],
    ids=["a clip", "a clip with another ID", "a video"],
)
def test_annotate_redo_keeps_the_old_labels_of_clips_whose_relabeling_fails(
    source: Path, out: Path, tmp_path: Path, recipe: AnnotateRecipe, task: tuple[Any, ...], kept: set[int]
) -> None:
    before = labels(out)

    for options in ({"redo": True}, {}, {"retry": "failed"}):
        with pytest.raises(InputError, match=rf"{len(kept)} finished clips? could not be labeled again"):
            run_annotate(source, out, recipe, start_pool=failing(recipe, *task), **options)
        after = labels(out)
        assert after.keys() == before.keys()
        assert {key for key in after if after[key] == before[key]} == {("a", first) for first in kept}

    # A successful retry gives the same result as a fresh dataset.
    assert run_annotate(source, out, recipe, retry="failed").failed == 0
    assert living.ids_in_tars(out) == {clip_id for clip_id, _ in living.clips(out).values()}
    run_annotate(source, tmp_path / "fresh", recipe)
    assert living.clips(out) == living.clips(tmp_path / "fresh")
    assert labels(out)["a", 5] == labels(tmp_path / "fresh")["a", 5]


def test_annotate_redo_deletes_nothing_if_the_new_recipe_yields_no_clips(source: Path, out: Path) -> None:
    before = living.stored_bytes(out)
    with pytest.raises(InputError, match="gave no annotated clip"):
        run_annotate(source, out, RECIPE.changed(cut=RECIPE.cut.changed(frames=49, min_frames=49)), redo=True)
    run_annotate(source, out, RECIPE, redo=True)
    assert living.stored_bytes(out) == before


def test_annotate_retry_keeps_existing_clips_if_cutting_their_video_fails(source: Path, tmp_path: Path) -> None:
    out = tmp_path / "out"
    run_annotate(source, out, RECIPE, start_pool=failing(RECIPE, "annotate", 1))
    before = labels(out)

    assert run_annotate(source, out, RECIPE, retry="failed", start_pool=failing(RECIPE, "cut")).failed == 1
    assert labels(out) == before

    assert run_annotate(source, out, RECIPE, retry="failed").failed == 0
    assert labels(out).keys() - before.keys() == {("a", 5)}


def test_interrupted_retry_loses_no_clips_if_the_scratch_folder_is_deleted(source: Path, tmp_path: Path) -> None:
    out = tmp_path / "out"
    scratch = tmp_path / "scratch"
    recipe = quick.recipe(scratch=str(scratch))
    (source / "broken.mp4").write_bytes(b"no video")
    run_annotate(source, out, recipe)
    before = labels(out)

    def interrupt() -> ThreadPool:
        raise living.Killed

    with pytest.raises(living.Killed):
        run_annotate(source, out, recipe, retry="failed", start_pool=interrupt)
    shutil.rmtree(scratch, ignore_errors=True)

    assert run_annotate(source, out, recipe, start_pool=failing(recipe, "annotate")).annotated == len(before)
    assert labels(out) == before
    assert not (out / "artifacts").exists()


@pytest.mark.parametrize(("damage", "redo"), [("empty", False), ("half", True), ("zeros", False)])
def test_annotate_keeps_old_clips_if_their_video_is_overwritten_by_an_incomplete_copy(
    tmp_path: Path, damage: str, redo: bool
) -> None:
    video = quick.video(tmp_path / "in" / "a.mp4", 0, frames=32)
    out = tmp_path / "out"
    run_annotate(video.parent, out, RECIPE)
    before = labels(out)
    old_ids = living.ids_in_tars(out)
    original_bytes = video.read_bytes()
    recipe = RELABELED if redo else RECIPE

    if damage == "zeros":
        blank(video, 0.6, 0.7)
    else:
        video.write_bytes(original_bytes[: len(original_bytes) // 2 * (damage == "half")])
    refusal = "gave no annotated clip" if redo else r"a\.mp4: has changed and cannot be labeled .* old clips are kept"
    with pytest.raises(InputError, match=refusal):
        run_annotate(video.parent, out, recipe, redo=redo, changed="replace")
    assert old_ids <= living.ids_in_tars(out)

    # The copy finishes.
    video.write_bytes(original_bytes)
    options = {"retry": "failed"} if redo else {"start_pool": lambda: pytest.fail("it is labeled again")}
    summary = run_annotate(video.parent, out, recipe, redo=redo, changed="replace", **options)
    assert (summary.videos, summary.annotated, summary.failed) == (1, len(before), 0)
    assert labels(out).keys() == before.keys()
    assert redo or labels(out) == before
