"""Wan's prompts are cleaned as in its pipeline, also in a cache of text embeddings."""

import pytest
import torch
import transformers
from diffusers.pipelines.wan.pipeline_wan_i2v import prompt_clean

from tests.support.training import tiny_bases
from worldreel.train.bases import wan
from worldreel.train.encoding import text_encoders

PROMPT = "The dog’s “ball”，  狗！"


@pytest.fixture(scope="module")
def parts():
    config = transformers.UMT5Config(**tiny_bases.TEXT | {"vocab_size": 384})
    return transformers.ByT5Tokenizer(), transformers.UMT5EncoderModel(config), 40


@pytest.fixture
def old_cache(parts, tmp_path):
    """A cache from before prompts were repaired."""
    text_encoders.cache_text(text_encoders.T5(*parts), [PROMPT], tmp_path)
    return tmp_path


def test_prompt_is_cleaned_as_in_the_pipeline_of_diffusers(parts):
    encoder = wan.UMT5(*parts)
    assert torch.equal(encoder([PROMPT]), encoder([prompt_clean(PROMPT)]))


def test_cache_text_replaces_embeddings_of_unrepaired_prompts(parts, old_cache):
    encoder = wan.UMT5(*parts)

    text_encoders.cache_text(encoder, [PROMPT], old_cache)

    assert torch.equal(text_encoders.CachedText(old_cache)([PROMPT]), encoder([prompt_clean(PROMPT)]))
