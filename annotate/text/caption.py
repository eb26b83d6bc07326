"""The common base of captioners: the prompt, and the cleanup of a model's answer."""

import re
from abc import abstractmethod
from collections.abc import Callable
from typing import Annotated, Any, ClassVar

from pydantic import Field

from ...shared.errors import InputError
from ..networks import two_steps
from .base import Describe, Describer, Frames

Answer = Callable[[Frames], tuple[str, bool]]
"""Returns the model's answer to the prompt, and whether `max_tokens` cut it off."""

_REFUSAL = re.compile(
    r"((I'm|I am) sorry|Sorry|I apologi[sz]e)[,.]? (but )?(I|as an AI)\b"
    r"|I( can't| cannot| won't|('m| am) (unable|not able) to) (help with|help you|assist|comply|fulfill?|provide)\b"
    r"|I( can't| cannot|('m| am) (unable|not able) to) (describe|view|process|analy[sz]e) (\w+ ){0,2}"
    r"(image|video|frame|content)s?\b"
)
"""Matches the start of an answer in which a model declines in English. A caption never speaks of the request."""


class Captioner(Describer):
    """The base class of models that caption a clip from a few frames. Clips that have a caption are skipped."""

    provides: ClassVar = ("caption",)
    version: ClassVar = 2

    prompt: Annotated[str, Field(min_length=1)] = (
        "These are frames of one video. Describe the video in one sentence: the subject, what it does, and the setting."
    )
    """Instruction that the model gets with the frames. It need not ask for the camera's motion, which worldreel
    derives from the camera poses."""
    max_tokens: Annotated[int, Field(ge=1)] = 96
    """Maximum length of a caption, in tokens. A longer caption is cut after its last complete sentence."""

    @abstractmethod
    def load_answer(self) -> Answer:
        """Loads the model, or connects to its server."""

    def failed(self) -> dict[str, Any]:
        return {"caption": "", "caption_source": ""}

    def explain_refusal(self, answer: str) -> InputError:
        """Returns the error for a clip that the model has declined to describe. `answer` quotes what it said."""
        return InputError(
            f"{self.model_name()} declined to describe the clip: {answer}. Change caption.prompt or caption.model."
        )

    def load_model(self) -> Describe:
        """Loads the captioner, and returns a function from frames to a cleaned caption and the name of its source."""
        answer = self.load_answer()

        def begin(frames: Frames) -> Callable[[], dict[str, Any]]:
            collect = two_steps.begin(answer, frames)
            return lambda: self._to_labels(*collect())

        return two_steps.TwoSteps(begin)

    def _to_labels(self, answer: str, is_cut_off: bool) -> dict[str, Any]:
        """Turns the model's answer into a caption with its source. Raises InputError if it is empty or a refusal."""
        caption = _clean_caption(answer, is_cut_off)
        if not caption:
            raise InputError(
                f"{self.model_name()} answered with no text. Change caption.prompt, or raise caption.max_tokens."
            )
        if _REFUSAL.match(caption.replace("\u2019", "'")):
            raise self.explain_refusal(repr(caption[:200]))
        return {"caption": caption, "caption_source": f"{self.model_name()} (licence: {self.terms()})"}


def _clean_caption(answer: str, is_cut_off: bool) -> str:
    """Turns a model's answer into one line of valid Unicode, without the reasoning that some models write first.

    An answer that was cut off ends after its last complete sentence, if it has one.
    """
    answer = re.sub(r"(?s)^\s*<think>.*?(</think>|$)", "", answer.encode(errors="replace").decode())
    text = " ".join(answer.split())
    sentences = re.match(r".*[.!?](?= |$)", text) if is_cut_off else None
    return sentences[0] if sentences else text
