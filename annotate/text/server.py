"""Gets captions from a server with OpenAI's chat interface, such as vLLM, SGLang, Ollama or a hosted model."""

import base64
import io
import json
import os
import re
import urllib.parse
from typing import Annotated, Any, ClassVar, Literal

import numpy as np
from jaxtyping import UInt8
from pydantic import Field, field_validator

from ...shared.config import FREE, RECORDED
from ...shared.errors import InputError, NotFound
from .base import Frames
from .caption import Answer, Captioner

KEY_VARIABLE = "OPENAI_API_KEY"
FIRST_WAIT_S = 0.5
MAX_WAIT_S = 30.0
MAX_ANSWER_BYTES = 1 << 20
REASONING_TOKENS = 4096
"""Extra tokens for a reasoning model, whose reasoning counts against `max_completion_tokens`."""


class ServerCaptioner(Captioner):
    """Gets captions from a server with an OpenAI-compatible API, to which frames are sent as JPEG images. An API key
    is read from the environment variable OPENAI_API_KEY."""

    incidental: ClassVar = (*Captioner.incidental, "url", "timeout_s", "patience_s")

    kind: Literal["server"] = "server"
    url: Annotated[str, RECORDED]
    """Base URL of the server's API, such as http://localhost:8000/v1."""
    model: str
    """The name under which the server offers the model."""
    timeout_s: Annotated[float, Field(gt=0), FREE] = 120.0
    """Time limit for one request, in seconds."""
    patience_s: Annotated[float, Field(ge=0), FREE] = 120.0
    """How many seconds to keep retrying a caption while the server is busy (HTTP 429), failing (5xx) or unreachable."""

    @field_validator("url")
    @classmethod
    def _validate_url(cls, url: str) -> str:
        """Rejects a server URL that is not HTTP(S), or that may hold a secret in its credentials or its query."""
        parts = urllib.parse.urlsplit(url)
        if parts.scheme not in ("http", "https") or not parts.hostname:
            raise InputError("expected an address that begins with http:// or https://")
        if parts.username or parts.password or parts.query:
            raise InputError(
                "expected no password or query in the URL, because it is saved with the dataset. Put an API key in "
                f"the environment variable {KEY_VARIABLE}."
            )
        return url

    def model_name(self) -> str:
        return self.model

    def load_answer(self) -> Answer:
        return _ChatClient(self)


class _BadRequest(InputError):
    """The caption server rejected a request as invalid (HTTP 400 or 422). `answer` is the response body."""

    def __init__(self, message: str, answer: str = "") -> None:
        super().__init__(message)
        self.answer = answer


class _ChatClient:
    """Requests captions from an OpenAI-compatible chat completions endpoint, with retries."""

    def __init__(self, config: ServerCaptioner) -> None:
        self._config = config
        self._url = f"{config.url.rstrip('/')}/chat/completions"
        self._key = os.environ.get(KEY_VARIABLE, "").strip()
        if not (self._key.isascii() and self._key.isprintable()):
            raise InputError(f"{KEY_VARIABLE} holds non-ASCII or unprintable characters; set it again")
        self._sampling: dict[str, Any] = {"max_tokens": config.max_tokens, "temperature": 0}
        self._is_down = False
        """True once `patience_s` has run out.

        Each clip then gets one attempt until the server is back, so labeling continues.
        """

    def __call__(self, frames: Frames) -> tuple[str, bool]:
        """Sends the frames and the prompt to the server. Returns the caption, and whether the token limit cut it off.

        A failure or a refusal raises InputError, whose message does not reveal the API key.
        """
        images = [{"type": "image_url", "image_url": {"url": _data_url(frame)}} for frame in frames]
        message = {"role": "user", "content": [*images, {"type": "text", "text": self._config.prompt}]}
        data = self._request_completion({"model": self._config.model, "messages": [message]})

        try:
            choice = json.loads(data)["choices"][0]
            refusal = choice["message"].get("refusal")
            finish_reason = choice.get("finish_reason")
            is_refused = bool(refusal) or finish_reason in ("content_filter", "refusal")
            text = str(refusal or finish_reason) if is_refused else (choice["message"]["content"] or "").strip()
        except ValueError, LookupError, TypeError, AttributeError:
            raise InputError(f"{self._url}: answered {self._excerpt(data)}, expected a chat completion") from None

        if is_refused:
            raise self._config.explain_refusal(self._excerpt(text.encode(errors="replace")))
        return text, finish_reason == "length"

    def _request_completion(self, body: dict[str, Any]) -> bytes:
        """Requests a chat completion, and returns the response body.

        If the server rejects `max_tokens`, it is replaced by `max_completion_tokens`, with extra room for reasoning. If
        it rejects `temperature`, that is dropped. The request is then repeated, and later requests keep the change.
        """
        while True:
            try:
                return self._post_with_retries(body | self._sampling)
            except _BadRequest as error:
                refused = [
                    name for name in ("max_tokens", "temperature") if name in self._sampling and name in error.answer
                ]
                if not refused or re.search("too large|exceed|context length", error.answer):
                    raise

                del self._sampling[refused[0]]
                if refused[0] == "max_tokens":
                    self._sampling["max_completion_tokens"] = self._config.max_tokens + REASONING_TOKENS

    def _post_with_retries(self, body: dict[str, Any]) -> bytes:
        """Posts a request, and retries with exponential backoff for up to `patience_s` while the server is unavailable.

        Once that time has run out, later requests get only one attempt until the server is back.
        """
        import tenacity

        from ...shared.files import retries, web

        patience_s = 0.0 if self._is_down else self._config.patience_s
        retrying = tenacity.Retrying(
            retry=tenacity.retry_if_exception_type(web.Unavailable),
            wait=lambda state: retries.choose_wait(state, FIRST_WAIT_S, MAX_WAIT_S, patience_s),
            stop=tenacity.stop_after_delay(patience_s),
            reraise=True,
        )
        try:
            data = retrying(self._post, body)
        except web.Unavailable as error:
            self._is_down = True
            raise InputError(f"{self._url}: {error}; check the server, or raise caption.patience_s") from None
        self._is_down = False
        return data

    def _post(self, body: dict[str, Any]) -> bytes:
        """Sends one POST request to the caption server, and returns the response body.

        Raises:
            web.Unavailable: If a retry may succeed.
            _BadRequest: For HTTP 400 and 422.
            InputError: For any other HTTP error.
        """
        from ...shared.files import web

        headers = {"Authorization": f"Bearer {self._key}"} if self._key else {}  # not passed on to other servers
        options = {"json": body, "headers": headers, "timeout": self._config.timeout_s}
        try:
            with web.send("POST", self._url, self._url, **options) as response:
                status = response.status_code
                data = next(response.iter_bytes(MAX_ANSWER_BYTES), b"")
        except NotFound as error:  # a cluster's name service may not know a server while it restarts
            raise web.Unavailable(str(error).removeprefix(f"{self._url}: ")) from None
        if status < 300:
            return data

        advice = KEY_VARIABLE if status in (401, 403) else "caption.url, caption.model and caption.frames"
        message = f"{self._url}: answered {status} {self._excerpt(data)}; check {advice}"
        if status in (400, 422):
            raise _BadRequest(message, data.decode(errors="replace"))
        raise InputError(message)

    def _excerpt(self, data: bytes) -> str:
        """Quotes the beginning of a response for an error message, with the API key masked."""
        text = data.decode(errors="replace")
        return repr((text.replace(self._key, "***") if self._key else text)[:200])


def _data_url(frame: UInt8[np.ndarray, "H W 3"]) -> str:
    from PIL import Image

    file = io.BytesIO()
    Image.fromarray(frame).save(file, "JPEG", quality=90)
    return f"data:image/jpeg;base64,{base64.b64encode(file.getvalue()).decode()}"
