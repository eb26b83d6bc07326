"""The pixel filter: each option removes what its error touches, the selection carries them, and the trainer obeys."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.support import scene
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.labels import pixel_filter
from worldreel.shared.labels.pixel_filter import PixelFilter
from worldreel.shared.shards.selection import SELECTION


@pytest.fixture(scope="module")
def clip() -> AnnotatedClip:
    return scene.clip("orbit", frames=9, height=96, width=128, focal=120.0)


def test_without_options_nothing_changes(clip: AnnotatedClip) -> None:
    assert pixel_filter.apply(clip, PixelFilter()) is clip
    assert PixelFilter().metadata() == {}
    assert PixelFilter.of(None) == PixelFilter.of({}) == PixelFilter()


def test_pixel_filter_removes_depth_whose_reprojection_disagrees_with_the_flow(clip: AnnotatedClip) -> None:
    options = PixelFilter(residual_px=1.5)  # depth twice as far is off by 1.9 px here
    kept = pixel_filter.apply(clip, options).depth
    assert kept.valid.sum() > 0.99 * clip.depth.valid.sum()  # truth explains it

    z = clip.depth.z.copy()
    z[3, 30:60, 30:60] *= 2
    wrong = pixel_filter.apply(clip.with_(depth=replace(clip.depth, z=z)), options).depth

    still = ~clip.motion.dynamic[3, 30:60, 30:60]
    assert wrong.valid[3, 30:60, 30:60][still].mean() < 0.1
    assert (wrong.valid[:3] == kept.valid[:3]).all()
    assert (wrong.z[~wrong.valid] == 0).all()


def test_pixel_filter_removes_depth_near_a_discontinuity(clip: AnnotatedClip) -> None:
    z = np.ones_like(clip.depth.z)
    z[:, :, 64:] = 2
    flat = clip.with_(depth=replace(clip.depth, z=z, valid=np.ones_like(clip.depth.valid)))
    valid = pixel_filter.apply(flat, PixelFilter(edge_px=5 * 720 / 128)).depth.valid

    # The edge covers two columns, and five more are removed on either side.
    assert (~valid).any(axis=(0, 1)).nonzero()[0].tolist() == list(range(58, 70))


def test_pixel_filter_removes_scene_flow_where_optical_flow_is_inconsistent_or_uncertain(clip: AnnotatedClip) -> None:
    assert clip.motion.scene_flow_valid.any()
    backward = clip.flow.backward.copy()
    backward[2] += 9
    uncertainty = np.zeros(clip.flow.forward.shape[:3], np.float32)
    uncertainty[5, :48] = 4
    unreliable = clip.with_(flow=replace(clip.flow, backward=backward, uncertainty=uncertainty))

    valid = pixel_filter.apply(unreliable, PixelFilter(cycle_px=3.0, uncertainty=2.0)).motion.scene_flow_valid

    assert not valid[2].any()
    assert not valid[5, :48].any()
    assert (valid[5, 48:] | ~clip.motion.scene_flow_valid[5, 48:]).mean() > 0.9


def test_pixel_filter_accepts_a_clip_without_labels(clip: AnnotatedClip) -> None:
    bare = AnnotatedClip(id="bare", rgb=clip.rgb, fps=8.0, source="x", frames=clip.frames)
    assert pixel_filter.apply(bare, PixelFilter(cycle_px=1, edge_px=1, residual_px=1, uncertainty=1)).depth is None


def test_training_data_loader_applies_the_pixel_filter_stored_by_curation(tmp_path: Path) -> None:
    """The filter only removes valid pixels. It also changes the data hash, so a run cannot resume with another one."""
    from worldreel.shared import shards
    from worldreel.train.config import Reading
    from worldreel.train.data import reader
    from worldreel.train.data.stream import Stream

    clip = scene.clip("orbit", frames=9, height=64, width=96, focal=90.0)
    row = shards.index_row(clip)
    shards.write_shard(tmp_path / "shards", "a", [(clip.id, shards.encode(clip, shards.Store()), row)])
    selected = {name: shards.read_index(tmp_path / "shards").to_pylist()[0].get(name) for name in SELECTION.names}
    selected |= {
        "keep": True,
        "weight": 1.0,
        "outcome": "pass",
        "reasons": [],
        "split": "train",
        "shard": "shards/a.tar",
    }

    results = {}
    for name, options in (("all", PixelFilter()), ("edges", PixelFilter(edge_px=20.0, residual_px=3.0))):
        schema = SELECTION.with_metadata(options.metadata())
        pq.write_table(pa.Table.from_pylist([selected], schema=schema), tmp_path / f"{name}.parquet")
        stream = Stream(tmp_path / f"{name}.parquet")
        assert stream.pixel_filter == options
        loaded = reader.read(stream, str(tmp_path), {"rgb", "depth"}, Reading(), [0])
        assert not loaded.failures
        results[name] = (stream.hash, loaded.batch)

    assert results["all"][0] != results["edges"][0]
    before = results["all"][1].key_valid
    after = results["edges"][1].key_valid
    assert 0.2 < float(after.sum() / before.sum()) < 0.95
    assert not (after & ~before).any()


def test_pixel_filter_removes_depth_below_the_confidence_threshold(clip: AnnotatedClip) -> None:
    options = PixelFilter(min_confidence=0.5)
    confidence = np.full_like(clip.depth.z, 0.5)
    confidence[:, :10] = 0.4

    filtered = pixel_filter.apply(clip.with_(depth=replace(clip.depth, confidence=confidence)), options).depth

    assert not filtered.valid[:, :10].any()
    assert np.array_equal(filtered.valid[:, 10:], clip.depth.valid[:, 10:])
    assert np.array_equal(pixel_filter.apply(clip, options).depth.valid, clip.depth.valid)
