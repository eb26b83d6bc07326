"""Two versions of the label benchmark's results are compared in pairs, and recordings are the unit of chance."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest
from scipy import stats

from tests.benchmarks import filmed_versions
from tests.benchmarks.filmed_report import Scored
from worldreel.shared.errors import InputError


def scored(sequence: str, **errors: float) -> Scored:
    return Scored(
        sequence=sequence, first_frame=0, clip_id="", kept=True, reasons=[], camera_flags="", errors=errors, wrong=[]
    )


def summary(title: str, key: str, before: Sequence, after: Sequence, recordings: Sequence[str] = ()) -> list[str]:
    """The words of one figure's row, for sequences that are named 00, 01, ..."""
    names = [f"{number:02}" for number in range(len(before))]
    old, new = ([scored(name, **{key: value}) for name, value in zip(names, values)] for values in (before, after))
    text = filmed_versions.tabulate(old, new[::-1], filmed_versions.name_recordings(names, recordings))
    (line,) = (line.strip() for line in text.splitlines() if line.strip().startswith(title))
    return line.removeprefix(title).split()


def test_comparing_two_benchmark_results_gives_the_interval_of_a_paired_t_test() -> None:
    rng = np.random.default_rng(0)
    before = rng.uniform(5, 50, 60)
    after = before + rng.normal(-0.5, 0.5, 60)

    *_, low, _, high, verdict = summary("AbsRel", "abs_rel", before, after)

    assert (float(low), float(high)) == pytest.approx(stats.ttest_rel(after, before).confidence_interval(), abs=0.01)
    assert verdict == "better"
    assert summary("J", "jaccard", before, after)[-1] == "worse"


def test_clips_of_one_recording_count_as_a_single_sample() -> None:
    values = [0.2] * 14, [0.1] * 10 + [0.21] * 4
    assert summary("AbsRel", "abs_rel", *values)[-1] == "better"
    assert "better" not in summary("AbsRel", "abs_rel", *values, ["0*"])
    assert summary("AbsRel", "abs_rel", *values, ["0*", "1*"]) == ["2", "0.200", "0.155", "-0.045", "too", "few"]


def test_a_focal_length_that_becomes_too_short_is_worse() -> None:
    assert summary("focal %", "focal_error_percent", [5] * 5, [-30] * 5)[-1] == "worse"


def test_comparison_lists_clips_and_metrics_missing_from_one_result_unless_held_out() -> None:
    before = [scored("a", abs_rel=0.5), scored("lost"), scored("held")]
    text = filmed_versions.tabulate(before, [scored("a"), scored("new")], {name: name for name in ("a", "lost", "new")})

    assert text.splitlines()[-3:] == [
        "Only before, so not compared: AbsRel of a@0",
        "Only before, so not compared: lost@0",
        "Only after, so not compared: new@0",
    ]


def test_another_file_of_results_is_refused(tmp_path: Path) -> None:
    (tmp_path / "results.json").write_text('{"clips": [{"name": 1}]}')
    with pytest.raises(InputError, match="an earlier call of this benchmark"):
        filmed_versions.read_results(tmp_path)
