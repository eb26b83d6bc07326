"""`worldreel generate` on lists, test sets and prompts that the text encoder cannot read."""

import json
import shutil
import subprocess
import sys

import numpy as np
import pytest
from PIL import Image

import worldreel as api
from tests.support.command import worldreel
from tests.support.gpu.card import needs_gpu
from tests.support.training import corpus, examples
from worldreel.pipelines.generate import test_sets
from worldreel.pipelines.generate.generator import ClipGenerator
from worldreel.pipelines.generate.run import generator
from worldreel.shared import config, files, shards
from worldreel.shared.errors import InputError
from worldreel.shared.shards import codecs
from worldreel.shared.shards.selection import read_selection
from worldreel.train.config import Size
from worldreel.train.experiments.recipes import TINY
from worldreel.train.generate.sampling import Sampler
from worldreel.train.saved import saving


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    """A published model with random weights that makes 9 frames of 16x32 in one step."""
    folder = tmp_path_factory.mktemp("model")
    saving.save(examples.built(sampling_steps=1, guidance=1.0), folder)
    (folder / "recipe.yaml").write_bytes(config.save(TINY.changed(sizes=(Size(frames=9, height=16, width=32),))))
    return folder


@pytest.fixture
def table(tmp_path):
    for seed, name in enumerate("abc"):
        Image.fromarray(np.random.default_rng(seed).integers(0, 256, (16, 32, 3), np.uint8)).save(
            tmp_path / f"{name}.png"
        )
    (tmp_path / "list.csv").write_text("image,prompt\na.png,one\nb.png,two\nc.png,three\n")
    return tmp_path / "list.csv"


def _results(out):
    return {path.relative_to(out): path.read_bytes() for path in out.glob("[siv]*/*")}


@pytest.mark.slow
def test_repeated_generate_redoes_only_missing_or_changed_rows_and_rejects_a_new_seed(
    model, table, tmp_path, monkeypatch
):
    out = tmp_path / "out"
    generated_prompts = []
    call = ClipGenerator.start
    monkeypatch.setattr(ClipGenerator, "start", lambda *a, **more: generated_prompts.append(a[2]) or call(*a, **more))

    worldreel("generate", model, out, "--list", table)
    for clip in shards.read_clips(str(out)):
        provenance = clip.provenance["generate"]
        assert (provenance["prompt"], provenance["seed"], provenance["postprocessing"]) == (
            clip.caption,
            0,
            ["gate_scene_flow=true"],
        )
        assert np.array_equal(clip.input_image, Image.open(tmp_path / f"{provenance['name']}.png"))
        assert np.array_equal(codecs.decode_rgb((out / "videos" / f"{provenance['name']}.mp4").read_bytes()), clip.rgb)

    (out / "videos" / "a.mp4").unlink()
    table.write_text(table.read_text().replace("three", "four"))
    worldreel("generate", model, out, "--list", table)
    assert generated_prompts == ["one", "two", "three", "one", "four"]
    assert [clip.caption for clip in api.generate(table, tmp_path / "fresh", run=model)] == ["one", "two", "four"]

    with pytest.raises(InputError, match=r"a\.mp4: was generated with seed 0, now it is 1"):
        api.generate(table, out, run=model, seed=1)
    assert _results(out) == _results(tmp_path / "fresh")


@pytest.mark.slow
def test_generate_reports_heavy_cropping_and_a_leftover_clip_whose_prompt_was_edited(model, table, tmp_path, capsys):
    Image.new("RGB", (32, 32)).save(tmp_path / "a.png")
    Image.new("RGB", (32, 18)).save(tmp_path / "b.png")
    table.write_text("image,prompt\na.png,one\nb.png,two\nb.png,three\n")
    api.generate(table, tmp_path / "out", run=model)
    assert "cuts off 50% of a." in capsys.readouterr().err

    # Rows that share an image are named by a hash of their cells, so a new prompt gives a new name.
    old_name = test_sets.read(str(table)).items()[-1].name
    table.write_text(table.read_text().replace("three", "four"))
    api.generate(table, tmp_path / "out", run=model)
    assert f"Keeping 1 clip whose row has changed or is gone: {old_name}\n" in capsys.readouterr().err


@pytest.mark.slow
def test_two_models_generate_separate_clips_from_the_same_input_in_one_folder(model, table, tmp_path):
    other = shutil.copytree(model, tmp_path / "other")
    examples.built(sampling_steps=1, guidance=1.0, seed=1).dit.save_pretrained(other / "transformer")
    (other / "training.json").write_text('{"step": 4}')

    for run in (model, other):
        api.generate([(tmp_path / "a.png", "one")], tmp_path / "out", run=run)

    records = [clip.provenance["generate"] for clip in shards.read_clips(str(tmp_path / "out"))]
    assert len({record["model"] for record in records}) == 2
    assert {record["step"] for record in records} == {None, 4}


@pytest.mark.slow
def test_generate_rejects_a_missing_image_before_it_writes_anything(model, table, tmp_path):
    table.write_text(table.read_text() + "d.png,four\n")
    with pytest.raises(InputError, match=r"line 5: .*d\.png: no such file"):
        api.generate(table, tmp_path / "out", run=model)
    assert not (tmp_path / "out").exists()


def test_prompt_table_gives_unique_video_names_and_warns_about_suspicious_content(table, capsys):
    """The table has an unknown column, a duplicate row and an empty prompt."""
    table.write_text("Image;Prompt;seed\na.png;one;1\na.png;two;1\nx/A.jpg;one;1\nb.png;;1\nb.png;;1\n")
    assert len({item.name.lower() for item in test_sets.read(str(table)).items()}) == 4

    notes = [line.rpartition(".csv: ")[2] for line in capsys.readouterr().err.splitlines()]
    assert [note.split()[:3] for note in notes] == [
        ["these", "columns", "are"],
        ["skipping", "1", "row"],
        ["the", "column", "`prompt`"],
    ]


@pytest.mark.slow
def test_generating_from_a_test_set_uses_the_first_frame_and_caption_of_each_clip(model, tmp_path):
    root = corpus.write(tmp_path / "root", height=16, width=32)
    rows = read_selection(root).to_pylist()
    sets = {"general": [rows[0]["clip_id"]], "complex": [rows[2]["clip_id"]]}
    files.write_whole(str(root / "report" / "summary.json"), json.dumps({"evaluation": sets}).encode())

    worldreel("generate", model, tmp_path / "out", "--list", root, "--test-set", "complex")
    (clip,) = shards.read_clips(str(tmp_path / "out"))
    real = shards.read_clip(str(root), rows[2])
    assert np.array_equal(clip.input_image, real.rgb[0])

    # The same clip in another test set must not overwrite the video.
    sets["general"] = sets["complex"]
    files.write_whole(str(root / "report" / "summary.json"), json.dumps({"evaluation": sets}).encode())
    with pytest.raises(InputError, match="with test_set 'complex', now it is 'general'"):
        api.generate(root, tmp_path / "out", run=model)
    assert (clip.caption, (tmp_path / "out" / "videos" / f"{real.id}.mp4").exists()) == (real.caption, True)


@needs_gpu
def test_a_gpu_generates_a_list(model, table, tmp_path, capsys):
    assert [clip.caption for clip in api.generate(table, tmp_path / "out", run=model)] == ["one", "two", "three"]
    assert capsys.readouterr().err.startswith("Device: GPU")


@pytest.mark.release
def test_generating_on_two_ranks_gives_the_same_files_as_on_one(model, table, tmp_path):
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2", "--rdzv-backend=c10d"]
    command = ["--no-python", sys.executable, "-c", "import worldreel; worldreel.main()", "generate", model]
    local = ["--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
    subprocess.run([*torchrun, *local, *command, tmp_path / "two", "--list", table], check=True)
    worldreel("generate", model, tmp_path / "one", "--list", table)
    assert _results(tmp_path / "two") == _results(tmp_path / "one")


@pytest.mark.slow
def test_bundled_model_ignores_punctuation_and_warns_about_unknown_words_and_long_prompts(capsys):
    shipped = generator(None)
    plain = "a red ball rolls closer the camera pans right"
    tokens = shipped._models.text.tokenize
    for prompt in (
        "A RED ball rolls closer; the camera pans right!",
        "“a red-ball (rolls) closer”…_the_ camera\tpans right？",
    ):
        assert tokens([prompt]).input_ids.tolist() == tokens([plain]).input_ids.tolist()

    capsys.readouterr()
    shipped.warn([(None, f"{plain}!"), ("a", "the camera turns right, 镜头"), ("b", "red " * 15 + "camera pans right")])
    assert capsys.readouterr().err.splitlines() == [
        "warning: a: the prompt has unknown words, which the text encoder cannot read: turns, 镜头",
        "warning: b: the prompt is too long for the text encoder's 16 tokens; cut off: 'pans right'",
    ]


def test_generator_warns_about_a_continuation_prompt_that_is_too_long(model, capsys):
    ClipGenerator(str(model), Sampler(), then=["a long prompt for bytes"]).warn([(None, "short")])
    assert "cut off: 'for bytes'" in capsys.readouterr().err


def test_generator_rejects_a_checkpoint_step_for_the_bundled_model():
    with pytest.raises(InputError, match="has no checkpoints"):
        ClipGenerator(None, Sampler(), step=2)
