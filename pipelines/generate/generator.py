"""Loads a trained model and generates clips, whose IDs and provenance identify the model and the options."""

import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from jaxtyping import UInt8

from ...shared import files, limits
from ...shared.clip import STORED_LABELS, AnnotatedClip
from ...shared.config import digest
from ...shared.errors import InputError
from ...shared.files.paths import AnyPath
from ...shared.process import device, messages
from ...shared.process.limits import memory_gib
from ...train.config import Size, TrainRecipe
from ...train.config.model import SHIPPED
from ...train.config.upgrade import load_train_recipe
from ...train.data import stream
from ...train.generate import input_warnings, placement, requests, sampling, trained, windowing
from ...train.generate.sampling import NOTHING, PendingClip, Requested, Sampler
from ...train.run.checkpoint import export, record
from ...train.saved import camera_range, integrity, loading
from ...train.step import parallel
from ..common import hub

log = logging.getLogger(__name__)


VERSION = 2
"""A part of every clip's fingerprint. Raise it if the same model and options give another clip than before."""
LARGE_MODEL_BYTES = 1 << 30
"""A model with larger files would take hours on a CPU."""
SCALE_OPTION = "--camera-scale"
"""The key under which the camera scale is stored with a generated clip. No plug-in's condition can have this name."""
_MIN_BYTES_PER_PIXEL = 20
"""The main memory that a generated clip needs for its colors, depth and scene flow alone."""

Image = UInt8[np.ndarray, "H W 3"]


class ClipGenerator:
    """Holds a trained model, and generates a labeled clip from an image and a prompt when it is called.

    The constructor raises InputError if the model cannot run on this machine.
    """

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
        camera_scale: float = 1.0,
    ) -> None:
        """Loads the model.

        Args:
            run: A run folder, a model folder or a model on the Hub. None means the included model.
            sampler: The options for denoising.
            step: The checkpoint to load.
            then: Further prompts. Each continues the video with another window of frames.
            frames: The length of the video. If it exceeds the model's clip length, several windows are generated.
            overlap: The number of frames that consecutive windows share.
            conditions: The default for each condition as the user gave it, such as a file name for `camera`.
            camera_scale: The default factor for the translations of a camera path.
        """
        requests.check_camera_scale(camera_scale, "the camera scale")
        limits.check_number("the camera scale", "camera_scale", camera_scale)
        limits.check_number("the number of frames", "frames", frames or 0)
        root, folder = locate(run, step)
        candidates = (path for entry in integrity.LOADED for path in (folder / entry, *folder.glob(f"{entry}/*")))
        model_files = sorted(path for path in candidates if path.is_file())
        self._device = device.announce(is_large=sum(path.stat().st_size for path in model_files) > LARGE_MODEL_BYTES)

        models = loading.load(folder)
        if run is not None and messages.is_first_rank():
            export.announce_step(root, folder, step)
        training_metadata = record.read_metadata(folder)
        self._recipe = read_recipe(root, folder)
        self._untrained = trained.describe_untrained(models.config, training_metadata)
        self._makes_labels = trained.makes_labels(models.config, training_metadata)
        self.is_shipped = folder.resolve().is_relative_to(SHIPPED.resolve())
        self.camera_range = camera_range.read(folder)
        self.camera_scale = float(camera_scale)

        self._parallel = parallel.for_inference(self._recipe.parallel, self._device)
        self._models = placement.place(models, self._parallel, self._recipe.sizes, self._device)
        self._sampler = sampler.resolve(models)
        if sampler.negative_prompt and self._sampler.guidance == 1:
            raise InputError(
                "The negative prompt would have no effect, because guidance is 1. "
                "Raise --guidance, or leave out --negative-prompt."
            )

        self._then = list(then)
        self._frames = frames
        self._overlap = overlap
        self.conditions = models.config.conditions.active
        self.takes_camera_paths = requests.takes_camera_paths(models.config.conditions)
        # Rows of a list often share a file. The cache reads it, and prints its warnings, only once.
        self._read = lru_cache(maxsize=1024)(partial(requests.read, models.config.conditions))

        file_hashes = {path.relative_to(folder).as_posix(): files.hash_content(path.resolve()) for path in model_files}
        self.settings: dict[str, Any] = {
            "model": digest(file_hashes, 12),
            "step": training_metadata.get("step"),
            **vars(self._sampler),
            "then": self._then,
            "frames": frames,
            "overlap": overlap,
            "version": VERSION,
        }
        """The settings that determine a clip besides its inputs. `model` is a hash of the model's files."""
        if not self._makes_labels:
            self.settings["has_labels"] = False
        self._default_texts = dict(conditions or {})
        self.options = self.settings | dict.fromkeys(self.conditions) | requests.identify(self._default_texts)
        """The settings, and the conditions that the command gives to every clip that does not have its own."""
        self.options[SCALE_OPTION] = None if camera_scale == 1 else self.camera_scale

    def request(self, image: Image, texts: Mapping[str, str], camera_scale: float | None = None) -> Requested:
        """Loads a clip's conditioning inputs, such as its camera path, for the size and length of the video.

        `texts` has the user's value for each condition, such as a file name, and overrides the generator's defaults.
        Raises InputError for a condition that the model cannot follow.
        """
        size = stream.size_for(image.shape, self._recipe.clip_sizes)
        overlap, count = self._plan_windows(size)
        frames = self._frames or overlap + count * (size.frames - overlap)
        _check_memory(frames, size)

        texts = {**self._default_texts, **texts}
        values = {name: self._read(name, text, frames, size.height, size.width) for name, text in texts.items()}
        scale = self.camera_scale if camera_scale is None else camera_scale
        return requests.scale_camera_path(self._models.config.conditions, values, scale)

    def measure_path(self, image: Image, values: np.ndarray) -> camera_range.Extent:
        """Measures the largest move and turn of a camera path within any window of frames that is generated at once."""
        size = stream.size_for(image.shape, self._recipe.clip_sizes)
        overlap, count = self._plan_windows(size)
        window_paths = (windowing.cut_values(values, index, size.frames, overlap) for index in range(count))
        return camera_range.cover([camera_range.measure_path(torch.from_numpy(path)) for path in window_paths])

    def describe(self, clip: AnnotatedClip, conditions: Requested) -> list[str]:
        """Returns sentences that say how well a generated clip follows its conditions."""
        sentences = (self.conditions[name].describe(values, clip) for name, values in conditions.items())
        return list(filter(None, sentences))

    def clip_id(self, image: Image, prompt: str, conditions: Requested = NOTHING, **more: Any) -> str:
        """Computes a clip's ID as a hash of its inputs, the generator's settings, and the extra metadata `more`."""
        size = stream.size_for(image.shape, self._recipe.clip_sizes)
        return sampling.clip_id_of(image, prompt, str(size), self.settings, more, conditions=conditions)

    def _plan_windows(self, size: Size) -> tuple[int, int]:
        """Returns the overlap in frames and the number of the sliding windows in which a video is generated."""
        num_prompts = 1 + len(self._then)
        overlap = self._overlap
        if overlap is None:  # a single step starts from noise alone: it sees one frame, not how objects moved before
            overlap = 1 if self._sampler.steps == 1 else min(9, size.frames - 4)

        count = num_prompts if self._frames is None else windowing.count_windows(self._frames, size.frames, overlap)
        if count < num_prompts:
            raise InputError(
                f"{self._frames} frames are too few for {num_prompts} prompts: each prompt needs its own window of "
                f"{size.frames} frames. Raise --frames, or leave it out."
            )
        return overlap, count

    def measure_crop(self, image: Image) -> float:
        """Returns the fraction of an image that is lost by cropping it to the model's aspect ratio."""
        size = stream.size_for(image.shape, self._recipe.clip_sizes)
        return input_warnings.measure_crop(image.shape, size)

    def __call__(self, image: Image, prompt: str, conditions: Requested = NOTHING, **more: Any) -> AnnotatedClip:
        """Generates a video with depth, cameras and motion labels from its first frame `image` and a prompt.

        `conditions` are further inputs, such as a camera path. `more` is metadata to store with the clip, such as its
        name, and also changes the clip's ID.
        """
        return self.start(image, prompt, conditions, **more)()

    def start(self, image: Image, prompt: str, conditions: Requested = NOTHING, **more: Any) -> PendingClip:
        """Does the part of a call that needs the device, and returns the rest, which may run in another thread."""
        size = stream.size_for(image.shape, self._recipe.clip_sizes)
        overlap, count = self._plan_windows(size)
        prompts = [prompt, *self._then]
        with parallel.precision(self._parallel, self._device):
            finish = windowing.start(
                self._models,
                image,
                prompts,
                size,
                self._sampler,
                num_windows=count,
                overlap=overlap,
                conditions=conditions,
            )

        clip_id = self.clip_id(image, prompt, conditions, **more)
        return lambda: self._complete(finish(), clip_id, conditions, more)

    def _complete(
        self, clip: AnnotatedClip, clip_id: str, conditions: Requested, more: Mapping[str, Any]
    ) -> AnnotatedClip:
        """Cuts a clip to the requested length, and gives it its ID and its provenance."""
        if self._frames is not None and self._frames < len(clip.rgb):
            clip = windowing.shorten(clip, self._frames)

        if not self._makes_labels:
            clip = clip.with_(**dict.fromkeys(STORED_LABELS))

        provenance = clip.provenance["generate"] | self.settings | dict(more)
        if conditions:
            provenance["conditions"] = sorted(conditions)
        provenance["vae_tiles"] = getattr(self._models.vae, "use_tiling", False)
        return replace(clip, id=clip_id, provenance={"generate": provenance})

    def warn(self, prompts: Sequence[tuple[str | None, str]]) -> None:
        """Warns about untrained networks, unsuitable sampling options, and prompts that the model cannot fully read.

        `prompts` has the name, if any, and the prompt of each clip.
        """
        stages = [phase.stage.denoising for phase in self._recipe.phases if phase.stage.denoising]
        steps = self._sampler.steps

        notes = [f"{sentence} {trained.REMEDY}" for sentence in self._untrained]
        if not self._makes_labels:
            notes.append("The clips are stored without labels.")
        if stages and steps != 1 and all(stage.least_time == 1 for stage in stages):
            notes.append(
                f"This model was trained for one denoising step, so {steps} steps may give artifacts; use --steps 1."
            )
        if stages and self._sampler.guidance != 1 and not any(stage.caption_dropout for stage in stages):
            notes.append(
                "This model was not trained for classifier-free guidance, which may give artifacts; use --guidance 1."
            )

        all_prompts = [*prompts, *((None, later) for later in self._then)]
        for note in (*notes, *input_warnings.describe_prompts(self._models, self._sampler, all_prompts)):
            log.warning(note)


def _check_memory(frames: int, size: Size) -> None:
    """Raises InputError if a generated clip of this length cannot fit in main memory."""
    needed_gib = frames * size.height * size.width * _MIN_BYTES_PER_PIXEL / 2**30
    if needed_gib > (available_gib := memory_gib()):
        raise InputError(
            f"{frames:,} frames of {size.width} x {size.height} need at least {needed_gib:.1f} GiB of memory, but this "
            f"machine has {available_gib:.1f} GiB. Lower --frames."
        )


def locate(run: str | None, step: int | None = None) -> tuple[AnyPath, Path]:
    """Finds a trained model's weights, and downloads them or extracts them from a checkpoint if necessary.

    `run` is the folder of a training run or a model, a Hugging Face repository, or None for the model that ships with
    worldreel. Returns the folder that `run` resolves to, and the local folder with the weights.
    """
    if run is None and step is not None:
        raise InputError("The included model has no checkpoints. Leave out --step, or pass a run folder.")
    root = SHIPPED if run is None else hub.model_folder(run)
    return root, export.folder(root, step)


def read_recipe(root: AnyPath, model: Path) -> TrainRecipe:
    """Reads the recipe of what `locate` has found, with only those sizes that were trained."""
    path = root / "recipe.yaml"
    recipe = load_train_recipe(path) if path.exists() else record.read_model(root).recipe
    return trained.with_trained_sizes(recipe, record.read_metadata(model))
