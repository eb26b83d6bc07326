"""Every consumer gets the same clips, frames and weights from a dataset folder, whatever has happened to it."""

import json
import random
from collections import Counter
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

from tests.support import curation
from worldreel.curate import select
from worldreel.pipelines.api.items import ItemReader
from worldreel.pipelines.common.clip_filter import ClipFilter
from worldreel.pipelines.curate.search import list_clips
from worldreel.shared import shards
from worldreel.shared.dataset import choice
from worldreel.shared.labels.exclusions import LABELS
from worldreel.shared.shards import kept, reading, selection, undecided
from worldreel.train.data.clips import Selection, load_clips

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]

SPLITS = ("train", "validation", "test")
PASSED = {"keep": True, "allowed": True, "weight": 2.0, "outcome": "pass", "reasons": [], "trusted": sorted(LABELS)}
FAILED = {"keep": False, "weight": 0.0, "partial_weight": 0.0, "kept_frames": []}
VERDICTS = {
    "kept": {},
    "trimmed": FAILED | {"partial_weight": 0.5, "kept_frames": [{"first": 8, "last": 24}]},
    "without depth": FAILED | {"partial_weight": 0.5, "trusted": sorted(set(LABELS) - {"depth"})},
    "failed": FAILED,
    "dropped": FAILED | {"allowed": False},
}
USED = {"kept": (49, 2.0), "trimmed": (17, 0.5)}
"""The number of frames and the weight with which a clip of each verdict is used."""
EVENTS = ("nothing", "nothing", "nothing", "removed", "undecided", "lost", "labeled later")


def write_history(out: Path, seed: int) -> list[dict[str, Any]]:
    """Writes a curated folder whose clips have random verdicts and splits, and meet a random event afterwards."""
    rng = random.Random(seed)
    clips = [
        {"id": f"c{number:02}", "verdict": rng.choice(list(VERDICTS)), "split": rng.choice(SPLITS), "event": event}
        for number, event in enumerate(rng.choices(EVENTS, k=90))
    ]

    def list_ids(*events: str) -> list[str]:
        return [clip["id"] for clip in clips if clip["event"] in events]

    groups = list_ids("nothing", "removed", "undecided"), list_ids("lost"), list_ids("labeled later")
    curation.write(out, *([curation.row(clip_id) for clip_id in group] for group in groups))
    stored = {row["clip_id"]: row | {"shard": f"shards/{row['shard']}"} for row in shards.read_index(out).to_pylist()}
    rows = [
        stored[clip["id"]] | PASSED | VERDICTS[clip["verdict"]] | {"split": clip["split"]}
        for clip in clips
        if clip["event"] != "labeled later"
    ]
    selection.write_selection(out, [pa.Table.from_pylist(rows, selection.CURATED)], selection.CURATED, row_group=32)

    (out / "removed.jsonl").write_text(json.dumps({"video": "gone.mp4", "clips": list_ids("removed")}))
    undecided.write(str(out), {"changed.mp4": list_ids("undecided")})
    (out / "shards/x-000001.tar").unlink()
    return clips


def open_for_training(out: Path) -> Selection:
    return Selection(out, absent=selection.check_current(out))


@pytest.mark.parametrize("seed", range(3))
def test_all_consumers_get_the_same_clips_frames_and_weights(seed: int, tmp_path: Path) -> None:
    clips = write_history(tmp_path, seed)

    for split in ("train", "test", "all"):
        splits = SPLITS if split == "all" else (split,)
        present = [clip for clip in clips if clip["event"] == "nothing" and clip["split"] in splits]
        expected = {clip["id"]: USED[clip["verdict"]] for clip in present if clip["verdict"] in USED}

        exported = ClipFilter.of(str(tmp_path), split=split).rows(str(tmp_path), Counter())
        assert {row["clip_id"]: row["num_frames"] for row in exported} == {id_: use[0] for id_, use in expected.items()}
        with_failed = ClipFilter.of(str(tmp_path), kept=False, split=split).rows(str(tmp_path), Counter())
        assert [row["clip_id"] for row in with_failed] == [c["id"] for c in present if c["verdict"] != "dropped"]

        for partial_clips in (False, True):
            if partial_clips:
                expected |= {clip["id"]: (49, 0.5) for clip in present if clip["verdict"] == "without depth"}

            reader = ItemReader(tmp_path, split, 5, None, ["rgb"], False, None, partial_clips)
            items = pa.Table.from_batches(reader.rows())
            table = open_for_training(tmp_path)
            sampled = load_clips(table, splits, partial_clips)
            sampled_ids = [table.row(int(number))["clip_id"] for number in sampled.row]

            assert items["clip_id"].to_pylist() == sampled_ids == sorted(expected)
            assert items["sampling_weight"].to_pylist() == list(sampled.weight) == [expected[i][1] for i in sampled_ids]
            if not partial_clips:  # otherwise the frames depend on the labels that a consumer needs
                lengths = [sampled.shapes[shape][0] for shape in sampled.shape]
                assert list(kept.kept_lengths(items)) == lengths == [expected[i][0] for i in sampled_ids]


def test_each_clip_that_is_left_out_has_its_reason(tmp_path: Path) -> None:
    clips = write_history(tmp_path, seed=0)
    of_event = {"undecided": undecided.REASON, "labeled later": choice.NOT_JUDGED}
    of_verdict = {"without depth": choice.NOT_KEPT, "failed": choice.NOT_KEPT, "dropped": choice.NOT_ALLOWED}
    of_split = {"validation": "in the split validation", "test": "in the split test"}
    stored = [clip for clip in clips if clip["event"] not in ("removed", "lost")]
    reasons = [of_event.get(c["event"]) or of_verdict.get(c["verdict"]) or of_split.get(c["split"]) for c in stored]

    left_out = Counter[str]()
    list(ClipFilter.of(str(tmp_path), split="train").rows(str(tmp_path), left_out))

    assert left_out == Counter(filter(None, reasons))


def test_the_list_of_clips_has_every_stored_clip_and_keeps_what_the_others_get(tmp_path: Path) -> None:
    clips = write_history(tmp_path, seed=0)
    curation.write(tmp_path, [curation.row("broken", status="failed", reason="odd", work_key=None)], names="y")
    stored_ids = {clip["id"] for clip in clips if clip["event"] not in ("removed", "lost")}
    new_ids = {clip["id"] for clip in clips if clip["event"] == "labeled later"}

    def list_verdicts(**options: Any) -> dict[str, str]:
        return {clip["clip_id"]: clip["verdict"] for clip in list_clips(str(tmp_path), **options)}

    verdicts = list_verdicts()
    assert verdicts.keys() == {*stored_ids, "broken"}
    assert {clip_id for clip_id, verdict in verdicts.items() if verdict == "annotated"} == new_ids
    assert list_verdicts(reason="odd") == {"broken": "failed"}
    exported = ClipFilter.of(str(tmp_path)).rows(str(tmp_path), Counter())
    assert list(list_verdicts(kept=True)) == [row["clip_id"] for row in exported]


def test_the_list_of_clips_reads_only_the_indexes_that_the_selection_does_not_cover(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    failed = curation.row("retried", status="failed", reason="odd", work_key=None)
    out = curation.write(tmp_path, [curation.row("a")], [curation.row("b"), failed])
    select.curate(out, curation.ALL)
    read_names = []
    read_rows = reading._read_rows
    monkeypatch.setattr(reading, "_read_rows", lambda name, *more: read_names.append(name) or read_rows(name, *more))

    assert sorted(clip["clip_id"] for clip in list_clips(out)) == ["a", "b", "retried"]
    assert not read_names

    curation.write(tmp_path, [curation.row("a")], [curation.row("b")], [curation.row("retried")])
    verdicts = [(clip["clip_id"], clip["verdict"]) for clip in list_clips(out)]
    assert verdicts == [("a", "kept"), ("b", "kept"), ("retried", "annotated")]
    assert sorted(read_names) == ["x-000001", "x-000002"]


@pytest.mark.parametrize(
    ("better", "worse", "only_kept"),
    [({}, FAILED, True), (FAILED, VERDICTS["dropped"], False), (FAILED, FAILED | {"work_key": None}, False)],
)
def test_a_merged_clip_comes_from_the_shard_with_its_most_useful_row(
    better: dict[str, Any], worse: dict[str, Any], only_kept: bool, tmp_path: Path
) -> None:
    out = curation.write(tmp_path, *[[curation.row("common")]] * 3)
    rows = [
        row | {"shard": f"shards/{row['shard']}"} | PASSED | (better if number == 1 else worse)
        for number, row in enumerate(shards.read_index(out).to_pylist())
    ]
    selection.write_selection(out, [pa.Table.from_pylist(rows, selection.CURATED)], selection.CURATED)

    assert [row["shard"] for row in ClipFilter.of(out, kept=only_kept).rows(out, Counter())] == ["x-000001.tar"]


def test_a_run_of_an_earlier_release_finds_its_rows_and_its_hash(tmp_path: Path) -> None:
    write_history(tmp_path, seed=0)

    clips = load_clips(open_for_training(tmp_path), ["train"], partial_clips=True)

    assert clips.row.tolist() == [3, 7, 24, 34, 35, 36, 38, 42, 56]
    assert clips.hash == "27052a561442d7538ade238add994603"
