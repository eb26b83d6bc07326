"""A threshold that the user sets on a whole clip is a filter. One on a label, or a loosened one, is still a check."""

from pathlib import Path

import pytest

from tests.support.curation import ALL, curate_recipe, row, write
from worldreel.curate import select
from worldreel.curate.verdicts import rules
from worldreel.shared import shards
from worldreel.shared.shards.selection import find_selected

SCORES = {"score_nsfw": 0.9, "score_luminance": 10.0, "score_rigid_flow_px": 1.5}


@pytest.mark.parametrize(
    ("options", "transition_share", "is_allowed", "is_used"),
    [
        (["checks.image.nsfw.fail_above=0.5"], 0.0, False, False),
        (["checks.image.nsfw.flag_above=0.5"], 0.0, True, True),
        (["checks.image.nsfw.flag_above=0.5", "keep=pass"], 0.0, False, False),
        (["per_source=[{set: {image.nsfw.fail_above: 0.5}}]"], 0.0, False, False),
        (["checks.image.luminance.fail_below=15"], 0.0, False, False),
        (["checks.image.luminance.fail_below=5"], 0.0, True, True),
        (["checks.rigid_flow.rigid_flow_px.fail_above=1"], 0.0, True, True),
        ([], 0.5, True, False),
        (["checks.one_shot.transition_share.fail_above=0.2"], 0.5, True, False),
        (["checks.one_shot.transition_share.fail_above=0"], 0.5, False, False),
    ],
)
def test_only_a_filter_withholds_a_clip_from_every_consumer(
    options: list[str], transition_share: float, is_allowed: bool, is_used: bool, tmp_path: Path
) -> None:
    out = write(tmp_path, [row("a", score_transition_share=transition_share, **SCORES)])

    select.curate(out, curate_recipe(ALL, options))

    clip = find_selected(out, "a")
    assert (clip["allowed"], clip["keep"] or clip["partial_weight"] > 0) == (is_allowed, is_used)


def test_footage_is_unwanted_only_if_a_person_rejected_its_content(tmp_path: Path) -> None:
    rows = [
        row("unsafe", score_nsfw=0.9),
        row("reviewed", score_nsfw=0.1),
        row("unscored"),
        row("dark", score_nsfw=0.1, score_luminance=1.0),
        row("unlicensed", score_nsfw=0.1, licence=None),
    ]
    index = shards.read_index(write(tmp_path, rows))
    options = ["checks.image.nsfw.fail_above=0.5", "checks.image.luminance.fail_below=5", "licences.commercial_ok=true"]

    judged = rules.judge(index, curate_recipe(ALL, options), {"reviewed": ("drop",)})

    assert not judged.is_allowed.any()
    assert set(index["clip_id"].filter(judged.is_unwanted).to_pylist()) == {"unsafe", "reviewed"}


@pytest.mark.parametrize(
    ("score", "keeps_original"),
    [
        *((score, False) for score in ("nsfw", "violence")),
        *((score, True) for score in ("text_area", "aesthetic", "clip_score", "spatialvid_ocr", "panda_matching")),
    ],
)
def test_only_a_score_of_the_content_also_drops_the_copies(score: str, keeps_original: bool, tmp_path: Path) -> None:
    original = row("original", phash=1, **{f"score_{score}": 0.0})
    out = write(tmp_path, [original, row("copy", phash=1, height=480, **{f"score_{score}": 0.9})])

    select.curate(out, curate_recipe(ALL, [f"checks.image.{score}.fail_above=0.5"]))

    assert not find_selected(out, "copy")["allowed"]
    assert find_selected(out, "original")["keep"] == keeps_original
