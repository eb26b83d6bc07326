"""Generates clips during training, because the losses do not show whether generation works."""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from datetime import timedelta

import numpy as np
import torch
from jaxtyping import UInt8

from ....shared.clip import AnnotatedClip
from ....shared.errors import InputError
from ...config import Size
from ...config.run import upscale_size
from ...data import prompts
from ...data.run_data import Data
from ...data.stream import size_for
from ...generate import input_warnings, requests, sampling, trained
from ...generate.lists import CAMERA_SCALE, ImageList
from ...generate.sampling import Requested, Sampler, generate
from ...step.networks import Networks
from .. import cached_prompts
from ..monitoring import clip_images, preview
from . import Callback, Step

OUT_OF_MEMORY_TIMEOUT = timedelta(minutes=5)
"""How long a rank that ran out of memory in a preview waits for the others, which may still be decoding their video."""
NUM_STEPS = 20
"""The most denoising steps of a preview. A good clip takes more, but these are enough to judge a model."""

Show = Callable[[AnnotatedClip, str], object]
"""A function that writes the 3-D view of a clip into a folder."""


@dataclass(frozen=True, kw_only=True, eq=False)
class PreviewInput:
    """The first frame, prompt and settings from which one preview video is generated during training."""

    image: UInt8[np.ndarray, "H W 3"]
    prompt: str
    size: Size
    seed: int
    name: str | None = None
    """The name of the table's row, for warnings. It is None for the preview of a training sample."""
    clip_id: str | None = None
    """The clip of that training sample."""
    suffix: str = ""
    """What follows the step in the names of the preview's files."""
    fps: float | None = None
    """The frame rate, or None for that of the model."""
    conditions: Requested = field(default_factory=dict)


@dataclass
class Previews(Callback):
    """Generates a clip from each example every `every` steps and after the last step, with the EMA weights if any."""

    networks: Networks
    examples: Sequence[PreviewInput]
    every: int
    show: Show | None

    def on_run_start(self) -> None:
        """Warns about the table's images and prompts, as `generate` does."""
        rows = [example for example in self.examples if example.name is not None]
        if not rows:
            return

        models = self.networks.models
        crops = [(row.name, input_warnings.measure_crop(row.image.shape, row.size)) for row in rows]
        named_prompts = [(row.name, row.prompt) for row in rows]
        notes = input_warnings.describe_crops(crops)
        notes += input_warnings.describe_prompts(models, Sampler().resolve(models), named_prompts)
        for note in notes:
            self.state.log.warn("preview_input", f"{self.state.record.recipe.validation.prompts}: {note}")

    def on_step_end(self, step: Step) -> None:
        """Generates the preview videos if they are due. Running out of GPU memory only causes a warning."""
        state = self.state
        is_due = state.step % self.every == 0 or state.step == state.num_steps
        if not self.examples or not is_due or step.stops_run:
            return

        state.checkpoints.finish()  # whatever ends the run in the next minutes, no step is lost
        try:
            with self.networks.using_ema():
                self._write_previews()
        except torch.OutOfMemoryError as error:
            sentence = f"A preview at step {state.step} ran out of memory, so training continues without it ({error})."
            state.log.warn("no_sample", sentence, step=state.step)

    def on_run_end(self) -> None:
        if self.examples:
            self._write_page(self.state.record.outputs)

    def _write_previews(self) -> None:
        """Generates, saves and logs a preview video for each example. It ends early if any rank is asked to stop."""
        state = self.state
        history = state.record.model_dump(mode="json") | {"new_parts": self.networks.models.new_parts}
        untrained = " ".join(trained.describe_untrained(self.networks.models.config, history))
        videos = []
        for example in self.examples:
            if any(state.world.gather(state.stop.is_set())):
                break
            clip = generate_preview(self.networks, example)
            if state.world.is_first:
                path = state.folder / "samples" / f"{state.step:08d}{example.suffix}"
                if example.clip_id is not None:
                    clip_images.record(state.log, f"samples/{path.name}.png", [example.clip_id])
                preview.write(clip, path)
                preview.add_caption(path, preview.Caption(prompt=example.prompt, warning=untrained))
                videos.append((example.prompt, path.parent / f"{path.name}.mp4"))
                if self.show is not None:
                    self.show(clip, str(path))

        self._write_page()
        state.log.videos(state.step, videos)

    def _write_page(self, notes: Sequence[str] = ()) -> None:
        self.state.world.on_first(lambda: preview.write_page(self.state.folder / "samples", notes))


def generate_preview(networks: Networks, example: PreviewInput, max_steps: int = NUM_STEPS) -> AnnotatedClip:
    """Generates one preview clip. If any rank runs out of memory, all ranks raise OutOfMemoryError.

    If the other ranks are left waiting for that rank's shards instead, it ends the job with an InputError.
    """
    models = networks.models
    clip = None
    reason = ""
    try:
        with networks.autocast():
            clip = generate(
                models,
                example.image,
                example.prompt,
                **example.size.model_dump(),
                conditions=example.conditions,
                steps=min(max_steps, models.config.sampling_steps),
                guidance=models.config.guidance,
                seed=example.seed,
                fps=example.fps,
            )
    except torch.OutOfMemoryError as error:
        reason = str(error)

    world = networks.world
    reasons = world.gather_within(OUT_OF_MEMORY_TIMEOUT, reason) if reason else world.gather(reason)
    if reasons is None:
        raise InputError(
            f"Rank {world.rank} ran out of memory in a preview, and the other ranks cannot go on without it. To "
            f"resume without previews, set logging.sample_every=0 and validation.prompts=''. {reason}"
        )
    if any(reasons):
        raise torch.OutOfMemoryError(next(filter(None, reasons)))
    assert clip is not None
    return clip


def read_examples(
    table: str, sizes: Sequence[Size], data: Data, earlier_sizes: Collection[Size] = ()
) -> list[PreviewInput]:
    """Reads the first frame, prompt and conditions of each preview video from the table file `table`.

    Without a table, there is one preview, which starts from the first training sample. Raises InputError if a row is
    unusable, or if the run's text cache lacks a prompt.

    `sizes` are the recipe's `clip_sizes`. Previews use only those for which `data` has clips, and the `earlier_sizes`
    that a resumed run has already trained.
    """
    model = data.model
    sizes = trained.select_sizes(sizes, [upscale_size(size, model.upscale) for size in (*earlier_sizes, *data.sizes)])
    examples = _read_table(table, sizes, data) if table else [_read_first_sample(sizes, data)]

    model_fps = (model.fps or data.stream.fps) * model.upscale
    texts = (sampling.with_frame_rate(example.prompt, example.fps or model_fps, model) for example in examples)
    cached_prompts.check(model, texts, table or "the preview")
    return examples


def _read_first_sample(sizes: Sequence[Size], data: Data) -> PreviewInput:
    """Returns the first training sample as the input of a preview, with the prompt that it is trained on."""
    stream = data.stream
    batch = data.read(stream, [0], {"rgb"}).batch
    image = batch.rgb[0, 0].numpy()
    sampled = stream[0]
    fps = prompts.at_rate_of(stream.row(sampled), sampled.start, sampled.size.frames)["fps"]
    return PreviewInput(
        image=image,
        prompt=batch.captions[0],
        size=size_for(image.shape, sizes),
        seed=stream.seed,
        clip_id=sampled.clip_id,
        fps=fps * data.model.upscale,
    )


def _read_table(table: str, sizes: Sequence[Size], data: Data) -> list[PreviewInput]:
    """Reads the table as `generate --list` does. A `camera_scale` without camera paths is ignored with a warning."""
    conditions = data.model.conditions
    image_list = ImageList(table)
    has_paths = requests.takes_camera_paths(conditions) and image_list.has_camera_paths
    ignores_scale = not has_paths and CAMERA_SCALE not in conditions.active

    examples = []
    for number, item in enumerate(image_list.items(ignores_scale=ignores_scale)):
        if item.refusal:
            raise InputError(item.refusal)
        image = item.read_image()
        size = size_for(image.shape, sizes)
        values = {
            name: requests.read(conditions, name, text, size.frames, size.height, size.width)
            for name, text in item.conditions.items()
        }
        examples.append(
            PreviewInput(
                image=image,
                prompt=item.prompt,
                size=size,
                seed=data.stream.seed,
                name=item.name,
                suffix=f"-{number}",
                conditions=requests.scale_camera_path(conditions, values, item.camera_scale),
            )
        )
    return examples
