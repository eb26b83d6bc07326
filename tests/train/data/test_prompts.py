"""Prompts that are too long for the text encoder."""

import pytest
import torch
from safetensors.torch import save_file

from tests.support.training import examples
from worldreel.train.data import prompts
from worldreel.train.encoding import text_encoders

ROW = {"fps": 24.0, "camera_motion": ["truck_left"], "object_motion": [{"class": "dog", "direction": "left"}]}
APPENDED = " Camera: truck left. Objects: dog moves left. (24 frames a second)"


@pytest.fixture(scope="module")
def encoder() -> text_encoders.T5:
    """It reads 99 bytes and an end mark."""
    text = examples.built().text
    return text_encoders.T5(text.tokenizer, text.encoder, 100)


@pytest.mark.parametrize(
    ("caption", "left"),
    [
        ("A dog.", "A dog."),
        ("A brown dog runs along the riverbank at dawn", "A brown dog runs along the"),
        ("狗" * 50, "狗" * 11),
    ],
)
def test_the_caption_loses_its_end_and_the_appended_words_stay(
    encoder: text_encoders.T5, caption: str, left: str
) -> None:
    (tokens,) = encoder.tokenize([prompts.with_motion(ROW | {"caption": caption})]).input_ids
    assert encoder.tokenizer.decode(tokens, skip_special_tokens=True) == left + APPENDED


def test_appended_words_never_take_all_the_room() -> None:
    assert prompts.shorten("A dog." + APPENDED, lambda text: len(text) < 16).startswith("A dog.")


def test_long_prompts_are_counted_and_a_cache_of_truncated_ones_is_renewed(encoder: text_encoders.T5, tmp_path) -> None:
    long = "A dog runs. " * 20 + "(24 frames a second)"
    assert prompts.describe_long(["A dog.", long], encoder.fits).startswith("1 of 2 prompts are too long")
    assert not prompts.describe_long(["x" * 99], encoder.fits)
    text_encoders.cache_text(encoder, [long], tmp_path)
    for path in tmp_path.iterdir():
        save_file({"embedding": encoder([long[:99]])[0]}, path)
    text_encoders.cache_text(encoder, [long], tmp_path)
    assert torch.equal(text_encoders.CachedText(tmp_path)([long]), encoder([long]))
    assert not torch.equal(encoder([long]), encoder([long[:99]]))
