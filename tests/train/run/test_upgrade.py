"""What earlier releases stored in a run folder keeps its meaning."""

import json
from pathlib import Path

import pytest

from tests.support.training import ranks
from worldreel.train.run import upgrade
from worldreel.train.run.checkpoint import record
from worldreel.train.run.request import Command
from worldreel.train.saved.integrity import TRAINING

TIME_EMBEDDING = "dit.condition_embedder.time_proj.weight"


@pytest.mark.parametrize(
    ("fields", "dtype", "expected"),
    [
        ({"back_to": None}, "bfloat16", ""),
        ({"back_to": None}, "float32", "1"),
        ({"back_to": None, "has_published_precision": True}, "bfloat16", "1"),
        ({}, "bfloat16", "1"),
    ],
)
def test_only_the_checksums_of_a_rounded_time_embedding_are_dropped(tmp_path: Path, fields, dtype, expected) -> None:
    recipe = ranks.quick(("generator", 1), model={"dtype": dtype}).model_dump(mode="json")
    checksums = {TIME_EMBEDDING: "1", "dit.proj_out.weight": "2"}
    (tmp_path / TRAINING).write_text(json.dumps({"recipe": recipe, "spans": [], "frozen_weights": checksums} | fields))

    assert record.read_model(tmp_path).frozen_weights == checksums | {TIME_EMBEDDING: expected}


def test_a_stored_command_without_absolute_paths_is_recognized_in_another_spelling(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    stored = Command.model_validate(upgrade.add_places({"outs": ["out"], "recipe": "tiny", "back_to": 1}))

    assert Command.from_arguments([str(tmp_path / "out")], "run", "tiny", [], 1).repeats(stored)
    assert not Command.from_arguments([str(tmp_path / "other")], "run", "tiny", [], 1).repeats(stored)
