"""Writes captions with any image-text-to-text model of the transformers library."""

from typing import Any, ClassVar, Literal

from ...shared.process.clock import in_network
from ..networks.sharing import shareable
from ..networks.weights import Network, cannot_load, device_of, get_pretrained, hub_weights, load_pretrained
from .base import Frames
from .caption import Answer, Captioner

ON_CPU = "HuggingFaceTB/SmolVLM2-256M-Video-Instruct"
ON_GPU = "HuggingFaceTB/SmolVLM2-2.2B-Instruct"
"""The default model on a GPU. Its 4.5 GB fit beside the geometry networks, and it needs no further package."""


class TransformersCaptioner(Captioner):
    """Writes captions with a local vision-language model, which `AutoModelForImageTextToText` of transformers must
    be able to load."""

    is_shareable: ClassVar[bool] = True

    kind: Literal["transformers"] = "transformers"
    model: str | None = None
    """Hugging Face ID of the model, or a folder that `save_pretrained` wrote. With null, SmolVLM2 is used: the 256M
    model on a CPU, and the 2.2B model on a GPU."""
    revision: str | None = None
    """Commit of the model on the Hugging Face Hub. Set it to make the results reproducible. With null, a new dataset
    folder uses the latest commit."""

    def model_name(self) -> str:
        return self.model or (ON_GPU if self.gpus else ON_CPU)

    def downloads(self) -> tuple[Network, ...]:
        return hub_weights(self.model_name(), self.revision, self.terms())

    @shareable
    def load_answer(self) -> Answer:
        """Loads the vision-language model, and returns a function that prompts it with a clip's frames.

        That function returns the generated text, and whether `max_tokens` cut it off.
        """
        import torch
        from PIL import Image
        from transformers import AutoModelForImageTextToText

        name = self.model_name()
        device = device_of(self.gpus)
        dtype = torch.bfloat16 if self.gpus else torch.float32
        folder = get_pretrained(name, self.revision)
        try:
            processor = _load_processor(folder)
            # For a model that it loads onto a GPU, transformers would download and run kernels from the Hub.
            options = {"dtype": dtype, "device_map": device, "use_kernels": False}
            net = load_pretrained(AutoModelForImageTextToText, folder, **options)
        except Exception as error:  # the hub's client, safetensors and torch each raise their own
            raise cannot_load("caption.model", name, error) from None

        def answer(frames: Frames) -> tuple[str, bool]:
            content = [*({"type": "image"} for _ in frames), {"type": "text", "text": self.prompt}]
            text = processor.apply_chat_template([{"role": "user", "content": content}], add_generation_prompt=True)
            has_bos = text.startswith(processor.tokenizer.bos_token or "\0")
            images = [[Image.fromarray(frame) for frame in frames]]
            inputs = processor(text=[text], images=images, add_special_tokens=not has_bos, return_tensors="pt")

            with in_network(), torch.inference_mode():
                (tokens,) = net.generate(**inputs.to(device, dtype), max_new_tokens=self.max_tokens, do_sample=False)
            if not net.config.is_encoder_decoder:
                tokens = tokens[inputs["input_ids"].shape[1] :]
            return processor.decode(tokens, skip_special_tokens=True), len(tokens) >= self.max_tokens

        return answer


def _load_processor(folder: str) -> Any:
    """Loads the image and text processor of a vision-language model, without running any remote code."""
    from transformers import AutoConfig, AutoProcessor, Idefics3Processor

    config = AutoConfig.from_pretrained(folder, trust_remote_code=False)
    if config.model_type in ("smolvlm", "idefics3"):
        # SmolVLM2's own processor is this one plus a video part, which needs torchvision and num2words.
        # Splitting would enlarge each frame into a dozen tiles.
        return Idefics3Processor.from_pretrained(folder, do_image_splitting=False)
    return AutoProcessor.from_pretrained(folder, trust_remote_code=False)
