"""What a person said of clips: it goes before thresholds, and it teaches better ones."""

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


def test_a_person_goes_before_the_thresholds_of_scores(tmp_path: Path) -> None:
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
def test_a_file_that_is_no_reviews_is_refused(tmp_path: Path, text: str, said: str) -> None:
    (tmp_path / "reviews.json").write_text(text)
    with pytest.raises(InputError, match=said):
        reviews.read(str(tmp_path / "reviews.json"))


def test_thresholds_are_learned_where_the_person_draws_them() -> None:
    """The person drops what is off by 0.5 px; the shipped threshold is 2. One in twenty answers is wrong."""
    rng = np.random.default_rng(0)
    values = rng.uniform(0, 1.5, 300)
    wrong = rng.random(300) < 0.05
    noise = rng.uniform(0.8, 1, 300).tolist()
    rows = [row(f"c{i}", score_rigid_flow_px=v, score_fb_ok=n) for i, (v, n) in enumerate(zip(values.tolist(), noise))]
    table = pa.Table.from_pylist(rows)
    said = {f"c{i}": "wrong depth" if (v > 0.5) != s else "keep" for i, (v, s) in enumerate(zip(values, wrong))}
    reference = report.Reference(name="the person", marks=np.array(list(said.values())))
    page = report.page(rules.judge(table, CurateRecipe()), reference, CurateRecipe(), "x")
    bound = float(page.partition("checks.rigid_flow.rigid_flow_px.fail_above=")[2].split()[0])
    assert bound == pytest.approx(0.5, abs=0.05)
    assert "flow_cycle" not in page.partition("agree best")[2]  # noise teaches no threshold
    assert "they agree with the person on 9" in page
    assert f"of the {list(said.values()).count('keep')} right ones" in page
    alike = table.set_column(table.column_names.index("source"), "source", pa.array(["one.mp4"] * 300))
    assert "at least two sources" in report.page(rules.judge(alike, CurateRecipe()), reference, CurateRecipe(), "x")
    few = report.Reference(name="the person", marks=reference.marks[:10])
    judged = rules.judge(table.slice(0, 10), CurateRecipe())
    assert "at least 20 clips" in report.page(judged, few, CurateRecipe(), "x")
