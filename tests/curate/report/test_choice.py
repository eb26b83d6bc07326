"""Which clips the report lists."""

from pathlib import Path

import pytest

from tests.support.curation import ALL, curate_recipe, row, write
from worldreel.curate import select
from worldreel.curate.report import listing
from worldreel.shared.shards import selection

THRESHOLD = ALL.checks.rigid_flow.rigid_flow_px.fail_above
ANNOTATORS = dict.fromkeys(("flow", "cameras", "depth", "motion"), "x")


def clip(name: str, error: float, **columns: object) -> dict:
    """Builds an index row whose error is this fraction of its threshold."""
    return row(name, score_rigid_flow_px=error * THRESHOLD, annotators=ANNOTATORS, **columns)


def choose(out: str, *options: str, marks: dict[str, str] | None = None) -> dict[str, listing.ListedClip]:
    recipe = curate_recipe(ALL, options)
    summary = select.curate(out, recipe, marks=marks)
    return {listed.row["clip_id"]: listed for listed in listing.choose(out, recipe, summary.sample)}


def members(listed: dict[str, listing.ListedClip], group: str) -> set[str]:
    return {clip_id for clip_id, clip in listed.items() if group in clip.groups}


@pytest.fixture
def out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """400 ordinary clips, and a few of each kind that is worth a look, in several shards and row groups."""
    monkeypatch.setattr(select, "ROW_GROUP", 50)
    ordinary = [clip(f"ordinary{number}", 0.5) for number in range(400)]
    special = [clip(f"best{number}", 0.05 * number) for number in range(4)]
    special += [clip("flagged", 0.7), clip("under", 0.97), clip("over", 1.05), clip("broken", 9)]
    return write(tmp_path, ordinary[:200], special, ordinary[200:])


def test_rare_clips_are_listed_beside_the_random_sample(out: str) -> None:
    listed = choose(out, "report.clips=40")

    assert len(listed) == 40
    assert members(listed, "best") >= {"best0", "best1", "best2", "best3"}
    assert members(listed, "near") == {"under", "over"}
    assert members(listed, "flagged") == {"flagged", "under"}
    assert members(listed, "failed") == {"over", "broken"}
    assert listed["over"].near == f"rigid_flow_px {1.05 * THRESHOLD:.3g}, threshold {THRESHOLD:g}"


@pytest.mark.parametrize("number", [1, 9, 40])
@pytest.mark.parametrize("threshold", [0.01, THRESHOLD])
def test_random_sample_is_the_start_of_the_selection_whatever_is_kept(out: str, number: int, threshold: float) -> None:
    thresholds = f"checks.rigid_flow.rigid_flow_px={{fail_above: {threshold}, flag_above: null}}"
    listed = choose(out, f"report.clips={number}", thresholds)

    sample = members(listed, "random")
    assert len(listed) == number
    assert len(sample) >= number / 2
    assert sample == set(selection.read_selection(out)["clip_id"].to_pylist()[: len(sample)])


def test_all_groups_come_from_the_sample_of_the_report(out: str) -> None:
    listed = choose(out, "report.clips=90", "report.sample=100")

    assert len(listed) == 90
    assert listed.keys() <= set(selection.read_selection(out)["clip_id"].to_pylist()[:100])
    assert all(clip.quality == clip.row["quality"] for clip in listed.values())


@pytest.mark.parametrize("mark", ["drop", "keep", "wrong depth"])
def test_reviewed_clips_stay_in_their_groups(out: str, mark: str) -> None:
    before = choose(out, "report.clips=40")
    after = choose(out, "report.clips=40", marks=dict.fromkeys(before, mark))

    assert {clip.row["keep"] for clip in after.values()} == {mark == "keep"}
    assert {name: clip.groups for name, clip in after.items()} == {name: clip.groups for name, clip in before.items()}
    assert [clip.quality for clip in after.values()] == pytest.approx([clip.quality for clip in before.values()])


def test_a_score_is_near_the_threshold_of_its_own_source(tmp_path: Path) -> None:
    out = write(tmp_path, [clip("drone", 3), clip("phone", 3), clip("easy", 1, source="s3://b/drone.mp4")])
    own = f"per_source=[{{source: '*drone*', set: {{rigid_flow.rigid_flow_px.fail_above: {3.1 * THRESHOLD}}}}}]"
    assert members(choose(out, own), "near") == {"drone"}


def test_clips_without_labels_are_listed_only_if_there_is_room(tmp_path: Path) -> None:
    skipped = [row(f"skipped{number}", status="screened", work_key=None) for number in range(20)]
    out = write(tmp_path, [clip("a", 0.1), clip("b", 0.1), *skipped])

    assert choose(out, "report.clips=2").keys() == {"a", "b"}
    listed = choose(out)
    assert len(listed) == 22
    assert members(listed, "random") == {"a", "b"}
    assert members(listed, "failed") == listed.keys() - {"a", "b"}
