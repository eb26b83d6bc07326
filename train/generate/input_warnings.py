"""Warns about images and prompts of which a model cannot use everything, for `generate` and for previews."""

from collections.abc import Sequence

from ...shared.geometry.resize import covering_size
from ..config import Size
from ..encoding import text_encoders
from ..models.world_model import Models
from . import sampling
from .sampling import Sampler

_NOTABLE_CROP = 0.2
"""Cropping more than this share of an image gives a warning. 16:9 to 3:2, or 3:2 to 4:3, crops less."""
_MAX_LISTED = 5


def measure_crop(image_shape: Sequence[int], size: Size) -> float:
    """Returns the fraction of an image of shape (H, W, ...) that cropping it to the shape of `size` loses."""
    height, width = covering_size((image_shape[0], image_shape[1]), (size.height, size.width))
    return 1 - size.height * size.width / (height * width)


def describe_crops(crops: Sequence[tuple[str | None, float]]) -> list[str]:
    """Returns a warning if images lose much by cropping. `crops` has each one's name, if any, and the lost fraction."""
    cropped = [f"{share:.0%} of {name or 'the image'}" for name, share in crops if share > _NOTABLE_CROP]
    if not cropped:
        return []

    more = f", and much of {len(cropped) - _MAX_LISTED} more images" if len(cropped) > _MAX_LISTED else ""
    return [
        f"Cropping to the model's aspect ratio cuts off {', '.join(cropped[:_MAX_LISTED])}{more}. "
        "To choose what stays in view, crop your images first."
    ]


def describe_prompts(models: Models, sampler: Sampler, prompts: Sequence[tuple[str | None, str]]) -> list[str]:
    """Returns warnings about prompts that the model cannot fully read. `prompts` has each one's name, if any, and text.

    A model that reads cached text embeddings raises InputError instead, if its cache lacks a prompt.
    """
    notes = []
    for name, prompt in prompts:
        text, *negative = sampling.texts(models, prompt, sampler)
        notes += _check_prompt(models, f"{name}: the prompt" if name else f"the prompt {_quote(prompt)}", text)
        notes += _check_prompt(models, "the negative prompt", "".join(negative))
    return list(dict.fromkeys(notes))


def _check_prompt(models: Models, subject: str, text: str) -> list[str]:
    """Returns warnings that begin with `subject` if a prompt has unknown words, or exceeds the token limit."""
    encoder = models.text
    notes = []
    if not isinstance(encoder, text_encoders.T5):
        encoder([text])  # a prompt that the cache lacks is refused before any work
        return notes

    if unknown := encoder.unknown_words(text):
        notes.append(f"{subject} has unknown words, which the text encoder cannot read: {', '.join(unknown)}")
    if cut := encoder.cut_part(text):
        notes.append(f"{subject} is too long for the text encoder's {encoder.length} tokens; cut off: {_quote(cut)}")
    return notes


def _quote(text: str) -> str:
    return repr(text if len(text) <= 100 else f"{text[:48]} ... {text[-48:]}")
