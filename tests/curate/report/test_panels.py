"""The viewer's panels show the weights that training uses, and say which labels a clip lacks."""

from pathlib import Path

import numpy as np
import pytest

from tests.support import curation, living, scene, shot
from tests.support.training import unreliable
from worldreel.curate import select
from worldreel.curate.report import panels
from worldreel.pipelines.export import look
from worldreel.shared import shards
from worldreel.shared.labels.pixel_filter import PixelFilter
from worldreel.train.config import LABELS, Reading
from worldreel.train.data import reader
from worldreel.train.data.stream import Stream

RECIPE = curation.curate_recipe(curation.ALL, ["splits.validation=0", "splits.test=0"])


def shown_weight(folder: str) -> np.ndarray:
    return look._as_clip(folder, look.find_shot(folder, None, join=False)).weight


@pytest.mark.slow
def test_viewer_shows_the_depth_weights_of_training_after_the_pixel_filter_of_curate(tmp_path: Path) -> None:
    clip = unreliable.make().clip
    shards.write_shard(
        tmp_path / "shards", "a", [(clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip))]
    )
    folder = str(tmp_path)
    before_curation = shown_weight(folder)

    select.curate(folder, curation.curate_recipe(RECIPE, ["pixels.min_confidence=0.3"]))

    batch = reader.read(Stream(folder), folder, LABELS, Reading(workers=0), [0]).batch
    np.testing.assert_array_equal(shown_weight(folder)[::4], batch.depth_weight[0])
    assert 0 < shown_weight(folder).sum() < before_curation.sum()


@pytest.mark.parametrize(("partial_weight", "used"), [(0.5, [4, 5, 6, 7, 8]), (0.0, [])])
def test_usable_depth_has_a_weight_unless_the_clip_is_dropped(partial_weight: float, used: list[int]) -> None:
    """The clip has no frame in which all labels are usable."""
    selected = {"keep": False, "num_frames": 9, "kept_frames": [], "partial_weight": partial_weight}
    selected |= {"trusted": ["video", "flow", "cameras"], "trusted_frames": {"depth": [{"first": 4, "last": 8}]}}
    weight = panels.weigh_depth(scene.tiny(), selected, PixelFilter())
    assert np.flatnonzero(weight.any(axis=(1, 2))).tolist() == used


@pytest.mark.slow
@pytest.mark.parametrize("option", ["pixels.edge_px=20", "min_frames=1000"])
def test_report_draws_a_preview_again_when_its_weights_change(tmp_path: Path, option: str) -> None:
    folder = str(shot.store([scene.tiny()], tmp_path))
    scripts = []
    for recipe in (RECIPE, curation.curate_recipe(RECIPE, [option])):
        select.curate(folder, recipe)
        (card,) = living.cards(folder, recipe)
        scripts.append((tmp_path / "report" / "clips" / f"{card.preview}.js").read_text())
    assert scripts[0] != scripts[1]


@pytest.mark.parametrize(
    ("label", "blank"),
    [
        ("points", []),
        ("depth", ["No depth", "No weights"]),
        ("flow", ["No optical flow"]),
        ("motion", ["No motion masks", "No scene flow"]),
    ],
)
def test_only_the_panels_of_a_missing_label_are_blank(label: str, blank: list[str]) -> None:
    clip = scene.tiny("orbit").with_(**{label: None})
    drawn = panels.draw_panels(clip, panels.weigh_depth(clip, None, PixelFilter()))
    assert [title for title in drawn if title.startswith("No ")] == blank
    assert [video.shape for video in drawn.values()] == [clip.rgb.shape] * 6
