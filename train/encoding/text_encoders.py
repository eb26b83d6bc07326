"""Embeds captions, with a T5 encoder or from a cache of its embeddings."""

import bisect
import hashlib
import os
import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, Protocol, runtime_checkable

import torch
from jaxtyping import Float
from safetensors import safe_open
from safetensors.torch import load_file, save
from torch import Tensor

from ...shared import files
from ...shared.errors import InputError
from ..data import prompts
from ..data.sample import copy_to_device


@runtime_checkable
class TextEncoder(Protocol):
    """Turns captions into embeddings with a fixed number of tokens, padding included."""

    width: int

    def __call__(self, captions: Sequence[str]) -> Float[Tensor, "B L D"]: ...


class T5:
    """A T5 encoder with its tokenizer. Padding is not masked, because the base model was trained to read it."""

    def __init__(self, tokenizer: Any, encoder: Any, length: int) -> None:
        self.tokenizer = tokenizer
        self.encoder = encoder.eval().requires_grad_(False)
        self.length = length
        self.width = int(encoder.config.d_model)

    @staticmethod
    def repair(text: str) -> str:
        """Returns a prompt with the characters that the base model was trained on. Only some models replace any."""
        return text

    @torch.no_grad()
    def __call__(self, captions: Sequence[str]) -> Float[Tensor, "B L D"]:
        return self.encoder(copy_to_device(self.tokenize(captions).input_ids, self.encoder.device))[0]

    def fits(self, text: str) -> bool:
        """Whether the encoder has room for all tokens of a text."""
        tokens = self.tokenizer(self.repair(text), max_length=self.length + 1, truncation=True)
        return len(tokens.input_ids) <= self.length

    def unknown_words(self, text: str) -> list[str]:
        """Returns the distinct words and symbols of a text for which the tokenizer gives the unknown token."""
        text = self.repair(text)
        if self.tokenizer.unk_token_id not in self.tokenizer(text, verbose=False).input_ids:
            return []
        words = dict.fromkeys(re.findall(r"\w+|[^\w\s]", text))
        return [word for word in words if self.tokenizer.unk_token_id in self.tokenizer(word).input_ids]

    def cut_part(self, text: str) -> str:
        """Returns the part of a prompt that is lost to the text encoder's token limit, or "" if all of it fits."""
        if self.fits(text):
            return ""

        shortened = prompts.shorten(text, self.fits)
        if shortened != text:  # the end of the caption is cut, not what was appended
            prefix = os.path.commonprefix([text, shortened])  # noqa: RUF071 (they are no paths)
            return text[len(prefix) :].removesuffix(shortened[len(prefix) :]).strip()

        word_starts = [match.start() for match in re.finditer(r"[A-Za-z]+|\S", text)]
        first_lost_word = bisect.bisect(word_starts, False, key=lambda end: not self.fits(text[:end])) - 1
        return text[word_starts[first_lost_word] :]

    def tokenize(self, captions: Sequence[str]) -> Any:
        """Tokenizes and pads prompts. Those that are too long lose the end of their caption."""
        texts = [prompts.shorten(caption, self.fits) for caption in captions]
        return self.tokenizer(texts, padding="max_length", max_length=self.length, truncation=True, return_tensors="pt")


class CachedText:
    """A text encoder that looks up precomputed embeddings in a folder. Raises InputError for an unknown caption."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.width = self._read("").shape[-1]

    @staticmethod
    def exists(folder: Path) -> bool:
        """Whether `cache_text` has written into the folder."""
        return _text_path(folder, "").exists()

    def __call__(self, captions: Sequence[str]) -> Float[Tensor, "B L D"]:
        return torch.stack([self._read(caption) for caption in captions])

    def find_missing(self, captions: Iterable[str]) -> list[str]:
        """Returns the distinct captions that have no embedding. It lists the folder once, and opens no file."""
        names = set(os.listdir(self.folder))
        return sorted({caption for caption in captions if _text_path(self.folder, caption).name not in names})

    def _read(self, caption: str) -> Float[Tensor, "L D"]:
        """Loads a caption's precomputed text embedding. Raises InputError if the cache folder does not have it."""
        path = _text_path(self.folder, caption)
        if not path.exists():
            raise InputError(
                f"{self.folder} holds no embedding of {caption!r}: "
                "run `worldreel tools cache-text` with this run's options"
            )
        return load_file(path)["embedding"]


def cache_text(encoder: T5, captions: Sequence[str], folder: Path) -> None:
    """Precomputes the text embeddings of the captions and of the empty prompt, and saves them in `folder`.

    An existing file is kept, unless its prompt was repaired or truncated differently before.
    """
    for caption in ("", *captions):
        path = _text_path(folder, caption)
        text = prompts.shorten(encoder.repair(caption), encoder.fits)
        if not path.exists() or (text != caption and _embedded_text(path) != text):
            files.write_whole(path, save({"embedding": encoder([text])[0].contiguous().cpu()}, {"text": text}))


def is_same_embedding(left: Tensor, right: Tensor) -> bool:
    """Checks that two text embeddings agree within 10 %, which allows for the rounding of different devices."""
    return left.shape == right.shape and bool((left - right).float().norm() <= 0.1 * right.float().norm())


def _embedded_text(path: Path) -> str | None:
    with safe_open(path, "pt") as file:
        return (file.metadata() or {}).get("text")


def _text_path(folder: Path, caption: str) -> Path:
    return folder / f"{hashlib.blake2b(caption.encode(), digest_size=16).hexdigest()}.safetensors"
