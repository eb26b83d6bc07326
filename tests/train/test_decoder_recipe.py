"""The recipe `decoder` learns on a CPU, and shows what it has learned."""

import re
from pathlib import Path
from unittest.mock import patch

import cv2
import pytest
from pyarrow import parquet

from tests.support.command import terminal_output
from worldreel.pipelines import recipes
from worldreel.pipelines.train import rooms
from worldreel.train import loop
from worldreel.train.config import Size
from worldreel.train.encoding import latents
from worldreel.train.run.checkpoint import record
from worldreel.train.run.monitoring import log, sheet
from worldreel.train.saved import loading

SMALL = ["sizes=[{frames: 9, height: 32, width: 48}]", "preflight=false"]


@pytest.fixture(scope="module")
def out(tmp_path_factory: pytest.TempPathFactory) -> str:
    """Renders a dataset of two synthetic rooms: one for training and one for validation."""
    folder = rooms.render("2", tmp_path_factory.mktemp("rooms"), Size(frames=9, height=32, width=48))
    table = parquet.read_table(f"{folder}/selection.parquet")
    rows = [row | {"split": split} for row, split in zip(table.to_pylist(), ("train", "validation"))]
    parquet.write_table(table.from_pylist(rows, table.schema), f"{folder}/selection.parquet")
    return folder


@pytest.mark.slow
def test_decoder_training_halves_the_loss_and_learns_scene_flow(out: str, tmp_path: Path) -> None:
    loop.train(recipes.train_recipe("decoder", [*SMALL, "phases.0.steps=80"]), out, str(tmp_path))

    first, *_, last = log.read(tmp_path / "metrics.jsonl")
    assert last["loss.total"] < first["loss.total"] / 2
    errors = record.of_model(tmp_path / "model").outputs[0]
    assert float(re.search(r"scene flow ([\d.]+)", errors)[1]) < 0.3, errors


@pytest.mark.slow
def test_in_memory_cache_encodes_each_sample_once_without_changing_the_trained_weights(
    out: str, tmp_path: Path
) -> None:
    options = [*SMALL, "phases.0.steps=6", "splits=[train,validation]"]
    num_encoded, weights = [], []

    for memory_gb in "1.0e-9", "1":
        recipe = recipes.train_recipe("decoder", [*options, f"reading.memory_gb={memory_gb}"])
        with patch.object(latents, "encode", wraps=latents.encode) as encode:
            loop.train(recipe, out, str(tmp_path / memory_gb))
        num_encoded.append(sum(len(call.args[1]) for call in encode.call_args_list))
        weights.append((tmp_path / memory_gb / "model" / "decoder" / loading.WEIGHTS).read_bytes())

    # Six steps of two samples need only two encodings, one for each clip.
    assert num_encoded[0] - num_encoded[1] == 6 * 2 - 2
    assert weights[0] == weights[1]


@pytest.mark.slow
@pytest.mark.parametrize(("splits", "origin"), [("train", "held out"), ("train,validation", "from the training data")])
def test_prediction_image_labels_each_clip_as_training_or_held_out(
    out: str, splits: str, origin: str, tmp_path: Path
) -> None:
    recipe = recipes.train_recipe("decoder", [*SMALL, "phases.0.steps=1", f"splits=[{splits}]"])

    with patch.object(sheet, "row", wraps=sheet.row) as row:
        outcome = loop.train(recipe, out, str(tmp_path))

    titles = [call.args[0].partition(":")[0] for call in row.call_args_list if "predictions" in call.args[0]]
    assert sorted(titles) == ["clip room-0, from the training data", f"clip room-1, {origin}"]
    assert str(tmp_path / "predictions.png") in outcome.message
    assert cv2.imread(str(tmp_path / "predictions.png")).std() > 20


@pytest.mark.slow
def test_training_warns_if_the_decoder_is_no_better_than_predicting_no_motion(out: str, tmp_path: Path) -> None:
    logging = ["logging.validate_every=1", "logging.num_validation=1", "logging.sample_every=1"]
    options = [*SMALL, *logging, "phases.0.steps=1", "phases.0.learning_rate=1.0e-6", "model.sampling_steps=1"]

    printed = terminal_output("train", out, tmp_path, "--recipe=decoder", *(f"--set={option}" for option in options))

    for text in printed, terminal_output("status", tmp_path), (tmp_path / "samples" / "index.html").read_text():
        assert re.search(r"no better than a trivial prediction on held-out clips: .*scene flow \(no motion\)", text)
    (line,) = log.read(tmp_path / "metrics.jsonl")
    assert line["validation.error.scene_flow"] == pytest.approx(line["validation.trivial.scene_flow"], rel=0.05)
