"""The reported shares of conditions and augmentations, on two clips whose shares can be computed by hand."""

import pyarrow.parquet as pq
import pytest

from worldreel.train.config import Augmentations, Conditions, Decoder, Generator, ModelConfig, Phase
from worldreel.train.data import coverage
from worldreel.train.data.stream import Stream

ALL = ["video", "flow", "cameras", "depth", "dynamic", "scene_flow"]
NO_DEPTH = ["video", "flow", "cameras"]


def measure(root, labels=(ALL, ALL), captions=("", ""), camera=None, mirror=None, stage=Generator, new=()):
    """Both cameras travel, so they need depth."""
    table = pq.read_table(root / "selection.parquet").slice(0, 2).drop_columns("caption")
    table = table.append_column("trusted", [list(labels)]).append_column("caption", [list(captions)])
    model = ModelConfig(conditions=Conditions(camera=camera))
    stream = Stream(table, conditions=model.conditions, augmentations=Augmentations(mirror=mirror))
    return coverage.measure(stream, str(root), model, [Phase(stage=stage(), steps=100)], new)


@pytest.mark.parametrize(
    ("labels", "caption", "dropout", "share", "warning"),
    [
        ((ALL, ALL), "", 0.1, "90%", None),
        ((ALL, ALL), "the camera moves", 0.1, "54%", None),  # 0.9 * 0.5 with the caption, 0.1 * 0.9 without it
        ((ALL, NO_DEPTH), "", 0.1, "45%", None),
        ((NO_DEPTH, NO_DEPTH), "", 0.1, "0%", "also their depth"),
        ((ALL, ALL), "", 1, "0%", "Lower the dropout"),
    ],
)
def test_the_samples_that_get_a_condition_are_counted(small, labels, caption, dropout, share, warning):
    found = measure(small, labels, (caption, caption), camera={"dropout": dropout})
    assert found.rows["Condition camera"].startswith(share)
    assert warning in found.warnings["condition_camera"] if warning else not found.warnings


@pytest.mark.parametrize("new", [[], ["camera"]])
def test_a_new_condition_needs_a_phase_that_trains_the_transformer(small, new):
    assert bool(measure(small, camera={}, stage=Decoder, new=new).warnings) == bool(new)


@pytest.mark.parametrize(
    ("captions", "share"), [(("", "a dog"), "50%"), (("", "he left"), "25%"), ((None, "he left"), "0%")]
)
def test_the_mirrored_samples_are_counted(small, captions, share):
    found = measure(small, captions=captions, mirror={})
    assert found.rows["Augmentation mirror"].startswith(share)
    assert bool(found.warnings) == (share == "0%")
