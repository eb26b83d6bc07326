"""Previews, `generate` and the model card agree on tables, and on the sizes and networks that were trained."""

import json
import re
import shutil
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
from PIL import Image

import worldreel as api
from tests.support import living, scene, shot
from tests.support.command import terminal_output
from tests.support.training import ranks
from tests.support.training.runs import events, only_steps, train
from worldreel.shared import shards
from worldreel.train import loop
from worldreel.train.config import Decoder, Generator, Joint, ModelConfig, Phase, Rendering, SelfSupervised, Size
from worldreel.train.generate import trained
from worldreel.train.run import upgrade
from worldreel.train.run.checkpoint.record import Span, TrainingHistory

UNTRAINED_DECODER = "The decoder has not been trained"
SIZES = [Size(frames=41, height=16, width=48), Size(frames=9, height=16, width=48), Size(frames=9, height=48, width=16)]
"""The clip reaches only the second."""
TABLE = (
    "image,prompt,camera,camera_scale,note\nfirst.png,a ball,path.npz,0.02,short\nfirst.png,a ball,path.npz,1,long\n"
)


def recipe(folder, **changes):
    options = {
        "sizes": SIZES,
        "phases": ranks.BASE.phases[:2],
        "model": {"sampling_steps": 2, "conditions": {"camera": {}}},
        "checkpoints": {"every": 1},
        "validation": {"prompts": str(folder / "prompts.csv")},
    }
    return ranks.recipe(**options | changes)


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    """Returns a folder whose `run` has one step each of generator and decoder, and the clips of its previews."""
    folder = tmp_path_factory.mktemp("trained")
    shot.store([scene.tiny("orbit", frames=9).with_(fps=8.0, caption="a room")], folder / "out")
    living.curate(folder / "out", min_frames=5, duplicates=None, splits={"validation": 0})
    Image.fromarray(np.random.default_rng(0).integers(0, 256, (16, 48, 3), np.uint8)).save(folder / "first.png")
    poses = np.tile(np.eye(4), (9, 1, 1))
    poses[:, 0, 3] = np.linspace(0, 5, 9)
    np.savez(folder / "path.npz", poses=poses, intrinsics=[40, 40, 24, 8])
    (folder / "prompts.csv").write_text(TABLE)

    previews = {}
    loop.train(
        recipe(folder),
        str(folder / "out"),
        str(folder / "run"),
        show=lambda clip, to: previews.update({to[-10:]: clip}),
    )
    return folder, previews


@pytest.mark.slow
def test_generate_reproduces_the_previews_with_their_trained_size_and_camera_scale(finished, tmp_path):
    folder, previews = finished
    with patch.object(shards, "encode", wraps=shards.encode) as encode:  # the stored video is compressed
        api.generate(folder / "prompts.csv", tmp_path, run=folder / "run", seed=ranks.BASE.seed)

    expected = [previews["00000002-0"].rgb, previews["00000002-1"].rgb]
    assert expected[0].shape == (9, 16, 48, 3)
    assert not np.array_equal(*expected)
    np.testing.assert_allclose([call.args[0].rgb.astype(int) for call in encode.call_args_list], expected, atol=1)


@pytest.mark.slow
@pytest.mark.parametrize(("step", "is_untrained"), [(1, True), (2, False)])
def test_all_three_report_an_untrained_decoder_and_the_card_shows_a_trained_size(
    finished, tmp_path, step, is_untrained
):
    folder, _ = finished
    run = folder / "run"
    generated = terminal_output("generate", run, tmp_path / "new", "--step", step, "--list", folder / "prompts.csv")
    published = terminal_output("publish", run, tmp_path / "shared", "--step", step)
    card = (tmp_path / "shared/README.md").read_text()
    (page_row,) = re.findall(rf"<tr><th>{step}</th>.*?</tr>", (run / "samples/index.html").read_text())

    assert [UNTRAINED_DECODER in text for text in (generated, published, card, page_row)] == [is_untrained] * 4
    labels = {(clip.depth is None, clip.cameras is None) for clip in shards.read_clips(str(tmp_path / "new"))}
    assert labels == {(is_untrained, is_untrained)}
    assert ("with depth, pointmaps" in card) != is_untrained
    assert "a video of 9 frames" in card
    assert re.findall(r"(?:height|width|num_frames)=(\d+)", card) == ["16", "48", "9"]


@pytest.mark.slow
@pytest.mark.parametrize(("step", "is_untrained"), [(1, True), (2, False)])
def test_fine_tuned_model_has_a_trained_decoder_only_if_its_base_had(finished, tmp_path, step, is_untrained):
    folder, _ = finished
    terminal_output("publish", folder / "run", tmp_path / "base", "--step", step)
    train(ranks.generator(1, model={"base": str(tmp_path / "base")}), folder / "out", tmp_path / "run")

    assert (UNTRAINED_DECODER in terminal_output("publish", tmp_path / "run", tmp_path / "shared")) == is_untrained


@pytest.mark.slow
def test_previews_warn_about_an_edited_table_and_earlier_videos_keep_their_prompts(finished, tmp_path, capsys):
    """The new table also has a name that no file can have, and a scale without a path. Previews need neither."""
    folder = Path(shutil.copytree(finished[0], tmp_path / "copy"))
    Image.new("RGB", (16, 16)).save(folder / "square.png")
    (folder / "prompts.csv").write_text("image,notes,name,camera_scale\nsquare.png,a kite,a/b,-1\n")
    phases = ranks.BASE.phases[0], ranks.BASE.phases[1].changed(steps=2)

    with only_steps():
        train(recipe(folder, phases=phases), folder / "out", folder / "run")

    printed = capsys.readouterr().err
    assert "these columns are not read: notes" in printed
    assert "the column `prompt` is empty in 1 row" in printed
    assert "the column `camera_scale` is not read" in printed
    assert "cuts off 67% of a/b" in events(folder / "run", "preview_input")[-1]["message"]
    page = (folder / "run/samples/index.html").read_text()
    assert re.findall(r"<th>(.*?)</th>", page) == ["step", "", "3", "step", "a ball", "a ball", "2", "1"]


def spans(*stages, skipped=0):
    """Returns spans whose networks were not recorded."""
    facts = {"first": 0, "steps": 2, "skipped": skipped, "learning_rate": 1, "data": "out", "networks": None}
    return [Span.model_construct(stage=stage, **facts) for stage in stages]


def history(own, earlier=(), base="published", **more):
    """Returns the content of a training.json. `earlier` has the spans of each run that trained the base."""
    runs = [{"steps": list(map(str, run))} for run in earlier]
    stored = {"spans": [dict(span) for span in own], "ancestry": {"first_base": base, "runs": runs}}
    stored = json.loads(json.dumps(stored | more))
    upgrade.add_trained_networks(stored)
    return stored


@pytest.mark.parametrize(
    ("stored", "expected"),
    [
        (history(spans("generator")), ["decoder"]),
        (history(spans("generator") + spans("decoder", skipped=2)), ["decoder"]),
        (history(spans("joint")), []),
        (history(spans("generator", "self_supervised")), []),
        (history(spans("decoder")), ["transformer"]),
        (history(spans("autoencoder"), base="tiny"), ["transformer", "decoder"]),
        (history(spans("generator"), [spans("generator")]), ["decoder"]),
        (history(spans("generator"), [spans("decoder", skipped=1), spans("generator")]), []),
        (history(spans("generator"), [spans("joint")], new_parts=["decoder"]), ["decoder"]),
        (history(spans("generator"), [[]]), []),  # the base has lost its history
        (history(spans("generator"), ancestry=None), []),  # an early release did not record the base's
        ({"step": 4}, []),
        ({}, []),
    ],
)
def test_network_is_reported_only_if_the_history_shows_that_no_run_trained_it(stored, expected):
    assert [sentence.split()[1] for sentence in trained.describe_untrained(ModelConfig(), stored)] == expected


@pytest.mark.parametrize(
    ("stage", "expected"),
    [
        (Generator(), ["decoder"]),
        (Decoder(), ["transformer"]),
        (Decoder(trains="motion_branch"), ["transformer", "decoder"]),
        (Decoder(trains="motion_blend"), ["transformer", "decoder"]),
        (SelfSupervised(), ["transformer"]),
        (Joint(), []),
        (Joint(dpt_weight=0), ["decoder"]),
        (Rendering(latent_weight=0), ["transformer", "decoder"]),
        (Rendering(latent_weight=1), ["decoder"]),
    ],
)
def test_options_of_a_stage_decide_which_networks_it_trains(stage, expected):
    record = TrainingHistory(recipe=ranks.BASE)
    record.begin_span(Phase(stage=stage, steps=1, learning_rate=1), "out", "")
    record.spans[0].steps = 1

    sentences = trained.describe_untrained(ModelConfig(), history(record.spans))
    assert [sentence.split()[1] for sentence in sentences] == expected


@pytest.mark.slow
def test_base_that_trained_only_the_motion_branch_has_an_untrained_decoder(finished, tmp_path):
    out = finished[0] / "out"
    decoder = ModelConfig().decoder_config.changed(motion_branch=4)
    phase = Phase(stage=Decoder(trains="motion_branch"), steps=1, learning_rate=0.01)
    train(ranks.generator(1, model={"decoder": decoder}).changed(phases=[phase]), out, tmp_path / "first")
    train(ranks.generator(1, model={"base": str(tmp_path / "first/model")}), out, tmp_path / "run")

    assert UNTRAINED_DECODER in terminal_output("publish", tmp_path / "run", tmp_path / "shared")


def test_steps_are_described_in_the_words_that_earlier_releases_stored():
    """Their models have only these lines of their base, which are parsed, and compared with the base's own lines."""
    lines = [
        "steps 1 to 2: generator at learning rate 1 on out",
        "steps 1 to 2 (1 skipped): autoencoder at learning rate 1 on out",
    ]
    assert list(map(str, spans("generator") + spans("autoencoder", skipped=1))) == lines

    (sentence,) = trained.describe_untrained(ModelConfig(), history([], [lines[:1], lines[1:]]))
    assert sentence.startswith(UNTRAINED_DECODER)


@pytest.mark.slow
def test_decoder_that_was_removed_from_a_trained_base_is_reported(finished, tmp_path):
    folder, _ = finished
    shutil.copytree(folder / "run/model", tmp_path / "base", ignore=shutil.ignore_patterns("decoder"))
    train(ranks.generator(1, model={"base": str(tmp_path / "base")}), folder / "out", tmp_path / "run")

    assert UNTRAINED_DECODER in terminal_output("publish", tmp_path / "run", tmp_path / "shared")


@pytest.mark.slow
def test_previews_keep_a_size_that_only_the_earlier_data_had(finished, tmp_path):
    folder = Path(shutil.copytree(finished[0], tmp_path / "copy"))
    shot.store([scene.clip("orbit", frames=9, height=64, width=32, focal=60.0).with_(fps=8.0)], folder / "tall")
    living.curate(folder / "tall", min_frames=5, duplicates=None, splits={"validation": 0})
    phases = ranks.BASE.phases[0], ranks.BASE.phases[1].changed(steps=2)
    extended = recipe(folder, phases=phases, allow_other_selection=True)

    shapes = set()
    with only_steps():
        loop.train(extended, str(folder / "tall"), str(folder / "run"), show=lambda clip, _: shapes.add(clip.shape))
    assert shapes == {(9, 16, 48)}
