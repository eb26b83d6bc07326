"""The encoder of few words tells apart what a caption says of the ball and of the camera."""

import torch

from worldreel.train.experiments.bases import words

WORDS = "a ball rolls to the left right camera pans"


def _embedded(caption: str) -> torch.Tensor:
    torch.manual_seed(0)
    tokenizer = words.tokenizer(WORDS)
    tokens = tokenizer([caption], padding="max_length", max_length=12, truncation=True, return_tensors="pt").input_ids
    return words.build_encoder(len(tokenizer), 64).eval()(tokens)[0][0].detach()


def test_word_embedding_depends_on_the_preceding_words():
    caption = _embedded("a ball rolls to the right, the camera pans right")
    ball = caption[5]
    camera = caption[9]
    assert (ball - camera).norm() > 0.5 * ball.norm()
    again = _embedded("The camera pans right, a ball rolls to the left")
    assert (again[3] - camera).norm() < 0.7 * (again[3] - ball).norm()


def test_unknown_words_are_told_from_padding():
    assert not torch.allclose(_embedded("zebra")[0], _embedded("")[0])
