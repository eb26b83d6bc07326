"""`worldreel clips`: the clips of a dataset folder, by verdict and by reason."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support import scene, shot
from tests.support.command import worldreel
from worldreel.curate import select
from worldreel.curate.config import CurateRecipe
from worldreel.curate.verdicts import explain
from worldreel.pipelines.curate import search
from worldreel.shared.errors import InputError


@pytest.fixture
def out(tmp_path: Path) -> str:
    return shot.store_with_blind_copy(replace(scene.tiny(), id="true"), tmp_path)


def test_clips_are_listed_before_curation(out: str) -> None:
    verdicts = {clip["clip_id"]: clip["verdict"] for clip in search.list_clips(out)}
    assert verdicts == {"true": "annotated", "blind": "annotated"}


def test_listing_kept_clips_needs_a_selection(out: str) -> None:
    with pytest.raises(InputError, match="has no selection"):
        list(search.list_clips(out, kept=True))


def test_dropped_clips_are_listed_only_under_their_reason(out: str, capsys: pytest.CaptureFixture[str]) -> None:
    select.curate(out, CurateRecipe(min_frames=99))
    capsys.readouterr()
    search.show(out, reason="min_frames", as_json=True)
    assert {json.loads(line)["clip_id"] for line in capsys.readouterr().out.splitlines()} == {"true", "blind"}
    assert not list(search.list_clips(out, kept=True))
    assert not list(search.list_clips(out, reason="blurred"))


def test_clips_command_filters_rejection_reasons_by_score_name_or_plain_wording(tmp_path: Path) -> None:
    truth = scene.tiny()
    clip = replace(truth, cameras=replace(truth.cameras, degenerate="depth_ambiguous"))
    out = shot.store([clip], tmp_path / "out")
    select.curate(str(out), CurateRecipe())

    words = f"{explain.complaint('degenerate')} (depth ambiguous)"
    assert words in worldreel("clips", out, "--reason", "is_depth_ambiguous")
    assert words in worldreel("clips", out, "--reason", "depth ambiguous")
