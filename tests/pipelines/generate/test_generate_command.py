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


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    """A published model with random weights that makes 9 frames of 16x32 in one step."""
    folder = tmp_path_factory.mktemp("model")
    examples.built(sampling_steps=1, guidance=1.0).save(folder)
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
def test_a_list_resumes_and_follows_its_rows_but_keeps_the_videos_of_other_options(model, table, tmp_path, monkeypatch):
    out = tmp_path / "out"
    made = []
    call = ClipGenerator.__call__
    monkeypatch.setattr(ClipGenerator, "__call__", lambda *a, **more: made.append(a[2]) or call(*a, **more))
    worldreel("generate", model, out, "--list", table)
    for clip in shards.read_clips(str(out)):
        record = clip.provenance["generate"]
        assert (record["prompt"], record["seed"], record["postprocessing"]) == (
            clip.caption,
            0,
            ["gate_scene_flow=true"],
        )
        assert np.array_equal(clip.input_image, Image.open(tmp_path / f"{record['name']}.png"))
        assert np.array_equal(codecs.decode_rgb((out / "videos" / f"{record['name']}.mp4").read_bytes()), clip.rgb)
    (out / "videos" / "a.mp4").unlink()
    table.write_text(table.read_text().replace("three", "four"))
    worldreel("generate", model, out, "--list", table)
    assert made == ["one", "two", "three", "one", "four"]
    assert [clip.caption for clip in api.generate(table, tmp_path / "fresh", run=model)] == ["one", "two", "four"]
    with pytest.raises(InputError, match=r"a\.mp4: was generated with seed 0, now it is 1"):
        api.generate(table, out, run=model, seed=1)
    assert _results(out) == _results(tmp_path / "fresh")


@pytest.mark.slow
def test_a_large_crop_and_the_old_clip_of_a_shared_image_are_reported(model, table, tmp_path, capsys):
    Image.new("RGB", (32, 32)).save(tmp_path / "a.png")
    Image.new("RGB", (32, 18)).save(tmp_path / "b.png")
    table.write_text("image,prompt\na.png,one\nb.png,two\nb.png,three\n")
    api.generate(table, tmp_path / "out", run=model)
    assert "cuts off 50% of a." in capsys.readouterr().err
    old = test_sets.read(str(table)).items()[-1].name
    table.write_text(table.read_text().replace("three", "four"))
    api.generate(table, tmp_path / "out", run=model)
    assert f"Keeping 1 clip whose row has changed or is gone: {old}\n" in capsys.readouterr().err


@pytest.mark.slow
def test_a_second_model_does_not_replace_the_clip_of_the_first(model, table, tmp_path):
    other = shutil.copytree(model, tmp_path / "other")
    examples.built(sampling_steps=1, guidance=1.0, seed=1).dit.save_pretrained(other / "transformer")
    (other / "training.json").write_text('{"step": 4}')
    for run in (model, other):
        api.generate([(tmp_path / "a.png", "one")], tmp_path / "out", run=run)
    records = [clip.provenance["generate"] for clip in shards.read_clips(str(tmp_path / "out"))]
    assert len({record["model"] for record in records}) == 2
    assert {record["step"] for record in records} == {None, 4}


@pytest.mark.slow
def test_a_bad_row_is_refused_before_any_work(model, table, tmp_path):
    table.write_text(table.read_text() + "d.png,four\n")
    with pytest.raises(InputError, match=r"line 5: .*d\.png: no such file"):
        api.generate(table, tmp_path / "out", run=model)
    assert not (tmp_path / "out").exists()


def test_every_row_has_its_own_video_or_is_reported(table, capsys):
    table.write_text("Image;Prompt;seed\na.png;one;1\na.png;two;1\nx/A.jpg;one;1\nb.png;;1\nb.png;;1\n")
    assert len({item.name.lower() for item in test_sets.read(str(table)).items()}) == 4
    notes = [line.rpartition(".csv: ")[2] for line in capsys.readouterr().err.splitlines()]
    assert [note.split()[:3] for note in notes] == [
        ["these", "columns", "are"],
        ["skipping", "1", "row"],
        ["the", "column", "`prompt`"],
    ]


@pytest.mark.slow
def test_a_test_set_starts_from_the_first_frames_of_its_clips(model, tmp_path):
    root = corpus.write(tmp_path / "root", height=16, width=32)
    rows = read_selection(root).to_pylist()
    sets = {"general": [rows[0]["clip_id"]], "complex": [rows[2]["clip_id"]]}
    files.write_whole(str(root / "report" / "summary.json"), json.dumps({"evaluation": sets}).encode())
    worldreel("generate", model, tmp_path / "out", "--list", root, "--test-set", "complex")
    (clip,) = shards.read_clips(str(tmp_path / "out"))
    real = shards.read_clip(str(root), rows[2])
    assert np.array_equal(clip.input_image, real.rgb[0])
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
def test_two_ranks_write_what_one_writes(model, table, tmp_path):
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2", "--rdzv-backend=c10d"]
    command = ["--no-python", sys.executable, "-c", "import worldreel; worldreel.main()", "generate", model]
    local = ["--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
    subprocess.run([*torchrun, *local, *command, tmp_path / "two", "--list", table], check=True)
    worldreel("generate", model, tmp_path / "one", "--list", table)
    assert _results(tmp_path / "two") == _results(tmp_path / "one")


@pytest.mark.slow
def test_the_shipped_model_ignores_punctuation_and_says_what_it_does_not_read(capsys):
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


def test_later_prompts_are_checked_too_and_step_needs_checkpoints(model, capsys):
    ClipGenerator(str(model), Sampler(), then=["a long prompt for bytes"]).warn([(None, "short")])
    assert "cut off: 'for bytes'" in capsys.readouterr().err
    with pytest.raises(InputError, match="has no checkpoints"):
        ClipGenerator(None, Sampler(), step=2)
