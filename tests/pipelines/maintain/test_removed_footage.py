"""Removed footage stays out of the selection, whenever a copy of it arrives."""

import json
from collections import Counter
from pathlib import Path

import av
import numpy as np
import pytest

from tests.curate.corpus.test_duplicates import fixed_camera_take
from tests.support import living
from tests.support.command import terminal_output, worldreel
from tests.support.workers.threads import run_annotate
from worldreel import read_clips
from worldreel.curate.verdicts import reviews
from worldreel.pipelines.common.clip_filter import ClipFilter
from worldreel.pipelines.export.publish.clips import publish
from worldreel.shared import shards
from worldreel.shared.shards import codecs, removal_searches, removals
from worldreel.shared.shards.selection import DUPLICATE_OF, read_selection

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("with_cached_work")]


@pytest.fixture
def source(tmp_path: Path) -> Path:
    living.put(tmp_path / "in", takedown=0, other=1)
    return tmp_path / "in"


def add_mirrored_copy(source: Path) -> None:
    with av.open(str(source / "takedown.mp4")) as video:
        frames = np.stack([frame.to_ndarray(format="rgb24")[:, ::-1] for frame in video.decode(video=0)])
    (source / "copy.mp4").write_bytes(codecs.encode_rgb(frames, 8.0))


def allowed_videos(out: Path) -> set[str]:
    rows = read_selection(out, ["source", "allowed", "keep", "partial_weight"]).to_pylist()
    return {Path(row["source"]).stem for row in rows if row["allowed"] or row["keep"] or row["partial_weight"]}


def test_copy_that_arrives_after_the_removal_is_dropped_until_the_removal_is_revoked(
    source: Path, tmp_path: Path
) -> None:
    out = tmp_path / "out"
    run_annotate(source, out)
    worldreel("remove", out, source / "takedown.mp4")
    add_mirrored_copy(source)
    run_annotate(source, out)

    assert {Path(row["source"]).stem for row in ClipFilter.of(str(out)).rows(str(out), Counter())} == {"other"}
    living.curate(out)
    assert allowed_videos(out) == {"other"}
    assert {name for name, _ in living.clips(out)} == {"other", "copy"}

    (out / "removed.jsonl").unlink()
    run_annotate(source, out)
    living.curate(out)
    assert allowed_videos(out) == {"other", "copy", "takedown"}


def test_remove_drops_copies_from_the_selection_at_once_and_publishes_no_sketch(source: Path, tmp_path: Path) -> None:
    out = tmp_path / "out"
    add_mirrored_copy(source)
    run_annotate(source, out)
    living.curate(out)
    assert "copy" in allowed_videos(out)

    assert "also in 2 other clips" in terminal_output("remove", out, source / "takedown.mp4")
    assert allowed_videos(out) == {"other"}

    publish(str(out), str(tmp_path / "published"), workers=1)
    sketches = json.loads((out / "removed.jsonl").read_text())["sketches"]
    inherited = Path(removals.inherited_uri(str(tmp_path / "published"))).read_text()
    assert sketches
    assert not any(sketch in inherited for sketch in sketches)
    assert {Path(clip.source).stem for clip in shards.read_clips(tmp_path / "published", ())} == {"other"}


def test_remove_spares_only_the_clip_that_is_not_a_copy(source: Path, tmp_path: Path) -> None:
    out = tmp_path / "out"
    add_mirrored_copy(source)
    run_annotate(source, out)
    ids = {clip: clip_id for clip, (clip_id, _) in living.clips(out).items()}
    pairs = frozenset((ids[clip], ids["copy", 0]) for clip in ids if clip[0] == "takedown")
    reviews.store(str(out), reviews.Reviews(not_copies=pairs))

    assert "also in 1 other clip," in terminal_output("remove", out, source / "takedown.mp4", "--dry-run")


def test_clearing_a_video_away_keeps_its_duplicate(source: Path, tmp_path: Path) -> None:
    out = tmp_path / "out"
    (source / "copy.mp4").write_bytes((source / "takedown.mp4").read_bytes()[:-1] + b"x")
    run_annotate(source, out)
    living.curate(out)
    rows = read_selection(out, ["source", "reasons"]).to_pylist()
    duplicate = next(Path(row["source"]).stem for row in rows if DUPLICATE_OF in str(row["reasons"]))
    (original,) = {"copy", "takedown"} - {duplicate}

    worldreel("remove", out, source / f"{original}.mp4", "--copies=keep")

    living.curate(out)
    assert {Path(clip.source).stem for clip in read_clips(out, labels=[], kept=False)} == {duplicate, "other"}
    assert DUPLICATE_OF not in str(read_selection(out, ["reasons"]).to_pylist())


def test_other_takes_of_a_fixed_camera_are_read_from_a_publication(tmp_path: Path) -> None:
    source, out = tmp_path / "in", tmp_path / "out"
    source.mkdir()
    for angle in range(4):
        (source / f"take{angle}.mp4").write_bytes(codecs.encode_rgb(fixed_camera_take(angle, 5), 8.0))
    run_annotate(source, out)
    worldreel("remove", out, source / "take0.mp4")
    assert removal_searches.list_files(str(out))

    publish(str(out), str(tmp_path / "published"), workers=1)

    clips = read_clips(tmp_path / "published", labels=[])
    assert {Path(clip.source).stem for clip in clips} == {"take1", "take2", "take3"}
