"""A text cache holds every prompt that a run needs, and a run is refused before its first step if it lacks one."""

import shutil
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import Image

from tests.support import living, scene, shot
from tests.support.command import refusal, worldreel
from tests.support.training import ranks
from tests.support.training.runs import assert_equal, only_steps, saved_steps, train, weights
from worldreel.pipelines.train.run import cache_text
from worldreel.shared.errors import InputError
from worldreel.train.config import Phase, Rendering
from worldreel.train.data.clips import Selection
from worldreel.train.run import cached_prompts
from worldreel.train.run.preflight import dry_run

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def dataset(tmp_path, monkeypatch):
    """Writes the dataset `out`, whose frame rate is so unusual that the prompts name it, and a table for previews."""
    monkeypatch.chdir(tmp_path)
    clip = scene.tiny("orbit", frames=9).with_(fps=24.0, caption="to the left")
    shot.store([clip], tmp_path / "out")
    living.curate(tmp_path / "out", min_frames=5, duplicates=None, splits={"validation": 0})
    Image.new("RGB", (48, 16)).save("first.png")
    Path("prompts.csv").write_text("image,prompt\nfirst.png,a kite rises\n")


def live(steps=1, **changes):
    return ranks.generator(steps, **{"model": {"sampling_steps": 1}, **changes})


def cached(recipe):
    return recipe.changed(model=recipe.model.changed(text=recipe.model.text.changed(kind="cached", folder="texts")))


@pytest.mark.parametrize("model", [{}, {"fps": 12}], ids=str)
def test_run_with_a_text_cache_generates_its_previews(model):
    recipe = live(validation={"prompts": "prompts.csv"}, model={"sampling_steps": 1, **model})
    cache_text("out", "texts", recipe)

    with only_steps():
        assert train(cached(recipe), "out", "run").finished
    assert Path("run/samples/00000001-0.mp4").exists()


def test_preview_prompt_that_was_added_later_is_refused_until_the_advice_is_followed():
    cache_text("out", "texts", live())
    with only_steps():
        train(cached(live()), "out", "run")
    extended = cached(live(2, validation={"prompts": "prompts.csv"}))

    message = r"lacks 1 prompt of prompts.csv, such as 'a kite rises \(24 frames a second\)'.*cache-text"
    with pytest.raises(InputError, match=message):
        dry_run.report(extended, "out", "run", 1)
    with pytest.raises(InputError, match=message):
        train(extended, "out", "run")
    assert saved_steps(Path("run")) == [1]

    cache_text("out", "texts", extended)
    with only_steps():
        assert train(extended, "out", "run").finished


def test_missing_prompts_of_clips_are_refused_only_if_the_remaining_steps_encode_them():
    cache_text("out", "texts", live())
    mirrored = cached(ranks.recipe(phases=ranks.BASE.phases[:2], augmentations={"mirror": {}}))

    with pytest.raises(InputError, match="of the clips, such as 'to the right"):
        cached_prompts.check_samples(Selection("out"), mirrored)
    rendering = mirrored.changed(phases=(Phase(stage=Rendering(), steps=1),))  # it runs the frozen transformer
    with pytest.raises(InputError, match="of the clips, such as 'to the right"):
        cached_prompts.check_samples(Selection("out"), rendering)
    cached_prompts.check_samples(Selection("out"), mirrored, step=1)  # only the decoder's phase is left
    cached_prompts.check_samples(Selection("out"), mirrored.changed(splits=("test",)))
    cached_prompts.check_samples(Selection("out"), cached(live()))


def test_training_and_its_dry_run_refuse_a_cache_without_the_prompts_of_the_clips():
    cache_text("out", "texts", live())
    mirrored = cached(live(augmentations={"mirror": {}}))

    with pytest.raises(InputError, match="of the clips, such as 'to the right"):
        dry_run.report(mirrored, "out", "run", 1)
    with pytest.raises(InputError, match="of the clips, such as 'to the right"):
        train(mirrored, "out", "run")


@pytest.mark.parametrize("table", ["later.csv", "unfinished.csv"])
def test_table_of_previews_that_cannot_be_read_is_refused_until_the_advice_is_followed(table):
    Path("unfinished.csv").write_text("image,prompt\n,a kite rises\n")
    command = "tools", "cache-text", "out", "texts", "--recipe=tiny", f"--set=validation.prompts={table}"

    assert """`--set 'validation.prompts=""'`""" in refusal(*command)

    worldreel(*command, '--set=validation.prompts=""')
    cached_prompts.check_samples(Selection("out"), cached(live()))


def test_finished_run_is_exported_again_after_its_text_cache_was_deleted():
    cache_text("out", "texts", live())
    train(cached(live()), "out", "run")
    encoder = Path("run/model/text_encoder/model.safetensors")
    before = encoder.read_bytes(), weights(Path("run"))
    shutil.rmtree("texts")

    assert "exported again" in worldreel("train", "out", "run", "--set=model.guidance=2")

    assert encoder.read_bytes() == before[0]
    assert_equal(weights(Path("run")), before[1])
    assert "is finished" in worldreel("train", "out", "run")
    worldreel("generate", "run", "clips", "--step=1", "--image=first.png", "--prompt=never cached")


def test_prompts_of_validation_clips_are_needed_only_by_a_run_that_validates():
    cache_text("out", "texts", live())
    (path,) = Path("out").rglob("selection.parquet")
    table = pq.read_table(path)
    held_out = [row | {"split": "validation", "caption": "held out"} for row in table.to_pylist()]
    pq.write_table(pa.concat_tables([table, pa.Table.from_pylist(held_out, table.schema)]), path)

    def validating(every):
        return cached(live(splits=("train",), logging=ranks.BASE.logging.changed(validate_every=every)))

    cached_prompts.check_samples(Selection("out"), validating(0))
    with pytest.raises(InputError, match="of the clips, such as 'held out"):
        cached_prompts.check_samples(Selection("out"), validating(1))
