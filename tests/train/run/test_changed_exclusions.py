"""A run notices that `curate` has excluded other labels of the same clips."""

import json
import shutil
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.support.training import corpus, ranks
from worldreel.shared.errors import InputError
from worldreel.shared.labels.exclusions import LABELS
from worldreel.shared.labels.pixel_filter import PixelFilter
from worldreel.shared.shards.selection import SELECTION, USABILITY
from worldreel.train import loop
from worldreel.train.data.stream import Stream

pytestmark = pytest.mark.slow

RECIPE = ranks.quick(("generator", 1))


def set_columns(dataset: Path, *, soft_weights: bool = False, **columns: Any) -> None:
    table = pq.read_table(dataset / "selection.parquet")
    schema = pa.schema([*SELECTION, *USABILITY], metadata=PixelFilter(soft_weights=soft_weights).metadata())
    rows = [row | columns for row in table.to_pylist()]
    pq.write_table(pa.Table.from_pylist(rows, schema=schema), dataset / "selection.parquet")


def train(folder: Path, recipe: loop.TrainRecipe = RECIPE) -> str:
    return loop.train(recipe, str(folder / "data"), str(folder / "run")).message


@pytest.fixture(scope="module")
def finished(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("exclusions")
    set_columns(corpus.write(folder / "data", height=16, width=16))
    train(folder)
    return folder


@pytest.fixture
def folder(finished: Path, tmp_path: Path) -> Path:
    return shutil.copytree(finished, tmp_path / "copy")


@pytest.mark.parametrize("columns", [{"doubted_depth": True}, {"trusted": sorted(set(LABELS) - {"scene_flow"})}])
def test_run_refuses_new_exclusions_of_kept_clips(folder: Path, columns: dict[str, Any]) -> None:
    set_columns(folder / "data", **columns)

    with pytest.raises(InputError, match=r"another selection.*allow_other_selection=true"):
        train(folder)


def test_run_continues_on_new_exclusions_once_they_are_allowed(folder: Path) -> None:
    longer = ranks.quick(("generator", 2))
    set_columns(folder / "data", doubted_depth=True)
    with pytest.raises(InputError, match="allow_other_selection"):
        train(folder, longer)

    train(folder, longer.changed(allow_other_selection=True))

    assert "nothing to train" in train(folder, longer)


def test_run_of_an_earlier_release_needs_no_hash_of_its_exclusions(folder: Path) -> None:
    path = folder / "run" / "model" / "training.json"
    history = json.loads(path.read_text())
    del history["exclusions"]
    path.write_text(json.dumps(history))

    assert "nothing to train" in train(folder)


def hash_exclusions(dataset: Path, **columns: Any) -> str:
    set_columns(dataset, soft_weights=True, **columns)
    return Stream(dataset).exclusions_hash


def test_unsure_depth_does_not_count_with_soft_weights(folder: Path) -> None:
    assert hash_exclusions(folder / "data") == hash_exclusions(folder / "data", doubted_depth=True)


def test_kept_frames_of_a_partly_usable_clip_count(folder: Path) -> None:
    before = hash_exclusions(
        folder / "data", keep=False, partial_weight=1.0, num_frames=13, kept_frames=[{"first": 0, "last": 8}]
    )

    assert hash_exclusions(folder / "data", kept_frames=[{"first": 4, "last": 12}]) != before


def test_hash_of_exclusions_does_not_depend_on_the_batches_of_the_selection(tmp_path: Path) -> None:
    set_columns(corpus.write(tmp_path, height=16, width=16))
    table = pq.read_table(tmp_path / "selection.parquet")
    rows = table.to_pylist()
    rows[0]["split"] = rows[-2]["split"] = "test"
    rows[-1]["doubted_depth"] = True
    whole = pa.Table.from_pylist(rows, schema=table.schema)
    in_batches = pa.Table.from_batches(whole.to_batches(max_chunksize=2))

    assert Stream(in_batches).exclusions_hash == Stream(whole).exclusions_hash
