"""A source that was corrected corrects what is annotated, without a new label."""

import json
import tarfile
from collections.abc import Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import pytest

from tests.support import living
from tests.support.workers import quick
from tests.support.workers.threads import ThreadPool, run_annotate
from worldreel.curate.checks import Checks
from worldreel.pipelines import sources
from worldreel.pipelines.engine.tasks import Outcome, Task
from worldreel.pipelines.export.publish import clips as publishing
from worldreel.pipelines.sources.lists import Entry
from worldreel.shared import shards
from worldreel.shared.shards.selection import read_selection


@pytest.fixture
def listed(tmp_path: Path) -> Path:
    """A list of two videos, whose column of captions has a name that nobody reads."""
    for seed, name in enumerate("ab"):
        quick.video(tmp_path / f"{name}.mp4", seed)
    path = tmp_path / "list.csv"
    path.write_text("path,says,licence,aesthetic\na.mp4,A man walks,CC0-1.0,5.5\nb.mp4,Two dogs,MIT,\n")
    return path


def facts(out: Path) -> list[tuple[str, str, str, float | None]]:
    rows = shards.read_index(str(out)).sort_by([("source", "ascending"), ("first_frame", "ascending")]).to_pylist()
    return [(Path(row["source"]).stem, row["caption"], row["licence"], row.get("score.aesthetic")) for row in rows]


def test_a_corrected_list_corrects_the_index_and_leaves_the_labels(
    listed: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    out = tmp_path / "out"
    run_annotate(listed, out)
    assert facts(out) == [("a", "", "CC0-1.0", 5.5)] * 2 + [("b", "", "MIT", None)] * 2
    said = capsys.readouterr().err
    assert "No video has a caption" in said
    assert "columns are not read: says" in said
    tars = {path.name: path.read_bytes() for path in (out / "shards").glob("*.tar")}

    listed.write_text("path,caption,licence,clip_score\na.mp4,A man walks,CC0-1.0,0.25\nb.mp4,,CC-BY-4.0,\n")
    run_annotate(listed, out)
    assert facts(out) == [("a", "A man walks", "CC0-1.0", None)] * 2 + [("b", "", "CC-BY-4.0", None)] * 2
    assert shards.read_index(str(out))["score.clip_score"].to_pylist().count(0.25) == 2
    said = capsys.readouterr().err
    assert "updated the captions, licences, datasets, splits or scores of 2 videos" in said
    assert f"{listed}: found 1 caption for 2 videos" in said
    assert {path.name: path.read_bytes() for path in (out / "shards").glob("*.tar")} == tars
    assert sorted(clip.caption for clip in shards.read_clips(str(out))) == ["", "", "A man walks", "A man walks"]

    run_annotate(listed, out)
    assert "updated the captions" not in capsys.readouterr().err


def test_a_list_names_the_datasets_of_a_mixture(tmp_path: Path) -> None:
    out = tmp_path / "out"
    listed = tmp_path / "list.csv"
    living.put(tmp_path, a=0, b=1, c=2)
    for text, shares in (
        ("video,dataset\na.mp4,web\nb.mp4,web\nc.mp4,own\ngone.mp4,own\n", {"web": 0.25, "own": 0.75}),
        ("video,dataset\na.mp4,own\nb.mp4,\nc.mp4,own\ngone.mp4,own\n", {"video": 0.5, "own": 0.5}),
    ):
        listed.write_text(text)
        run_annotate(listed, out)
        assert set(shards.read_index(out)["dataset"].to_pylist()) == set(shares)
        living.curate(out, mixture=shares, checks=dict.fromkeys(Checks.model_fields))
        drawn = read_selection(out).group_by("dataset").aggregate([("weight", "sum")]).to_pydict()
        total = sum(drawn["weight_sum"])
        assert {name: each / total for name, each in zip(drawn["dataset"], drawn["weight_sum"])} == pytest.approx(
            shares
        )


def test_a_run_that_resumes_lists_its_source_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for seed, name in enumerate("ab"):
        quick.video(tmp_path / "in" / f"{name}.mp4", seed)
    run_annotate(tmp_path / "in", tmp_path / "out")
    quick.video(tmp_path / "in" / "c.mp4", 2)
    (tmp_path / "in" / "a.txt").write_text("A man walks")
    listings = []
    entries = sources.entries

    def counted(*source: Any, **options: Any) -> Iterator[Entry]:
        listings.append(source)
        return entries(*source, **options)

    monkeypatch.setattr(sources.listing, "entries", counted)
    assert run_annotate(tmp_path / "in", tmp_path / "out").videos == 3
    assert [row[1] for row in facts(tmp_path / "out")] == ["A man walks"] * 2 + [""] * 4
    assert len(listings) == 1


def test_clips_that_wait_for_their_shard_are_corrected_too(listed: Path, tmp_path: Path) -> None:
    class Ending(ThreadPool):
        """The run is interrupted when all clips are annotated, and none is packed."""

        def submit(self, number: int, task: Task) -> Future[Outcome]:
            if task.kind == "pack":
                raise KeyboardInterrupt
            return super().submit(number, task)

    out = tmp_path / "out"
    with pytest.raises(KeyboardInterrupt):
        run_annotate(listed, out, start_pool=lambda: Ending(quick.recipe(), 1))
    assert len(list((out / "artifacts").rglob("*.clip"))) == 4
    listed.write_text(listed.read_text().replace("says", "caption"))
    run_annotate(listed, out)
    assert [row[1] for row in facts(out)] == ["A man walks"] * 2 + ["Two dogs"] * 2
    assert captions_in_tars(out) == ["A man walks"] * 2 + ["Two dogs"] * 2


def test_a_published_dataset_has_the_corrected_captions(listed: Path, tmp_path: Path) -> None:
    out = tmp_path / "out"
    run_annotate(listed, out)
    listed.write_text(listed.read_text().replace("says", "caption"))
    run_annotate(listed, out)
    publishing.publish(str(out), str(tmp_path / "set"))
    assert captions_in_tars(tmp_path / "set") == ["A man walks"] * 2 + ["Two dogs"] * 2


def test_videos_that_were_moved_keep_their_clips(
    listed: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    out = tmp_path / "out"
    elsewhere = tmp_path / "new" / "place"
    run_annotate(listed, out)
    before = sorted(shards.read_index(str(out))["clip_id"].to_pylist())
    elsewhere.mkdir(parents=True)
    for path in (listed, tmp_path / "a.mp4", tmp_path / "b.mp4"):
        path.rename(elsewhere / path.name)
    capsys.readouterr()
    summary = run_annotate(elsewhere / "list.csv", out)
    assert (summary.videos, summary.annotated) == (2, 4)
    assert sorted(shards.read_index(str(out))["clip_id"].to_pylist()) == before
    assert f"{elsewhere}: 2 videos moved here from {tmp_path}; their clips are kept" in capsys.readouterr().err

    moved = elsewhere / "list.csv"
    moved.write_text(moved.read_text().replace("says", "caption"))
    run_annotate(moved, out)
    assert [row[1] for row in facts(out)] == ["A man walks"] * 2 + ["Two dogs"] * 2


def test_other_videos_of_the_same_names_are_new(
    listed: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    out = tmp_path / "out"
    run_annotate(listed, out)
    (tmp_path / "b.mp4").unlink()
    (tmp_path / "a.mp4").unlink()
    for seed, name in enumerate("ab"):
        quick.video(tmp_path / "other" / f"{name}.mp4", seed + 5)
    assert run_annotate(tmp_path / "other", out).annotated == 8
    said = capsys.readouterr().err
    assert "other: 2 new videos" in said
    assert f"other: 2 videos missing ({tmp_path}/a.mp4, {tmp_path}/b.mp4)" in said


def captions_in_tars(folder: Path) -> list[str]:
    """What readers see that know nothing of the index."""
    found = []
    for path in (folder / "shards").glob("*.tar"):
        with tarfile.open(path) as tar:
            found += [json.load(tar.extractfile(name))["caption"] for name in tar.getnames() if name.endswith(".json")]
    return sorted(found)
