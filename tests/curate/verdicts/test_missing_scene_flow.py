"""Scene flow is not called usable if no moving pixel has any, and that costs the clip nothing else."""

from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from pyarrow import parquet

import worldreel
from tests.support import scene
from tests.support.curation import ALL
from tests.support.wrong_labels import write_run
from worldreel.curate import measure, select
from worldreel.curate.verdicts.explain import explain, list_reasons
from worldreel.curate.verdicts.missing_scene_flow import is_missing
from worldreel.pipelines.common.clip_filter import ClipFilter
from worldreel.pipelines.export.publish.data_card import PublicationSummary
from worldreel.shared import shards
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.labels.exclusions import LABELS

pytestmark = pytest.mark.slow


def without_object_vectors(clip: AnnotatedClip) -> AnnotatedClip:
    """Removes the depth and scene flow of the moving pixels, which triangulation does not give."""
    is_static = ~clip.motion.dynamic
    motion = replace(
        clip.motion,
        scene_flow=np.zeros_like(clip.motion.scene_flow),
        scene_flow_valid=clip.motion.scene_flow_valid & is_static[:-1],
        key_scene_flow=np.zeros_like(clip.motion.key_scene_flow),
        key_scene_flow_valid=clip.motion.key_scene_flow_valid & is_static[::4][:-1],
    )
    depth = replace(clip.depth, z=clip.depth.z * is_static, valid=clip.depth.valid & is_static)
    return clip.with_(motion=motion, depth=depth, points=None)


def curate(folder: Path, clip: AnnotatedClip) -> tuple[str, dict[str, Any]]:
    out = write_run(folder, clip.with_(scores=measure.scores(clip)))
    select.curate(out, ALL)
    (row,) = parquet.read_table(f"{out}/selection.parquet").to_pylist()
    return out, row


def render_card(out: str) -> str:
    summary = PublicationSummary(dest="data", codec="compact")
    summary.add(next(shards.iter_index(out)).to_pylist()[0])
    return summary.card


def test_clip_whose_moving_pixels_have_no_scene_flow_lacks_only_that_label(tmp_path: Path) -> None:
    clip = without_object_vectors(scene.tiny("lateral"))

    out, row = curate(tmp_path, clip)

    assert (row["keep"], row["weight"], tuple(row["trusted"]), list_reasons(row)) == (True, 1, LABELS[:-1], [])
    assert "depth, masks; the moving objects have no scene flow" in explain(out, clip.id, ALL)
    assert "In 1 of the clips, the moving objects have no scene flow." in render_card(out)

    item = worldreel.ClipDataset(out, split="all", weights=True)[0]
    assert np.array_equal(item["across_weight"] > 0, clip.motion.static()[:-1])
    assert "doubted_instances" not in next(ClipFilter(kept=True).rows(out, Counter())), "no export has to change"


@pytest.mark.parametrize("has_objects", [True, False])
def test_scene_flow_is_usable_if_the_objects_have_some_or_nothing_moves(has_objects: bool, tmp_path: Path) -> None:
    clip = scene.tiny("lateral")
    if not has_objects:
        clip = without_object_vectors(clip)
        nowhere = np.zeros(clip.shape, bool)
        clip = clip.with_(motion=replace(clip.motion, dynamic=nowhere, unknown=clip.motion.dynamic))

    out, row = curate(tmp_path, clip)

    assert tuple(row["trusted"]) == LABELS
    assert "no scene flow" not in render_card(out)


def test_object_between_the_points_that_the_checks_sample_keeps_its_scene_flow() -> None:
    clip = scene.clip("static", frames=2, height=96, width=128, focal=100.0)
    dynamic = np.zeros(clip.shape, bool)
    dynamic[:, 40, 30:60] = True
    scene_flow = dynamic[:-1, ..., None] * np.float32([0.01, 0, 0])
    motion = replace(clip.motion, dynamic=dynamic, scene_flow=scene_flow, scene_flow_valid=dynamic[:-1])
    scores = measure.scores(clip.with_(motion=motion), ["motion", "scene_flow"])

    assert not is_missing(lambda name: scores.get(name, np.nan))
