"""Records which encoder wrote a cache of text embeddings, so that a model is the same with and without the cache."""

from pathlib import Path

from ...shared import config as configs
from ...shared import files
from ...shared.errors import InputError
from ..config import ModelConfig
from ..config.model import TextConfig
from ..encoding.text_encoders import T5, CachedText, is_same_embedding
from . import origin, upgrade

_ENCODER = "encoder.yaml"


class Encoder(configs.Config):
    """Identifies the text encoder that wrote a cache of prompt embeddings, by its base model and its options."""

    base: str
    text: TextConfig


def claim(folder: Path, encoder: T5, model: ModelConfig) -> None:
    """Records this model's text encoder as the cache's writer. Raises InputError if another encoder wrote into it."""
    if CachedText.exists(folder) and not is_written_by(folder, encoder):
        raise InputError(f"{describe_mismatch(folder, model)}; choose another folder")
    files.write_whole(folder / _ENCODER, configs.save(Encoder(base=model.base, text=model.text)))


def check_exists(model: ModelConfig) -> None:
    """Raises InputError if the model's text cache has not been written, so that its text encoder is not known."""
    if not CachedText.exists(Path(model.text.folder)):
        raise InputError(
            f"{model.text.folder}: is not a text cache yet. To create one, run `worldreel tools cache-text` without "
            "the option model.text.kind=cached."
        )


def is_written_by(folder: Path, encoder: T5) -> bool:
    """Checks that a cache of text embeddings comes from this encoder, by comparing their empty-prompt embeddings.

    Comparing model names would not do, because a base model may have been moved or replaced.
    """
    return is_same_embedding(encoder([""]).cpu(), CachedText(folder)([""]))


def describe_mismatch(folder: Path, model: ModelConfig) -> str:
    recorded = _read(folder)
    writer = f" ({recorded.text.kind} of {recorded.base}, {recorded.text.length} tokens)" if recorded else ""
    return f"{folder}: holds the embeddings of another text encoder{writer} than this recipe's, that of {model.base}"


def without_cache(model: ModelConfig) -> ModelConfig:
    """Converts a model config that reads cached text embeddings into one that runs the text encoder itself.

    It uses the encoder that produced the cache. Text options that differ from their defaults are kept.
    """
    if model.text.kind != "cached":
        return model
    recorded = _read(Path(model.text.folder))
    text = recorded.text if recorded else upgrade.infer_text_options(model, origin.find(model.base))
    return model.changed(text=text.changed(**model.text.model_dump(exclude={"kind", "folder"}, exclude_defaults=True)))


def _read(folder: Path) -> Encoder | None:
    return configs.load(Encoder, folder / _ENCODER) if (folder / _ENCODER).exists() else None
