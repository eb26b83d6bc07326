"""What a run will take, said without loading it."""

import re

import pytest
import torch

from tests.support import living, scene, shot
from tests.support.command import refusal, worldreel
from tests.support.training import ranks
from tests.support.training.runs import events, train
from worldreel.shared.errors import InputError
from worldreel.train.config import PAPER_MODEL, Size
from worldreel.train.config.model import SHIPPED
from worldreel.train.run.preflight import dry_run


@pytest.mark.slow
def test_it_names_data_model_memory_and_time(root):
    logging = ranks.BASE.logging.model_copy(update={"sample_every": 1})
    lines = dry_run.report(ranks.recipe(logging=logging), str(root), "run", 2).splitlines()
    assert "prompts are too long for the text encoder" in lines.pop(1)
    assert lines.pop(1).startswith("taught")
    assert "CPU s to read on this machine" in lines[-1]
    lines = [line for line in lines if not line.startswith(" ")]  # the rows of that table
    assert [line.split()[0] for line in lines] == ["data", "model", "memory", "disk", "stage", "stage", "stage"]
    assert "9x16x48 in 100 % of the steps" in lines[0]
    assert re.fullmatch(r"memory  about 0 GiB on each of 2 GPUs; 0 while it makes a video", lines[2])
    assert "in run, for 3 checkpoints and the model" in lines[3]
    assert "decoder: 1 steps, 2 samples" in lines[5]
    assert torch.get_default_device().type == "cpu"


@pytest.mark.slow
def test_enlarged_clips_are_counted(root):
    recipe = ranks.recipe(sizes=(Size(frames=9, height=160, width=480),), phases=ranks.BASE.phases[:1])
    said = dry_run.report(recipe, str(root), "run", 1)
    assert re.search(r"(\d+) of \1 clips are enlarged .*to 160x480.*cut.height=160 --set cut.width=480", said)


def test_a_missing_selection_is_one_sentence(tmp_path):
    with pytest.raises(InputError, match="worldreel curate"):
        dry_run.report(ranks.BASE.changed(model=PAPER_MODEL, sizes=(Size(),)), str(tmp_path), "run", 1)


def test_what_the_run_would_refuse_is_refused(root):
    with pytest.raises(InputError, match="does not divide among 32 ranks: set batch=32"):
        dry_run.report(ranks.BASE, str(root), "run", 32)
    with pytest.raises(InputError, match="nowhere"):
        dry_run.report(ranks.recipe(validation={"prompts": "nowhere.csv"}), str(root), "run", 1)


@pytest.mark.slow
def test_rooms_are_counted_before_they_are_rendered(tmp_path):
    assert "rooms:3: 3 clips" in worldreel("train", "rooms:3", tmp_path / "run", "--dry-run")
    assert not any(tmp_path.iterdir())


def test_a_run_that_was_begun_is_looked_at(trained):
    said = refusal("train", trained / "data", trained / "run", "--dry-run", "--set", "batch=6")
    assert "was trained with batch=" in said


@pytest.mark.slow
def test_words_that_the_text_encoder_cannot_read_are_named_before_the_first_step(tmp_path, before_step):
    clip = scene.tiny("orbit", frames=9).with_(fps=8.0)
    captions = ("a red ball", "a red sofa", "a sofa, a lamp")
    shot.store([clip.with_(id=f"clip{number}", caption=each) for number, each in enumerate(captions)], tmp_path / "out")
    living.curate(tmp_path / "out", min_frames=5, duplicates=None, splits={"validation": 0})
    recipe = ranks.quick(("generator", 1), model={"base": str(SHIPPED / "model")})
    said = "2 of 3 prompts have words that the text encoder cannot read, so the model will not learn them: sofa, lamp"
    assert said in dry_run.report(recipe, str(tmp_path / "out"), "run", 1)

    def interrupt(*_):
        raise KeyboardInterrupt

    before_step[0] = interrupt
    with pytest.raises(KeyboardInterrupt):
        train(recipe, tmp_path / "out", tmp_path / "run")
    assert [event["message"] for event in events(tmp_path / "run", "unknown_words")] == [said]


@pytest.mark.slow
def test_long_prompts_do_not_concern_a_decoder(root):
    assert "too long" not in dry_run.report(ranks.recipe(phases=ranks.BASE.phases[1:2]), str(root), "run", 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cache", "hours", "limit"),
    [("", "20.0", "reader is the limit: .*workers=8 "), ("latents", "5.0", "GPU is the limit")],
)
def test_the_slower_of_reader_and_gpu_decides_the_time(root, monkeypatch, cache, hours, limit):
    monkeypatch.setattr(dry_run.flops, "per_sample", lambda *_: 0.5 * dry_run.TFLOPS * 1e12)
    monkeypatch.setattr(dry_run.reader, "time_sample", lambda *_, is_cached: 0.5 if is_cached else 4.0)
    phase = ranks.BASE.phases[1].changed(steps=36_000)
    recipe = ranks.recipe(phases=[phase], batch=2, reading={"workers": 2}, latent_cache=cache)
    assert re.search(rf" {hours} h on H200s\n +the {limit}", dry_run.report(recipe, str(root), "run", 2))
