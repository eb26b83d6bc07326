"""Captions by a server with OpenAI's chat interface, such as vLLM, SGLang, Ollama or a hosted model."""

import base64
import io
import json
import os
import time
import urllib.error
import urllib.parse
import urllib.request
from http.client import HTTPException
from typing import Annotated, ClassVar, Literal

import numpy as np
from jaxtyping import UInt8
from pydantic import Field, field_validator

from annotate.text.base import Frames
from annotate.text.caption import Answer, Captioner
from shared.errors import InputError

KEY_VARIABLE = "OPENAI_API_KEY"
FIRST_WAIT_S, MAX_WAIT_S = 0.5, 30.0
MAX_ANSWER_BYTES = 1 << 20


class ServerCaptioner(Captioner):
    """Sends frames as JPEG images. If the server needs a key, it is read from the environment variable OPENAI_API_KEY."""

    incidental: ClassVar = (*Captioner.incidental, "url", "timeout_s", "patience_s")

    kind: Literal["server"] = "server"
    url: str
    """The address before `/chat/completions`, for example http://localhost:8000/v1."""
    model: str
    """The name under which the server offers the model."""
    timeout_s: Annotated[float, Field(gt=0)] = 120.0
    """The time limit of one request."""
    patience_s: Annotated[float, Field(ge=0)] = 120.0
    """How long a worker keeps retrying one caption while the server is busy (429), failing (5xx) or unreachable."""

    @field_validator("url")
    @classmethod
    def _is_plain_address(cls, url: str) -> str:
        parts = urllib.parse.urlsplit(url)
        if parts.scheme not in ("http", "https") or not parts.hostname:
            raise InputError("expected an address that begins with http:// or https://")
        if parts.username or parts.password or parts.query:
            raise InputError(f"expected no password or query, because recipes are stored; put a key in {KEY_VARIABLE}")
        return url

    def model_name(self) -> str:
        return self.model

    def load_answer(self) -> Answer:
        return _Client(self)


class _Unavailable(Exception):
    """The same request may succeed later."""

    def __init__(self, reason: str, retry_after: str = "") -> None:
        super().__init__(reason)
        self.wait_s = float(retry_after) if retry_after.isdecimal() else 0.0


class _Client:
    def __init__(self, config: ServerCaptioner) -> None:
        self._config, self._url = config, f"{config.url.rstrip('/')}/chat/completions"
        self._key = os.environ.get(KEY_VARIABLE, "").strip()
        if not (self._key.isascii() and self._key.isprintable()):
            raise InputError(f"{KEY_VARIABLE} holds non-ASCII or unprintable characters; set it again")
        self._is_down = False
        """After the patience has run out, each clip gets one attempt until the server is back, so that labeling continues."""

    def __call__(self, frames: Frames) -> tuple[str, bool]:
        """Raises InputError, one sentence without the key, if the server gives no answer."""
        images = [{"type": "image_url", "image_url": {"url": _data_url(frame)}} for frame in frames]
        message = {"role": "user", "content": [*images, {"type": "text", "text": self._config.prompt}]}
        body = {"model": self._config.model, "messages": [message], "max_tokens": self._config.max_tokens}
        data = self._post_patiently(json.dumps(body | {"temperature": 0}).encode())
        try:
            choice = json.loads(data)["choices"][0]
            return (choice["message"]["content"] or "").strip(), choice.get("finish_reason") == "length"
        except (ValueError, LookupError, TypeError, AttributeError):
            raise InputError(f"{self._url}: answered {self._excerpt(data)}, expected a chat completion") from None

    def _post_patiently(self, body: bytes) -> bytes:
        deadline = time.monotonic() + (0 if self._is_down else self._config.patience_s)
        wait_s = FIRST_WAIT_S
        while True:
            try:
                data = self._post(body)
            except _Unavailable as error:
                if (left_s := deadline - time.monotonic()) <= 0:
                    self._is_down = True
                    raise InputError(f"{self._url}: {error}; check the server, or raise caption.patience_s") from None
                time.sleep(min(max(wait_s, error.wait_s), left_s))
                wait_s = min(2 * wait_s, MAX_WAIT_S)
            else:
                self._is_down = False
                return data

    def _post(self, body: bytes) -> bytes:
        request = urllib.request.Request(self._url, body, {"Content-Type": "application/json"})
        if self._key:
            request.add_unredirected_header("Authorization", f"Bearer {self._key}")
        try:
            with urllib.request.urlopen(request, timeout=self._config.timeout_s) as response:
                return response.read(MAX_ANSWER_BYTES)
        except urllib.error.HTTPError as error:
            with error:
                if error.code in (408, 429) or error.code >= 500:
                    raise _Unavailable(f"answered {error.code}", error.headers.get("Retry-After", "")) from None
                said = self._excerpt(error.read(MAX_ANSWER_BYTES))
            advice = KEY_VARIABLE if error.code in (401, 403) else "caption.url, caption.model and caption.frames"
            raise InputError(f"{self._url}: answered {error.code} {said}; check {advice}") from None
        except (OSError, HTTPException) as error:
            raise _Unavailable(f"does not answer ({getattr(error, 'reason', error)})") from None

    def _excerpt(self, data: bytes) -> str:
        text = data.decode(errors="replace")
        return repr((text.replace(self._key, "***") if self._key else text)[:200])


def _data_url(frame: UInt8[np.ndarray, "H W 3"]) -> str:
    from PIL import Image

    file = io.BytesIO()
    Image.fromarray(frame).save(file, "JPEG", quality=90)
    return f"data:image/jpeg;base64,{base64.b64encode(file.getvalue()).decode()}"
