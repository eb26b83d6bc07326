"""The reported shares of conditions and augmentations, on two clips whose shares can be computed by hand."""

import pyarrow.parquet as pq
import pytest

from worldreel.train.config import Augmentations, Conditions, Decoder, Generator, ModelConfig, Phase
from worldreel.train.data import coverage
from worldreel.train.data.stream import Stream

ALL = ["video", "flow", "cameras", "depth", "dynamic", "scene_flow"]
NO_DEPTH = ["video", "flow", "cameras"]


def measure(root, labels=(ALL, ALL), captions=("", ""), camera=None, mirror=None, stage=Generator, new=()):
    """Returns the coverage report for two clips. Both cameras translate, so their condition needs depth."""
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
def test_report_gives_the_share_of_camera_conditioned_samples_and_warns_at_zero(
    small, labels, caption, dropout, share, warning
):
    report = measure(small, labels, (caption, caption), camera={"dropout": dropout})

    assert report.rows["Condition camera"].startswith(share)
    assert warning in report.warnings["condition_camera"] if warning else not report.warnings


@pytest.mark.parametrize("new", [[], ["camera"]])
def test_report_warns_about_a_new_condition_if_no_phase_trains_the_transformer(small, new):
    assert bool(measure(small, camera={}, stage=Decoder, new=new).warnings) == bool(new)


@pytest.mark.parametrize(
    ("captions", "share"), [(("", "a dog"), "50%"), (("", "he left"), "25%"), ((None, "he left"), "0%")]
)
def test_report_gives_the_share_of_mirrored_samples_and_warns_at_zero(small, captions, share):
    report = measure(small, captions=captions, mirror={})

    assert report.rows["Augmentation mirror"].startswith(share)
    assert bool(report.warnings) == (share == "0%")
