"""The shares of a mixture hold over the samples that are drawn, whichever clips a recipe leaves out."""

from collections import Counter

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from worldreel.shared.labels.exclusions import LABELS
from worldreel.shared.shards.selection import SELECTION, USABILITY, mixture_metadata
from worldreel.train.config import Size
from worldreel.train.data.clips import Selection
from worldreel.train.data.combined import CombinedSelection
from worldreel.train.data.stream import Stream

SIZES = [Size(frames=9, height=16, width=32)]
KEPT = {"keep": True, "weight": 1.0}
PARTIAL = {"keep": False, "weight": 0.0, "partial_weight": 1.0, "trusted": sorted(set(LABELS) - {"depth"})}
CLIPS = [
    KEPT | {"dataset": "clean", "weight": 5.0},
    KEPT | {"dataset": "web"},
    KEPT | {"dataset": "web", "num_frames": 5},
    *[PARTIAL | {"dataset": "web"}] * 3,
]
"""The weights of both datasets have the same sum, but some clips of `web` are partly usable, and one is short."""


def select(small, mixture, clips=CLIPS):
    rows = [row | clip for row, clip in zip(pq.read_table(small / "selection.parquet").to_pylist(), clips)]
    schema = pa.schema([*SELECTION, *USABILITY], metadata=mixture_metadata(mixture))
    return Selection(pa.Table.from_pylist(rows, schema=schema))


def drawn_shares(stream):
    counts = Counter(stream[position].dataset for position in range(120))
    return pytest.approx({name: count / 120 for name, count in counts.items()}, abs=0.01)


@pytest.mark.parametrize("partial_clips", [False, True])
def test_curated_mixture_holds_without_the_clips_that_training_skips(small, partial_clips):
    stream = Stream(select(small, {"web": 1, "clean": 1}), sizes=SIZES, partial_clips=partial_clips)

    assert drawn_shares(stream) == {"web": 0.5, "clean": 0.5}
    assert drawn_shares(stream.with_labels((("depth",),))) == {"web": 0.5, "clean": 0.5}


@pytest.mark.parametrize("partial_clips", [False, True])
def test_mixture_of_the_training_recipe_outranks_the_curated_one(small, partial_clips):
    selection = select(small, {"web": 1, "clean": 1})
    stream = Stream(selection, sizes=SIZES, partial_clips=partial_clips, mixture={"web": 3, "clean": 1})

    assert drawn_shares(stream) == {"web": 0.75, "clean": 0.25}


def test_without_a_mixture_the_weights_decide(small):
    assert drawn_shares(Stream(select(small, {}), sizes=SIZES)) == {"web": 1 / 6, "clean": 5 / 6}


def test_each_of_several_folders_keeps_its_own_mixture(small):
    folders = {
        "first": select(small, {}, [KEPT | {"dataset": "other"}] * 6),
        "second": select(small, {"web": 1, "clean": 1}),
    }

    stream = Stream(CombinedSelection(folders, ()), sizes=SIZES)

    assert drawn_shares(stream) == {"other": 0.5, "web": 0.25, "clean": 0.25}
