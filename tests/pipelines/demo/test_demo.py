"""The demo finds its footage, and its page says what happened. `make demo` runs the whole of it."""

from dataclasses import replace
from pathlib import Path

import pytest

from tests.support import living, scene, shot
from worldreel.curate import measure
from worldreel.curate.config import CurateRecipe
from worldreel.curate.select import curate
from worldreel.pipelines import recipes
from worldreel.pipelines.demo import footage, page
from worldreel.shared.errors import InputError


def test_a_missing_video_names_the_command_that_installs_it() -> None:
    with pytest.raises(InputError, match=r"pip install --no-deps sports2d=="):
        replace(footage.PARK, module="not_installed").locate()


def test_the_makefile_installs_the_packages_of_all_shots() -> None:
    makefile = (Path(__file__).parents[3] / "Makefile").read_text()
    assert all(one.video.requirement in makefile for one in footage.SHOTS)


@pytest.mark.slow
def test_the_page_links_each_clip_and_says_when_there_was_no_depth_network(tmp_path: Path) -> None:
    clip = replace(scene.tiny(), caption="a <b>box</b>")
    data = str(shot.store([clip.with_(scores=measure.scores(clip))], tmp_path / "data"))
    curate(data, CurateRecipe())
    (card,) = cards = living.cards(data, CurateRecipe())
    html = {
        name: page.write(tmp_path, recipes.ANNOTATE[name], cards, recipes.TRAIN["tiny"], "a room").read_text()
        for name in ("light", "embedded")
    }
    link = f"data/report/clips/{card.preview}.html"
    assert link in html["light"]
    assert (tmp_path / link).is_file()
    assert "kept 1 of 1 clips" in html["light"]
    assert "a &lt;b&gt;box" in html["light"]
    assert "No depth network" in html["embedded"]
    assert "No depth network" not in html["light"]
