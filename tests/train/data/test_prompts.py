"""Prompts that are too long for the text encoder."""

import pytest
import torch
from safetensors.torch import save_file

from tests.support.training import examples
from worldreel.train.data import prompts
from worldreel.train.encoding import text_encoders

ROW = {"fps": 24.0, "camera_motion": ["truck_left"], "object_motion": [{"class": "dog", "direction": "left"}]}
LONG_PROMPT = "A dog runs. " * 20 + "(24 frames a second)"
APPENDED = " Camera: truck left. Objects: dog moves left. (24 frames a second)"


@pytest.fixture(scope="module")
def encoder() -> text_encoders.T5:
    """Returns a text encoder with room for 99 bytes and an end token."""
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
def test_truncating_a_prompt_cuts_the_caption_and_keeps_the_motion_and_frame_rate_suffix(
    encoder: text_encoders.T5, caption: str, left: str
) -> None:
    (tokens,) = encoder.tokenize([prompts.with_motion(ROW | {"caption": caption})]).input_ids
    assert encoder.tokenizer.decode(tokens, skip_special_tokens=True) == left + APPENDED


def test_truncation_keeps_the_caption_if_the_suffix_alone_is_too_long() -> None:
    assert prompts.shorten("A dog." + APPENDED, lambda text: len(text) < 16).startswith("A dog.")


def test_warning_counts_the_prompts_that_exceed_the_token_limit(encoder: text_encoders.T5) -> None:
    assert prompts.describe_long(["A dog.", LONG_PROMPT], encoder.fits).startswith("1 of 2 prompts are too long")
    assert not prompts.describe_long(["x" * 99], encoder.fits)


def test_text_cache_rewrites_embeddings_of_differently_truncated_prompts(encoder: text_encoders.T5, tmp_path) -> None:
    text_encoders.cache_text(encoder, [LONG_PROMPT], tmp_path)
    for path in tmp_path.iterdir():
        save_file({"embedding": encoder([LONG_PROMPT[:99]])[0]}, path)

    text_encoders.cache_text(encoder, [LONG_PROMPT], tmp_path)

    assert torch.equal(text_encoders.CachedText(tmp_path)([LONG_PROMPT]), encoder([LONG_PROMPT]))
    assert not torch.equal(encoder([LONG_PROMPT]), encoder([LONG_PROMPT[:99]]))


def test_a_frame_rate_without_a_caption_is_not_reported_as_a_long_prompt() -> None:
    texts = [prompts.plain(ROW | {"caption": caption, "fps": 24.0}) for caption in (None, "A dog.")]

    assert not prompts.describe_long(texts[:1], lambda text: len(text) < 16)
    assert prompts.describe_long(texts, lambda text: len(text) < 16).startswith("1 of 2")


@pytest.mark.parametrize("caption", [None, "A dog."])
def test_warning_says_so_if_the_description_of_the_motion_is_too_long_by_itself(caption: str | None) -> None:
    text = prompts.with_motion(ROW | {"caption": caption})
    assert "motion_words" in prompts.describe_long([text], lambda text: len(text) < 16)


def test_warning_does_not_blame_the_description_of_the_motion_for_a_long_caption() -> None:
    assert "motion_words" not in prompts.describe_long([LONG_PROMPT], lambda text: len(text) < 16)
    assert "motion_words" not in prompts.describe_long(["A dog. " * 9 + APPENDED], lambda text: len(text) < 99)
