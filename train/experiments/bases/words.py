"""A text encoder for a small vocabulary that needs no training: it mixes random vectors of consecutive words.

It is a real T5 with one layer, saved and loaded like any other. Its attention depends only on distance: head h reads
the word h + 1 places earlier. So `right` after `camera pans` gets another vector than `right` after `to the`.
"""

import re
from collections.abc import Sequence
from typing import Any

import torch

HEADS = 4


def tokenizer(words: str, skipped: Sequence[str] = ()) -> Any:
    """Builds a word-level tokenizer for the space-separated vocabulary `words`.

    It ignores case, punctuation and the `skipped` words. A word outside the vocabulary becomes `<unk>`.
    """
    from tokenizers import Regex, Tokenizer, models, normalizers, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    vocabulary = {word: number for number, word in enumerate(("<pad>", "<unk>", *words.split()))}
    tokenizer = Tokenizer(models.WordLevel(vocabulary, unk_token="<unk>"))

    ignored = [r"[^\p{L}\p{N}]", *(rf"\b{re.escape(word)}\b" for word in skipped)]
    blanks = [normalizers.Replace(Regex(pattern), " ") for pattern in ignored]
    tokenizer.normalizer = normalizers.Sequence([normalizers.NFKC(), normalizers.Lowercase(), *blanks])
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    return PreTrainedTokenizerFast(tokenizer_object=tokenizer, pad_token="<pad>", unk_token="<unk>")


@torch.no_grad()
def build_encoder(num_words: int, width: int) -> Any:
    """Builds a one-layer T5 text encoder with hand-set weights, which needs no training.

    Each word has a random embedding. Attention head h mixes in the word h + 1 places earlier, so that the output also
    depends on the word's context.
    """
    from transformers import T5Config, T5EncoderModel

    config = T5Config(
        vocab_size=num_words,
        d_model=width,
        d_kv=width // HEADS,
        d_ff=4,
        num_layers=1,
        num_heads=HEADS,
        dropout_rate=0.0,
    )
    model: Any = T5EncoderModel(config)
    attention = model.encoder.block[0].layer[0].SelfAttention
    mlp = model.encoder.block[0].layer[1].DenseReluDense

    model.shared.weight.normal_()
    for layer in (attention.q, attention.k, mlp.wo):
        layer.weight.zero_()
    for layer in (attention.v, attention.o):
        torch.nn.init.orthogonal_(layer.weight)

    bias = attention.relative_attention_bias.weight.zero_()  # row n is for the word n places earlier, if n is small
    for head in range(HEADS):
        bias[head + 1, head] = 30.0
    return model
