"""Models for captions and embeddings: a server with OpenAI's chat interface, and tiny networks with random weights."""

import base64
import io
import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

WORDS = ["<unk>", "<pad>", "a", "dog", "cat", "runs", "sits", "red", "green", "."]


class ChatServer(ThreadingHTTPServer):
    """A fake OpenAI chat server.

    It sends the replies in `script`, and then reports the images' count and brightness.
    """

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}/v1"
        self.script: list[tuple[int, str]] = []
        self.requests: list[dict[str, Any]] = []

    @property
    def options(self) -> list[str]:
        return ["caption.kind=server", f"caption.url={self.url}", "caption.model=seer"]


def completion(text: str | None, finish_reason: str = "stop") -> tuple[int, str]:
    return 200, json.dumps({"choices": [{"message": {"content": text}, "finish_reason": finish_reason}]})


class _Handler(BaseHTTPRequestHandler):
    """The request handler of the fake OpenAI chat server."""

    server: ChatServer

    def do_POST(self) -> None:
        """Logs a chat request, and sends the next scripted reply or else its images' count and brightness."""
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.requests.append(body | {"path": self.path, "authorization": self.headers["Authorization"]})
        urls = [part["image_url"]["url"] for part in body["messages"][0]["content"] if part["type"] == "image_url"]
        images = [np.array(Image.open(io.BytesIO(base64.b64decode(url.partition(",")[2])))) for url in urls]
        default_reply = completion(f"{len(images)} images of brightness {np.mean(images):.0f}.")
        status, text = self.server.script.pop(0) if self.server.script else default_reply

        self.send_response(status)
        if status == 429:
            self.send_header("Retry-After", "3")
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_: Any) -> None: ...


@contextmanager
def chat_server() -> Iterator[ChatServer]:
    """Runs a fake OpenAI chat server in a background thread for the duration of the block."""
    with ChatServer() as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


def _tokenizer() -> Any:
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    words = Tokenizer(models.WordLevel({word: number for number, word in enumerate(WORDS)}, "<unk>"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    return PreTrainedTokenizerFast(tokenizer_object=words, unk_token="<unk>", pad_token="<pad>")


_SMALL = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
_VISION = _SMALL | {"image_size": 32, "patch_size": 8}


def save_embedder(folder: Path) -> None:
    """Saves a tiny SigLIP model with random weights, and its processor."""
    import torch
    import transformers as hf

    torch.manual_seed(0)
    text = _SMALL | {"vocab_size": len(WORDS), "max_position_embeddings": 8, "bos_token_id": 1, "eos_token_id": 1}
    hf.SiglipModel(hf.SiglipConfig(text_config=text, vision_config=_VISION)).save_pretrained(folder)
    hf.SiglipProcessor(hf.SiglipImageProcessor(size={"height": 32, "width": 32}), _tokenizer()).save_pretrained(folder)


def save_captioner(folder: Path, family: str) -> None:
    """Saves a tiny `smolvlm` or `llava` captioning model with random weights, which generates no special tokens."""
    import torch
    import transformers as hf

    torch.manual_seed(0)
    template = "{% for part in messages[0].content %}{{ part.text if part.type == 'text' else '<image>' }}{% endfor %}"
    tokenizer = _tokenizer()
    if family == "smolvlm":
        images = hf.Idefics3ImageProcessor(size={"longest_edge": 64}, max_image_size={"longest_edge": 32})
        processor = hf.Idefics3Processor(images, tokenizer, image_seq_len=4, chat_template=template)
    else:
        tokenizer.add_special_tokens({"additional_special_tokens": ["<image>"]})
        images = hf.SiglipImageProcessor(size={"height": 32, "width": 32})
        processor = hf.LlavaProcessor(images, tokenizer, patch_size=8, chat_template=template)

    text = _SMALL | {"model_type": "llama", "vocab_size": len(tokenizer), "eos_token_id": None}
    image_token = tokenizer.convert_tokens_to_ids("<image>")
    if family == "smolvlm":
        config = hf.SmolVLMConfig(text_config=text, vision_config=_VISION, image_token_id=image_token, pad_token_id=1)
    else:
        vision = hf.SiglipVisionConfig(**_VISION)
        config = hf.LlavaConfig(text_config=text, vision_config=vision, image_token_index=image_token)
        config.vision_feature_select_strategy = "full"

    net = hf.AutoModelForImageTextToText.from_config(config)
    net.generation_config.suppress_tokens = [0, 1, *range(len(WORDS), len(tokenizer))]
    net.save_pretrained(folder)
    processor.save_pretrained(folder)
