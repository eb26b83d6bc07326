"""Manual reviews override the thresholds, and can be used to fit better ones."""

import json
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest

from tests.support.curation import row, selected, write
from worldreel.curate.config import CurateRecipe
from worldreel.curate.verdicts import reviews, rules
from worldreel.pipelines.evaluate.thresholds import report
from worldreel.shared.errors import InputError


def test_manual_reviews_override_score_thresholds_but_not_the_length_filter(tmp_path: Path) -> None:
    from worldreel.curate import select

    file = tmp_path / "reviews.json"
    file.write_text(json.dumps({"wrong": "keep", "good": "wrong mask", "short": "keep"}))
    rows = [row("wrong", score_rigid_flow_px=9.0), row("good"), row("short", num_frames=3), row("unseen")]
    out = write(tmp_path, rows)

    select.curate(out, CurateRecipe(reviews=str(file), min_frames=9))

    clips = selected(out)
    assert {name for name, clip in clips.items() if clip["keep"]} == {"wrong", "unseen"}
    assert clips["good"]["reasons"] == ["review: a person said wrong mask"]


@pytest.mark.parametrize(
    ("text", "said"), [("{", "not JSON"), ("[]", "expected a JSON object"), ('{"a": "nice"}', "'nice'")]
)
def test_malformed_reviews_file_is_rejected(tmp_path: Path, text: str, said: str) -> None:
    (tmp_path / "reviews.json").write_text(text)
    with pytest.raises(InputError, match=said):
        reviews.read(str(tmp_path / "reviews.json"))


def test_threshold_calibration_recovers_the_cutoff_behind_noisy_manual_reviews() -> None:
    """The reviewer rejects errors above 0.5 px, while the default threshold is 2. One review in twenty is wrong."""
    rng = np.random.default_rng(0)
    values = rng.uniform(0, 1.5, 300)
    wrong = rng.random(300) < 0.05
    noise = rng.uniform(0.8, 1, 300).tolist()
    rows = [row(f"c{i}", score_rigid_flow_px=v, score_fb_ok=n) for i, (v, n) in enumerate(zip(values.tolist(), noise))]
    table = pa.Table.from_pylist(rows)
    marks = {f"c{i}": "wrong depth" if (v > 0.5) != s else "keep" for i, (v, s) in enumerate(zip(values, wrong))}
    reference = report.ReferenceVerdicts(name="the person", marks=np.array(list(marks.values())))

    page = report.format_report(rules.judge(table, CurateRecipe()), reference, CurateRecipe(), "x")

    threshold = float(page.partition("checks.rigid_flow.rigid_flow_px.fail_above=")[2].split()[0])
    assert threshold == pytest.approx(0.5, abs=0.05)
    assert "flow_cycle" not in page.partition("agree best")[2]  # noise teaches no threshold
    assert "they agree with the person on 9" in page
    assert f"of the {list(marks.values()).count('keep')} right ones" in page

    # Calibration needs several videos and enough clips.
    single_video = table.set_column(table.column_names.index("source"), "source", pa.array(["one.mp4"] * 300))
    assert "at least two sources" in report.format_report(
        rules.judge(single_video, CurateRecipe()), reference, CurateRecipe(), "x"
    )
    few = report.ReferenceVerdicts(name="the person", marks=reference.marks[:10])
    judged = rules.judge(table.slice(0, 10), CurateRecipe())
    assert "at least 20 clips" in report.format_report(judged, few, CurateRecipe(), "x")
