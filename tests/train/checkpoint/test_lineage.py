"""A model remembers the data and the restrictions of every run that made its weights."""

import hashlib
import json
import shutil
from pathlib import Path

import pytest

from tests.support import published, scene, shot
from tests.support.training.ranks import quick
from tests.support.training.runs import train
from worldreel.pipelines.export.publish.model import publish
from worldreel.train.config import ModelConfig
from worldreel.train.models import parts

pytestmark = pytest.mark.slow


def trained(folder: Path, licence: str, base: Path | str = "tiny", **model) -> Path:
    """Trains `folder`/run on a clip with this licence in `folder`/out, and returns the model's folder."""
    shot.store([scene.tiny("orbit", frames=9).with_(id="clip", licence=licence)], folder / "out")
    published.select(folder / "out", validation=0)
    train(quick(("generator", 1), model={"base": str(base), **model}), folder / "out", folder / "run")
    return folder / "run" / "model"


def card_of(model: Path) -> str:
    return publish(str(model.parent), str(model.parents[1] / "published"), dry_run=True)


def test_a_card_covers_all_earlier_runs_after_they_and_their_data_are_deleted(tmp_path):
    first = trained(tmp_path / "first", "CC-BY-NC-4.0")
    shutil.rmtree(tmp_path / "first" / "out")
    second = trained(tmp_path / "second", "MIT", first)
    shutil.rmtree(tmp_path / "first")
    third = trained(tmp_path / "third", "CC0-1.0", second)
    shutil.rmtree(tmp_path / "second")
    card = card_of(third)
    assert card.index("CC0-1.0") < card.index("MIT") < card.index("CC-BY-NC-4.0")
    assert "videos or labels are non-commercial" in card


def test_free_data_in_all_runs_restricts_nothing(tmp_path):
    assert "commercial" not in card_of(trained(tmp_path / "second", "MIT", trained(tmp_path / "first", "CC0-1.0")))


def test_the_run_of_an_earlier_release_is_asked_for_its_data(tmp_path):
    first = trained(tmp_path / "first", "CC-BY-NC-4.0")
    record = json.loads((first / "training.json").read_text())
    del record["ancestry"], record["licences"]
    (first / "training.json").write_text(json.dumps(record))
    assert "CC-BY-NC-4.0" in card_of(trained(tmp_path / "second", "MIT", first))


def test_a_base_with_unknown_data_is_not_called_free(tmp_path):
    parts.build(ModelConfig()).save(tmp_path / "base")
    assert "may be non-commercial" in card_of(trained(tmp_path, "MIT", tmp_path / "base"))


def test_adapters_name_the_weights_that_they_fit(tmp_path):
    first = trained(tmp_path / "first", "MIT", lora_rank=2)
    note = (trained(tmp_path / "second", "MIT", first, lora_rank=2) / "adapters" / "README.md").read_text()
    assert f"`{first}`" in note
    assert hashlib.sha256((first / "transformer" / parts.WEIGHTS).read_bytes()).hexdigest() in note
