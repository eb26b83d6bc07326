"""The dry run forecasts a training run without loading its weights."""

import re
from types import SimpleNamespace

import pytest
import torch

from tests.support import living, scene, shot
from tests.support.command import refusal, terminal_output, worldreel
from tests.support.training import ranks
from tests.support.training.runs import events, train
from worldreel.shared.errors import InputError
from worldreel.train.config import PAPER_MODEL, Size
from worldreel.train.config.model import SHIPPED
from worldreel.train.run.preflight import dry_run


@pytest.mark.slow
def test_dry_run_on_a_cpu_prints_its_sections_in_order_without_gpu_estimates(small, tmp_path, monkeypatch):
    monkeypatch.setattr(dry_run.device, "default", lambda: torch.device("cpu"))
    options = (
        "--set=augmentations.mirror={}",
        "--set=splits=[train,test]",
        "--set=sizes=[{frames: 9, height: 16, width: 32}]",
    )

    printed = terminal_output("train", small, tmp_path / "run", "--dry-run", *options)

    titles = " ".join(line.split()[0] for line in printed.splitlines())
    assert re.fullmatch(
        "Recipe: Data Clips Mixture Augmentation Steps (Losses )?Model Memory Disk Time (warning: )+(note: )*Next:",
        titles,
    )
    assert "6 clips, sampled as 9 frames of 16x32 pixels" in printed
    assert "held-out clips" in printed
    assert not re.search("GPU|H200|diffusion_rgb", printed)
    assert "diffusion_rgb" in worldreel("train", small, tmp_path / "run", "--dry-run", "--verbose", *options)
    assert torch.get_default_device().type == "cpu"


@pytest.mark.slow
def test_dry_run_reports_a_loss_that_gets_little_data(small, tmp_path, monkeypatch):
    monkeypatch.setattr(dry_run.supervision, "describe", lambda *_: SimpleNamespace(warning="It uses 0%", table=[]))
    sizes = "--set=sizes=[{frames: 9, height: 16, width: 32}]"
    assert re.search("Losses +It uses 0%", terminal_output("train", small, tmp_path / "run", "--dry-run", sizes))


@pytest.mark.slow
def test_dry_run_estimates_gpu_memory_for_the_used_and_the_largest_sample_size(small, monkeypatch):
    monkeypatch.setattr(dry_run, "MAX_CPU_PARAMETERS", 0)
    sizes = Size(frames=9, height=16, width=32), Size(frames=17, height=2880, width=4320)
    printed = str(dry_run.report(ranks.generator(1, sizes=sizes, logging={"sample_every": 1}), str(small), "run", 2))

    assert "under 1 GiB on each of 2 GPUs" in printed
    assert re.search(r"about \d+ GiB with clips of the recipe's largest size, 17 frames of 2880x4320", printed)
    assert "while generating a preview" in printed


@pytest.mark.slow
def test_dry_run_warns_about_clips_that_would_be_upscaled(root):
    recipe = ranks.recipe(sizes=(Size(frames=9, height=160, width=480),), phases=ranks.BASE.phases[:1])
    message = str(dry_run.report(recipe, str(root), "run", 1))
    assert re.search(r"(\d+) of \1 clips are enlarged .*to 160x480.*cut.height=160 --set cut.width=480", message)


def test_dry_run_on_an_uncurated_folder_tells_the_user_to_run_curate(tmp_path):
    with pytest.raises(InputError, match="worldreel curate"):
        dry_run.report(ranks.BASE.changed(model=PAPER_MODEL, sizes=(Size(),)), str(tmp_path), "run", 1)


def test_dry_run_rejects_an_indivisible_batch_and_a_missing_prompt_file(root):
    with pytest.raises(InputError, match=r"does not divide among 32 ranks.*set batch=32"):
        dry_run.report(ranks.BASE, str(root), "run", 32)
    with pytest.raises(InputError, match="nowhere"):
        dry_run.report(ranks.recipe(validation={"prompts": "nowhere.csv"}), str(root), "run", 1)


@pytest.mark.slow
def test_dry_run_counts_synthetic_clips_without_rendering_them(tmp_path):
    assert "3 clips, sampled as" in worldreel("train", "rooms:3", tmp_path / "run", "--dry-run")
    assert not any(tmp_path.iterdir())


@pytest.mark.slow
def test_dry_run_rejects_options_that_conflict_with_an_existing_run(trained):
    message = refusal("train", trained / "data", trained / "run", "--dry-run", "--set", "batch=6")
    assert "was trained with batch=" in message


@pytest.mark.slow
def test_out_of_vocabulary_words_in_captions_are_reported_before_the_first_step(tmp_path, before_step):
    clip = scene.tiny("orbit", frames=9).with_(fps=8.0)
    captions = ("a red ball", "a red sofa", "a sofa, a lamp")
    shot.store([clip.with_(id=f"clip{number}", caption=text) for number, text in enumerate(captions)], tmp_path / "out")
    living.curate(tmp_path / "out", min_frames=5, duplicates=None, splits={"validation": 0})
    recipe = ranks.quick(("generator", 1), model={"base": str(SHIPPED / "model")})
    message = (
        "2 of 3 prompts have words that the text encoder cannot read, so the model will not learn them: sofa, lamp"
    )
    assert message in str(dry_run.report(recipe, str(tmp_path / "out"), "run", 1))

    def interrupt(*_):
        raise KeyboardInterrupt

    before_step[0] = interrupt
    with pytest.raises(KeyboardInterrupt):
        train(recipe, tmp_path / "out", tmp_path / "run")
    assert [event["message"] for event in events(tmp_path / "run", "unknown_words")] == [message]


@pytest.mark.slow
def test_dry_run_ignores_long_prompts_if_only_the_decoder_is_trained(root):
    assert "too long" not in str(dry_run.report(ranks.recipe(phases=ranks.BASE.phases[1:2]), str(root), "run", 1))
