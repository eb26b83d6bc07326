"""Selections: why each clip is kept or not, in any order, at any size, without opening a shard."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from tests.support.curation import ALL, curate_recipe, printed, row, selected, write
from worldreel.curate import choices, find, select
from worldreel.curate.checks import Checks
from worldreel.curate.corpus import sorted_rows
from worldreel.curate.report.terminal_summary import result_lines
from worldreel.curate.verdicts.explain import explain
from worldreel.shared import files, shards
from worldreel.shared.errors import InputError
from worldreel.shared.labels.pixel_filter import PixelFilter
from worldreel.shared.shards.index import INDEX
from worldreel.shared.shards.selection import SELECTION, read_selection


def test_curate_records_the_outcome_weight_and_reasons_of_every_clip(tmp_path: Path) -> None:
    out = write(
        tmp_path,
        [
            row("good", score_rigid_flow_px=0.3),
            row("flagged", score_depth_cover=0.4),
            row("wrong", score_rigid_flow_px=9.0, score_fb_ok=0.1),
            row("screened", status="screened", reason="luminance 1 below 4"),
            {"clip_id": "failed", "status": "failed", "reason": "it is no video"},
            row("unmeasured"),
        ],
    )

    summary = select.curate(out, ALL)

    clips = selected(out)
    assert {name for name, clip in clips.items() if clip["keep"]} == {"good", "flagged", "unmeasured"}
    assert clips["wrong"]["reasons"] == [
        "flow_cycle: fb_ok is 0.1, below 0.5",
        "rigid_flow: rigid_flow_px is 9, above 2",
    ]
    assert (clips["wrong"]["outcome"], clips["wrong"]["weight"]) == ("fail", 0.0)
    assert (clips["flagged"]["outcome"], clips["flagged"]["weight"]) == ("flag", 0.5)
    assert clips["flagged"]["reasons"] == ["coverage: depth_cover is 0.4, below 0.5"]
    assert (clips["good"]["outcome"], clips["good"]["weight"], clips["good"]["reasons"]) == ("pass", 1.0, [])
    assert clips["screened"]["reasons"] == ["screened: luminance 1 below 4"]
    assert clips["failed"]["reasons"] == ["failed: it is no video"]

    assert (summary.found, summary.kept) == (6, 3)
    assert summary.failed_by == {"rigid_flow.rigid_flow_px": 1, "flow_cycle.fb_ok": 1}
    assert summary.failed_only_by["rigid_flow.rigid_flow_px"] == 0
    assert clips["good"]["shard"] == "shards/x-000000.tar"
    assert clips["good"]["parts"][0]["name"] == "json"


def test_curate_handles_failed_clips_that_have_no_metadata(tmp_path: Path) -> None:
    """A video that cannot be opened has no dataset or source, which `mixture`, `per_source` and `--explain` read."""
    bare = [{"clip_id": f"f{i}", "status": "failed", "reason": "it is no video"} for i in range(5)]
    out = write(tmp_path, [*bare, row("good")])
    recipe = curate_recipe(
        {"mixture": {"video": 1},
         "per_source": [{"dataset": "v*", "source": "s3*", "set": {"focal.focal_drift.fail_above": 1}}]},
        [],
    )  # fmt: skip

    summary = select.curate(out, recipe)

    clips = selected(out)
    assert [name for name, clip in clips.items() if clip["keep"]] == ["good"]
    assert clips["good"]["weight"] == 1
    assert all(clips[clip["clip_id"]]["reasons"] == ["failed: it is no video"] for clip in bare)
    assert (summary.found, summary.kept, summary.kept_of) == (6, 1, {"video": 1})
    assert "failed: it is no video" in explain(out, "f0", recipe)


def test_keep_pass_drops_what_is_flagged(tmp_path: Path) -> None:
    out = write(tmp_path, [row("good"), row("flagged", score_depth_cover=0.4)])
    select.curate(out, curate_recipe(ALL, ["keep=pass"]))
    assert [name for name, clip in selected(out).items() if clip["keep"]] == ["good"]


def test_per_source_overrides_thresholds_for_matching_datasets_and_paths(tmp_path: Path) -> None:
    rows = [
        row("a", score_rigid_flow_px=3.0),
        row("b", score_rigid_flow_px=3.0, dataset="bedlam"),
        row("c", score_rigid_flow_px=3.0, source="s3://b/drone/c[1].mp4"),
        row("d", score_rigid_flow_px=5.0, dataset="bedlam"),
    ]
    loose = {"rigid_flow.rigid_flow_px.fail_above": 4.0}
    recipe = curate_recipe(
        {"per_source": [{"dataset": "bed*", "set": loose}, {"source": "s3://b/drone/*", "set": loose}]}, []
    )
    out = write(tmp_path, rows)

    select.curate(out, recipe)

    assert {name for name, clip in selected(out).items() if clip["keep"]} == {"b", "c"}


def test_per_source_rejects_an_unknown_threshold() -> None:
    with pytest.raises(InputError, match=r"^recipe: per_source\.0\.set: unknown option rigid_flow\.px"):
        curate_recipe({"per_source": [{"set": {"rigid_flow.px.fail_above": 4}}]}, [])


def test_licence_filters_keep_only_commercial_or_allowed_licences(tmp_path: Path) -> None:
    rows = [
        row("free"),
        row("own", licence="own"),
        row("by", licence="CC BY 4.0"),
        row("nc", licence="CC-BY-NC-4.0"),
        row("ncsa", licence="CC BY-NC-SA 4.0"),
        row("none", licence=""),
        row("model", annotator_licences=["Apache-2.0", "Tencent research only"]),
    ]
    out = write(tmp_path, rows)

    select.curate(out, curate_recipe(ALL, ["licences.commercial_ok=true"]))
    clips = selected(out)
    assert {name for name, clip in clips.items() if clip["keep"]} == {"free", "own", "by"}
    assert clips["model"]["reasons"] == [
        "licences: Tencent research only of an annotator is not known to allow commercial use"
    ]

    select.curate(out, curate_recipe(ALL, ["licences.allowed=['cc*']"]))
    assert {name for name, clip in selected(out).items() if clip["keep"]} == {"free", "by", "nc", "ncsa", "model"}


def test_mixture_gives_each_dataset_its_share_of_the_sampling_weight(tmp_path: Path) -> None:
    real = [row(f"r{i}", dataset="video") for i in range(6)]
    synthetic = [row(f"m{i}", dataset="kubric", score_depth_cover=0.4 if i == 0 else 1.0) for i in range(3)]
    out = write(tmp_path, real + synthetic + [row("other", dataset="else")])

    select.curate(out, curate_recipe(ALL, ["mixture={video: 1, kubric: 1}"]))

    clips = selected(out)
    weights = {d: sum(clip["weight"] for clip in clips.values() if clip["dataset"] == d) for d in ("video", "kubric")}
    assert weights["video"] == pytest.approx(weights["kubric"])
    assert clips["m0"]["weight"] == pytest.approx(clips["m1"]["weight"] / 2)
    assert clips["other"]["reasons"] == ["mixture: names no share of else"]

    with pytest.raises(InputError, match="asks for spring, but no clip of that dataset is kept"):
        select.curate(out, curate_recipe(ALL, ["mixture={spring: 1}"]))


def test_dataset_mixture_shares_hold_after_filtering_by_frame_rate(tmp_path: Path) -> None:
    """This is the paper's mixture: half real and half synthetic clips, at 8 fps."""
    rows = [row(f"r{i}", fps=8.0) for i in range(5)] + [row("fast", fps=24.0), row("unknown", fps=None)]
    rows += [row(f"k{i}", dataset="kubric", fps=7.9) for i in range(3)] + [row("k24", dataset="kubric", fps=24.0)]
    rows += [row("p0", dataset="point_odyssey", fps=8.0)]
    out = write(tmp_path, rows)

    select.curate(out, curate_recipe(ALL, ["fps=8", "mixture={video: 0.5, kubric: 0.3, point_odyssey: 0.2}"]))

    clips = selected(out)
    assert {name for name, clip in clips.items() if not clip["keep"]} == {"fast", "unknown", "k24"}
    assert clips["fast"]["reasons"] == ["fps: is 24, asked for 8"]
    weights = {d: sum(clip["weight"] for clip in clips.values() if clip["dataset"] == d) for d in ("video", "kubric")}
    whole = sum(clip["weight"] for clip in clips.values())
    assert weights["video"] / whole == pytest.approx(0.5)
    assert weights["kubric"] / whole == pytest.approx(0.3)


@pytest.mark.parametrize(
    ("better", "worse"),
    [
        ({"caption": "a street", "height": 60, "score_depth_cover": 0.4}, {"caption": ""}),
        ({"height": 60, "width": 80}, {"score_depth_cover": 0.4}),
        ({"height": 480, "width": 640}, {"height": 240, "width": 320}),
    ],
)
def test_deduplication_prefers_a_caption_then_no_flags_then_higher_resolution(
    better: dict[str, Any], worse: dict[str, Any], tmp_path: Path
) -> None:
    """The names of the files must not matter."""
    names = ("bay", "bridge", "cat", "dog")
    rows = [row(f"{n}-better", source=f"/old/{n}.mp4", phash=place << 20, **better) for place, n in enumerate(names)]
    rows += [row(f"{n}-worse", source=f"/new/{n}.mp4", phash=place << 20, **worse) for place, n in enumerate(names)]
    out = write(tmp_path, rows)

    select.curate(out, curate_recipe(ALL, ["duplicates.max_distance_bits=0"]))

    assert {clip_id for clip_id, clip in selected(out).items() if clip["keep"]} == {f"{name}-better" for name in names}


def test_printed_summary_explains_the_main_rejection_reason_and_gives_its_advice_once(tmp_path: Path) -> None:
    sparse = row("sparse", score_static_cover=0.1, score_scale_drift=1.0)
    out = write(tmp_path, [row("good", caption="a street"), sparse, row("still", score_is_without_parallax=1.0)])

    summary = select.curate(out, ALL)
    first, reason, splits, quality, advice = printed(summary)
    assert splits == "Usable clips by split: 3 train, 0 validation, 0 test."
    assert quality == "The kept clip has the quality score 1.00, on a scale from 0 to 1."

    assert first == "Kept 1 of 3 clips (6.1 s of video); 2 more are partly usable."
    assert reason == "  2 partly usable: Too few pixels have a depth"
    assert "`--redo --recipe light`" in advice
    assert "  1 rejected by scale_drift.scale_drift" in result_lines(summary, "out", verbose=True)


def test_summary_counts_kept_clips_by_origin_of_metric_scale_and_excluded_scene_flow(tmp_path: Path) -> None:
    rows = [
        row("sensor", metric=True, annotators={"depth": "capture"}),
        row("old", metric=True, annotators={"depth": "moge2-S"}),
        row("guessed", metric=True, score_is_scale_guessed=1.0, score_size_error=1.2),
        row("posed", metric=True, score_is_scale_guessed=0.0),
        row("people", metric=True, score_is_scale_guessed=0.0, score_depth_size_ratio=1.2),
        row("dropped", score_transition_share=1.0),
        row("no-geometry", metric=None),
    ]
    recipe = curate_recipe(ALL, ["checks.body_size.size_error.exclude_above=0.7"])

    summary = select.curate(write(tmp_path, rows), recipe)

    assert summary.scale_sources == {"measured": 2, "checked": 1, "network": 2}
    text = "\n".join([*result_lines(summary, "out", verbose=True), *printed(summary)])
    assert "The depth of 2 of the 6 kept clips is in meters as guessed by a network" in text
    assert "In 1 of the 6 kept clips, the scene flow of all moving objects is excluded" in text


@pytest.mark.parametrize("split", ["train", "test"])
def test_a_selection_without_training_clips_is_reported(split: str, tmp_path: Path) -> None:
    summary = select.curate(write(tmp_path, [row("a", split=split)]), ALL)
    assert any("none is left for training" in line for line in printed(summary)) == (split == "test")


def test_curation_result_is_the_same_for_one_shard_and_for_many_small_shards(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows = [
        row(f"c{n}", score_rigid_flow_px=n / 10, **({"score_depth_cover": 0.4} if n % 7 == 0 else {}))
        for n in range(40)
    ]

    single = select.curate(write(tmp_path / "one", rows), ALL)
    monkeypatch.setattr(select, "BATCH", 9)
    many = select.curate(write(tmp_path / "many", *(rows[n : n + 3] for n in range(0, 40, 3))), ALL)

    assert printed(many) == printed(single)
    columns = ["clip_id", "keep", "weight", "reasons", "split"]
    tables = [read_selection(str(tmp_path / name), columns) for name in ("one", "many")]
    assert tables[0].equals(tables[1])


def test_clip_lookup_reads_the_full_index_of_only_that_clips_shard(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    out = write(tmp_path, *([row(f"{n}x{n}", source=f"v{n}.mp4")] for n in range(5)))
    read_whole = []
    read_table = shards.reading.read_table

    def watched(uri: str, columns: Any = None) -> Any:
        if columns is None:
            read_whole.append(uri)
        return read_table(uri, columns)

    monkeypatch.setattr(shards.reading, "read_table", watched)

    assert find.find_row(out, "3x3")["source"] == "v3.mp4"
    select.curate(out, ALL)
    assert find.find_row(out, "2x2")["source"] == "v2.mp4"
    assert [Path(uri).name for uri in read_whole] == ["x-000003.parquet", "x-000002.parquet"]

    with pytest.raises(InputError, match="holds no clip 4x5; the nearest is 4x4 "):
        find.find_row(out, "4x5")


def test_deduplication_drops_clips_of_other_videos_within_three_hash_bits(tmp_path: Path) -> None:
    phash = 0x123456789ABCDEF
    near = 0x123456789ABCDEF ^ 0b111
    far = 0x123456789ABCDEF ^ 0b1111
    rows = [
        row("a1", source="a", phash=phash),
        row("a2", source="a", phash=phash),
        row("b", source="b", phash=near),
        row("c", source="c", phash=-1),
        row("d", source="d"),
        row("e", source="e"),
    ]
    out = write(tmp_path, rows)

    summary = select.curate(out, ALL)
    clips = selected(out)
    dropped = [name for name, clip in clips.items() if not clip["keep"]]
    assert dropped in (["b"], ["a1", "a2"], ["a2", "a1"])
    assert "looks like" in clips[dropped[0]]["reasons"][0]
    assert summary.failed_by["duplicates"] == len(dropped)

    # A difference of four bits is too large.
    rows[2]["phash"] = far
    select.curate(write(tmp_path / "far", rows), ALL)
    assert all(clip["keep"] for clip in selected(str(tmp_path / "far")).values())

    # `within_source` also compares the clips of one video.
    select.curate(out, curate_recipe(ALL, ["duplicates.within_source=true"]))
    assert sum(clip["keep"] for clip in selected(out).values()) == 4


def test_splits_keep_each_videos_clips_together_and_have_the_requested_sizes(tmp_path: Path) -> None:
    rows = [row(f"{other}x{i}", source=f"v{other}") for other in range(400) for i in range(3)]
    out = write(tmp_path, rows)
    recipe = curate_recipe(ALL, ["splits.validation=0.2", "splits.test=0.1"])

    summary = select.curate(out, recipe)

    clips = selected(out).values()
    splits_by_video = {
        clip["source"]: {other["split"] for other in clips if other["source"] == clip["source"]} for clip in clips
    }
    assert all(len(splits) == 1 for splits in splits_by_video.values())
    shares = {
        name: sum(splits == {name} for splits in splits_by_video.values()) / 400
        for name in ("train", "validation", "test")
    }
    assert shares["validation"] == pytest.approx(0.2, abs=0.06)
    assert shares["test"] == pytest.approx(0.1, abs=0.05)

    # The evaluation sets come from the validation split.
    held_out = {clip["clip_id"] for clip in clips if clip["split"] == "validation"}
    assert set(summary.evaluation["general"]) < held_out
    assert len(summary.evaluation["general"]) == len(summary.evaluation["complex"]) == 10


def test_complex_evaluation_set_has_the_validation_clips_with_the_most_motion(tmp_path: Path) -> None:
    rows = [row(f"c{i}", score_motion_strength=0.01 * i, score_parallax=0.1) for i in range(30)]
    out = write(tmp_path, rows)
    summary = select.curate(out, curate_recipe(ALL, ["splits.validation=0.99", "splits.test=0", "evaluation_clips=3"]))
    kept = [name for name, clip in selected(out).items() if clip["split"] == "validation"]
    assert summary.evaluation["complex"] == sorted(kept, key=lambda name: -int(name[1:]))[:3]


def random_rows(number: int, seed: int = 0) -> list[dict[str, Any]]:
    rng = np.random.default_rng(seed)
    return [
        row(
            f"{i:05x}",
            source=f"v{i // 3}",
            dataset=("video", "kubric")[i % 2],
            score_fb_ok=float(rng.random()),
            score_rigid_flow_px=float(rng.gamma(2)),
            phash=int(rng.integers(0, 50)) * 0x0101010101,
        )
        for i in range(number)
    ]


@pytest.mark.slow
def test_curation_result_does_not_depend_on_clip_order_sharding_or_batch_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows = random_rows(3000)
    shuffled = [rows[i] for i in np.random.default_rng(1).permutation(len(rows))]
    write(tmp_path / "one", rows)
    write(tmp_path / "many", *(shuffled[i::7] for i in range(7)))
    columns = [name for name in SELECTION.names if name not in ("shard", "parts")]
    recipe = curate_recipe(ALL, ["mixture={video: 1, kubric: 3}", "report.sample=100"])

    first = select.curate(str(tmp_path / "one"), recipe)
    monkeypatch.setattr(sorted_rows, "IN_MEMORY", 500)  # now the sort spills
    monkeypatch.setattr(select, "BATCH", 333)
    second = select.curate(str(tmp_path / "many"), recipe)

    tables = [read_selection(str(tmp_path / name), columns) for name in ("one", "many")]
    assert tables[0].equals(tables[1])
    assert 0 < first.kept < 3000
    assert first.to_dict() == second.to_dict()
    assert first.sample.to_pylist() == second.sample.to_pylist()


def test_applying_thresholds_reads_the_parquet_indexes_but_no_tar(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    out = write(tmp_path, random_rows(50))
    opened: list[str] = []
    for name in ("open_input", "read_bytes", "read_range", "read_up_to"):
        read = getattr(files, name)
        monkeypatch.setattr(files, name, lambda uri, *rest, read=read: (opened.append(str(uri)), read(uri, *rest))[1])

    for threshold in (0.2, 0.4):
        select.curate(out, curate_recipe(ALL, [f"checks.flow_cycle.fb_ok.fail_below={threshold}"]))

    assert any(uri.endswith("x-000000.parquet") for uri in opened)
    assert not [uri for uri in opened if uri.endswith(".tar")]


def test_curate_dry_run_reports_the_changes_without_writing_the_selection(tmp_path: Path) -> None:
    out = write(tmp_path, [row("a", score_fb_ok=0.55), row("b", score_fb_ok=0.3)])
    assert select.curate(out, ALL, dry_run=True).kept == 1
    assert read_selection(out) is None

    select.curate(out, ALL)
    before = (tmp_path / "selection.parquet").read_bytes()
    loose = curate_recipe(ALL, ["checks.flow_cycle.fb_ok.fail_below=0.2"])

    summary = select.curate(out, loose, dry_run=True)

    assert (summary.newly_kept, summary.newly_dropped) == (1, 0)
    assert (tmp_path / "selection.parquet").read_bytes() == before
    assert "1 newly kept, 0 newly dropped" in list(result_lines(summary, "out"))[-1]


def test_clip_stored_in_two_shards_is_selected_only_once(tmp_path: Path) -> None:
    out = write(tmp_path, [row("a"), row("b")], [row("a"), row("c", status="failed", reason="x")], [row("c")])

    summary = select.curate(out, ALL)

    clips = selected(out)
    assert len(clips) == read_selection(out).num_rows == 3
    assert clips["a"]["shard"] == "shards/x-000000.tar"
    assert clips["c"]["keep"]
    assert "leaves out 2 repeats" in "\n".join(printed(summary))


def test_curate_rejects_a_dataset_without_annotated_clips(tmp_path: Path) -> None:
    out = write(tmp_path, [row("a", status="failed", reason="no video")])
    with pytest.raises(InputError, match=r"has no labeled clip to curate \(no video\)"):
        select.curate(out, ALL)
    assert read_selection(out) is None


def test_curate_writes_the_selection_schema_and_a_reloadable_recipe(tmp_path: Path) -> None:
    out = write(tmp_path, [row("a")])
    select.curate(out, curate_recipe(ALL, ["checks.sampson=null"]))
    assert read_selection(out).schema.equals(SELECTION)
    again = choices.read_recipe(str(tmp_path / "selection.yaml"))
    assert again.checks == Checks(sampson=None)
    json.dumps(select.curate(out, again).to_dict())


def test_index_columns_that_selections_need_exist() -> None:
    carried = set(SELECTION.names) - {"keep", "weight", "outcome", "reasons", "split"}
    assert carried <= set(INDEX.names)
    assert pa.types.is_int64(INDEX.field("phash").type)


def test_pixel_filters_are_stored_in_the_selections_metadata(tmp_path: Path) -> None:
    out = write(tmp_path, [row("a")])
    select.curate(out, curate_recipe(ALL, ["pixels.edge_px=6", "pixels.uncertainty=1.5"]))
    selection = read_selection(out)
    assert selection is not None
    assert PixelFilter.of(selection.schema.metadata) == PixelFilter(edge_px=6, uncertainty=1.5)
    assert selection.schema.remove_metadata().equals(SELECTION)


def test_a_truncated_selection_is_reported_with_a_remedy(tmp_path: Path) -> None:
    (tmp_path / "selection.parquet").write_bytes(b"PAR1 and nothing more")
    with pytest.raises(InputError, match=r"selection\.parquet: is damaged .* delete it"):
        read_selection(tmp_path)
