"""A loaded model with the options of one command. It generates clips whose ID and record say what made them."""

import hashlib
import json
import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

import numpy as np
from jaxtyping import UInt8

from ...shared.clip import AnnotatedClip
from ...shared.config import digest, load
from ...shared.errors import InputError
from ...shared.files.paths import AnyPath
from ...shared.geometry.resize import covering_size
from ...shared.process import device
from ...train.config import Generator, Joint, Size, TrainRecipe
from ...train.config.model import SHIPPED
from ...train.data import stream
from ...train.encoding import text_encoders
from ...train.experiments import windows
from ...train.generate import placement, requests, sampling
from ...train.generate.sampling import NOTHING, Requested, Sampler
from ...train.models import integrity, parts
from ...train.run.checkpoint import export, record
from ...train.step import parallel
from ..export.publish import hub

log = logging.getLogger(__name__)


VERSION = 2
"""A part of every clip's fingerprint. Raise it if the same model and options give another clip than before."""
LARGE_MODEL_BYTES = 1 << 30
"""A model with larger files would take hours on a CPU."""

Image = UInt8[np.ndarray, "H W 3"]


class ClipGenerator:
    """Generates a clip from an image and a prompt. Raises InputError at once if the model cannot run on this machine."""

    def __init__(
        self,
        run: str | None,
        sampler: Sampler,
        *,
        step: int | None = None,
        then: Sequence[str] = (),
        frames: int | None = None,
        overlap: int | None = None,
        conditions: Mapping[str, str] | None = None,
    ) -> None:
        """`then` are the prompts of further windows. More `frames` than the model makes at once are made in windows too."""
        root, folder = locate(run, step)
        found = (path for entry in integrity.LOADED for path in (folder / entry, *folder.glob(f"{entry}/*")))
        paths = sorted(path for path in found if path.is_file())
        self._device = device.announce(is_large=sum(path.stat().st_size for path in paths) > LARGE_MODEL_BYTES)
        models = parts.load(folder)
        self._recipe = read_recipe(root)
        self._parallel = self._recipe.parallel.changed(
            **({"precision": "float32"} if self._device.type == "cpu" else {})
        )
        self._models = placement.place(models, self._parallel, self._recipe.sizes, self._device)
        self._sampler = sampler.resolve(models)
        self._then = list(then)
        self._frames = frames
        self._overlap = overlap
        self.conditions = models.config.conditions.active
        # rows of a list often share a file, which is then read and commented on once
        self._read = lru_cache(maxsize=1024)(partial(requests.read, models.config.conditions))
        trained = folder / record.TRAINING
        self.settings: dict[str, Any] = {
            "model": digest({path.relative_to(folder).as_posix(): _hash_file(path) for path in paths}, 12),
            "step": json.loads(trained.read_text())["step"] if trained.exists() else None,
            **vars(self._sampler),
            "then": self._then,
            "frames": frames,
            "overlap": overlap,
            "version": VERSION,
        }
        """All that decides a clip except its image and prompt. `model` is a hash of the model's files."""
        self._default_texts = dict(conditions or {})
        self.options = self.settings | dict.fromkeys(self.conditions) | requests.identify(self._default_texts)
        """The settings, and the conditions that the command gives to every clip that does not have its own."""

    def request(self, image: Image, texts: Mapping[str, str]) -> Requested:
        """The values of the conditions that these texts ask for. Raises InputError for one that the model cannot follow."""
        size = stream.size_for(image.shape, self._recipe.clip_sizes)
        overlap, count = self._windows(size)
        frames = self._frames or overlap + count * (size.frames - overlap)
        texts = {**self._default_texts, **texts}
        return {name: self._read(name, text, frames, size.height, size.width) for name, text in texts.items()}

    def describe(self, clip: AnnotatedClip, conditions: Requested) -> list[str]:
        """Sentences that say how well a clip follows its conditions."""
        sentences = (self.conditions[name].describe(values, clip) for name, values in conditions.items())
        return list(filter(None, sentences))

    def clip_id(self, image: Image, prompt: str, conditions: Requested = NOTHING, **more: Any) -> str:
        """A hash of all that decides the bytes of a clip. `more` holds further entries of its provenance."""
        size = stream.size_for(image.shape, self._recipe.clip_sizes)
        return sampling.clip_id_of(image, prompt, str(size), self.settings, more, conditions=conditions)

    def _windows(self, size: Size) -> tuple[int, int]:
        """The number of frames that consecutive windows share, and the number of windows."""
        num_prompts = 1 + len(self._then)
        overlap = self._overlap
        if overlap is None:  # a single step starts from noise alone: it sees one frame, not how objects moved before
            overlap = 1 if self._sampler.steps == 1 else min(9, size.frames - 4)
        count = num_prompts if self._frames is None else windows.count(self._frames, size.frames, overlap)
        if count < num_prompts:
            raise InputError(
                f"{self._frames} frames are {count} windows, too few for {num_prompts} prompts: leave out --frames"
            )
        return overlap, count

    def measure_crop(self, image: Image) -> float:
        """The share of an image that is cut off, so that it has the shape of the model's frames."""
        size = stream.size_for(image.shape, self._recipe.clip_sizes)
        height, width = covering_size(image.shape[:2], (size.height, size.width))
        return 1 - size.height * size.width / (height * width)

    def __call__(self, image: Image, prompt: str, conditions: Requested = NOTHING, **more: Any) -> AnnotatedClip:
        size = stream.size_for(image.shape, self._recipe.clip_sizes)
        prompts = [prompt, *self._then]
        overlap, count = self._windows(size)
        with parallel.precision(self._parallel, self._device):
            clip, drifts = windows.generate_long(
                self._models,
                image,
                prompts,
                num_windows=count,
                overlap=overlap,
                **size.model_dump(),
                sampler=self._sampler,
                conditions=conditions,
            )
        for seam, drift in enumerate(drifts, 1):
            print(
                f"seam {seam} (experimental): {', '.join(f'{name} {value:.3g}' for name, value in vars(drift).items())}"
            )
        if self._frames is not None and self._frames < len(clip.rgb):
            clip = windows.shorten(clip, self._frames)
        made = clip.provenance["generate"] | self.settings | more
        if conditions:
            made["conditions"] = sorted(conditions)
        made["vae_tiles"] = getattr(self._models.vae, "use_tiling", False)
        return replace(clip, id=self.clip_id(image, prompt, conditions, **more), provenance={"generate": made})

    def warn(self, prompts: Sequence[tuple[str | None, str]]) -> None:
        """Says which options the model was not trained for, and what its text encoder does not get of these named prompts."""
        stages = [phase.stage for phase in self._recipe.phases if isinstance(phase.stage, Generator | Joint)]
        steps = self._sampler.steps
        notes = []
        if stages and steps != 1 and all(stage.least_time == 1 for stage in stages):
            notes.append(f"this model was trained for one denoising step, so {steps} may give artifacts: use --steps 1")
        if stages and self._sampler.guidance != 1 and not any(stage.caption_dropout for stage in stages):
            notes.append(
                "this model was never trained without a caption, so guidance may give artifacts: use --guidance 1"
            )
        if self._sampler.guidance == 1 and self._sampler.negative_prompt:
            notes.append("the negative prompt has no effect, because guidance is 1")
        for name, prompt in (*prompts, *((None, later) for later in self._then)):
            text, *negative = sampling.texts(self._models, prompt, self._sampler)
            notes += self._describe_unread(f"{name}: the prompt" if name else f"the prompt {_quote(prompt)}", text)
            notes += self._describe_unread("the negative prompt", "".join(negative))
        for note in dict.fromkeys(notes):
            log.warning(note)

    def _describe_unread(self, subject: str, text: str) -> list[str]:
        encoder = self._models.text
        notes = []
        if not isinstance(encoder, text_encoders.T5):
            encoder([text])  # a prompt that the cache lacks is refused before any work
            return notes
        if unknown := encoder.unknown_words(text):
            notes.append(f"{subject} has unknown words, which the text encoder cannot read: {', '.join(unknown)}")
        if cut := encoder.cut_part(text):
            notes.append(
                f"{subject} is too long for the text encoder's {encoder.length} tokens; cut off: {_quote(cut)}"
            )
        return notes


def locate(run: str | None, step: int | None = None) -> tuple[AnyPath, Path]:
    """The folder of a training run or of a model, by default of the shipped one, and the local folder of that model."""
    if run is None and step is not None:
        raise InputError("the shipped model: has no checkpoints; leave out --step, or name a training run")
    root = SHIPPED if run is None else hub.model_folder(run)
    return root, export.folder(root, step)


def read_recipe(root: AnyPath) -> TrainRecipe:
    """The recipe of a training run or a publication, or else the one in the record of a model."""
    path = root / "recipe.yaml"
    return load(TrainRecipe, path) if path.exists() else record.read_model(root).recipe


def _hash_file(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _quote(text: str) -> str:
    return repr(text if len(text) <= 100 else f"{text[:48]} ... {text[-48:]}")
