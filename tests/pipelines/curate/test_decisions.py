"""What was decided for a run holds until it is revoked."""

import json
from pathlib import Path

import pytest

from tests.support.command import refusal, worldreel
from tests.support.curation import row, selected, write
from worldreel.curate.verdicts import reviews
from worldreel.pipelines.curate import decisions


@pytest.fixture
def out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.chdir(tmp_path)
    rows = [row("a"), row("b"), row("private", licence="CC-BY-NC-4.0"), row("bad", score_rigid_flow_px=9.0)]
    return write(tmp_path / "out", rows)


def kept(out: str, *arguments: str) -> set[str]:
    worldreel("curate", out, "--set=report.clips=0", *arguments)
    return {name for name, clip in selected(out).items() if clip["keep"]}


def review(**marks: str | None) -> str:
    Path("reviews.json").write_text(json.dumps(marks))
    return "--reviews=reviews.json"


@pytest.mark.slow
def test_options_hold_until_a_recipe_replaces_them(out: str) -> None:
    assert kept(out, "--set=licences.commercial_ok=true") == {"a", "b"}
    worldreel("curate", out, "--dry-run", "--fresh")
    assert kept(out) == {"a", "b"}
    (note,) = decisions.resolve(out, None, [], None).notes
    assert "continues with its options (licences.commercial_ok=true" in note
    (note,) = decisions.resolve(out, "default", [], None).notes
    assert "replaces the options" in note
    assert "licences.commercial_ok=true" in note
    assert kept(out, "--recipe=default") == {"a", "b", "private"}


@pytest.mark.slow
def test_marks_outlive_their_file_and_the_options(out: str, monkeypatch: pytest.MonkeyPatch) -> None:
    assert kept(out, review(a="drop", bad="keep")) == {"b", "private", "bad"}
    assert kept(out, review(b="wrong depth")) == {"private", "bad"}
    Path("reviews.json").unlink()
    assert "reviews.json" in refusal("curate", out, "--reviews=reviews.json")
    monkeypatch.chdir(out)
    review(private="drop")  # another file of the same name
    assert "reviews of 3 clips" in decisions.resolve(out, None, [], None).notes[-1]
    for arguments in ([], ["--recipe=selection.yaml"], ["--recipe=default"]):
        assert kept(out, *arguments) == {"private", "bad"}


@pytest.mark.slow
@pytest.mark.parametrize("revoke", ["--fresh", "--set=reviews=null"])
def test_marks_are_revoked_singly_or_all(out: str, revoke: str) -> None:
    kept(out, review(a="drop", b="drop", bad="keep"))
    assert kept(out, review(a=None, bad="none")) == {"a", "private"}
    assert kept(out, revoke) == kept(out) == {"a", "b", "private"}


def test_the_marks_of_an_earlier_release_are_taken_from_its_selection(out: str) -> None:
    kept(out, review(a="wrong mask"))
    Path(out, reviews.STORED).unlink()
    Path("reviews.json").unlink()
    assert "must be given again" in " ".join(decisions.resolve(out, None, [], None).notes)
    assert kept(out) == {"b", "private"}


@pytest.mark.slow
@pytest.mark.parametrize("text", ["", "keep: [", "keep: never"])
def test_damaged_options_are_not_dropped_in_silence(out: str, text: str) -> None:
    kept(out)
    Path(out, "selection.yaml").write_text(text)
    assert "--fresh" in refusal("curate", out)
    assert kept(out, "--fresh") == kept(out, "--recipe=default") == {"a", "b", "private"}
