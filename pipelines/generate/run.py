"""`worldreel generate`: clips with all labels from images and prompts, by a trained model or the included one.

For each clip, the output folder gets a shard, the video as `videos/NAME.mp4`, and the input as `images/NAME.png`.
"""

import logging
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from ...shared import files, output, shards
from ...shared.clip import AnnotatedClip
from ...shared.config import digest
from ...shared.errors import InputError, StorageError
from ...shared.files.paths import AnyPath
from ...shared.output import Output, kinds
from ...shared.process import messages, terminal
from ...shared.process.terminal import number
from ...train.config import Size
from ...train.generate import input_warnings
from ...train.generate.lists import GenerationInput, ImageList
from ...train.generate.sampling import PendingClip, Sampler
from ...train.run.checkpoint import lineage
from ...train.run.checkpoint.seen import SeenFootage
from ...train.step import parallel
from . import resuming, steering
from .background import Background
from .generator import ClipGenerator, locate, read_recipe
from .test_sets import TestSet

log = logging.getLogger(__name__)

_Encoded = tuple[str, dict[str, bytes], dict[str, Any]]
"""A clip's ID, encoded files and index row. Each rank sends them to the first rank, which alone writes files."""


def generate(
    run: str | None,
    output_folder: str,
    inputs: ImageList | TestSet | Sequence[GenerationInput],
    sampler: Sampler,
    *,
    step: int | None = None,
    redo: bool = False,
    **options: Any,
) -> list[str]:
    """Generates the clips that the output folder still lacks, and returns the IDs of all requested clips.

    Under torchrun, the ranks share the work. `step` selects a checkpoint, and `options` go to `ClipGenerator`. A clip
    is labeled and written while the next one is denoised.

    Raises:
        InputError: Before any clip is generated, if an input cannot be read or, without `redo`, if a clip would
            replace one that another model or other options made.
    """
    with parallel.join() as world, ExitStack() as stack:
        target = None
        planned = []
        missing = []
        seen_ids = set[str]()

        with world.together():
            if world.is_first:
                output.check(output_folder, kinds.GENERATION)
                root, model = locate(run, step)  # one rank exports the checkpoint
                if isinstance(inputs, TestSet):
                    seen_ids = _find_seen(inputs, root, model)
        seen_ids = world.gather(seen_ids)[0]

        with world.together():
            items = _list_items(inputs, seen_ids)
            clip_generator = ClipGenerator(run, sampler, step=step, **options)

        with world.together():
            if world.is_first:
                planned = _plan_clips(clip_generator, items)
                target = stack.enter_context(output.write(output_folder, kinds.GENERATION))
                missing = resuming.find_missing(target, planned, redo=redo)
                if isinstance(inputs, TestSet):
                    inputs.record_seen(target, seen_ids)
        ids, missing = world.gather(([clip.id for clip in planned], missing))[0]

        bar = stack.enter_context(messages.ProgressBar())
        background = stack.enter_context(Background())
        writer = _BatchWriter(
            world=world, background=background, target=target, planned=planned, num_missing=len(missing), bar=bar
        )
        writer.show_progress(0)

        # Each rank generates one clip of a batch. From here on, only the background thread talks to the other ranks.
        for first in range(0, len(missing), world.size):
            batch = missing[first : first + world.size]
            try:
                finish_clip = _start_clip(clip_generator, items[batch[world.rank]]) if world.rank < len(batch) else None
            except (InputError, StorageError) as error:
                background.submit(partial(_raise_on_all_ranks, world, error))
                break
            background.submit(partial(writer.finish_batch, batch, finish_clip, first + len(batch)))
        background.wait()
    return ids


def _find_seen(test_set: TestSet, root: AnyPath, model: Path) -> set[str]:
    """Returns the clips of a test set whose footage a model was trained on. `locate` has found that model.

    Raises InputError if that cannot be told, although the model was trained on the same dataset folder.
    """
    history = lineage.read_history(str(model))
    if history is None:
        return set()

    seen_footage = SeenFootage(history, lineage.find_run(str(root)) if kinds.holds_model(str(root)) else root)
    if doubt := seen_footage.describe_unlisted(test_set.dataset_folder):
        raise InputError(
            f"{root}: may have seen the clips of the test set {test_set.name}, because {doubt}. "
            "Pass that run folder instead, or test the model on another dataset."
        )
    return seen_footage.find(test_set.dataset_folder, test_set.clip_ids)


def _list_items(
    inputs: ImageList | TestSet | Sequence[GenerationInput], seen_ids: set[str]
) -> Sequence[GenerationInput]:
    if isinstance(inputs, TestSet):
        return inputs.items(seen_ids)
    return inputs.items() if isinstance(inputs, ImageList) else inputs


@dataclass(frozen=True, kw_only=True)
class _BatchWriter:
    """The work of the background thread: it labels the denoised clips, writes them, and shows the progress."""

    world: parallel.World
    background: Background
    target: Output | None
    """The locked output folder. Only the first rank has it."""
    planned: Sequence[resuming.PlannedClip]
    """All requested clips. Only the first rank has them."""
    num_missing: int
    """The number of clips that this command generates."""
    bar: messages.ProgressBar
    started: float = field(default_factory=time.monotonic)

    def finish_batch(self, batch: Sequence[int], finish_clip: PendingClip | None, num_done: int) -> None:
        """Labels this rank's clip of a batch, and lets the first rank write the clips of all ranks.

        `batch` has indices into `planned`, and `num_done` counts the clips up to the end of this batch.
        """
        with self.world.together():
            encoded_clip = None if finish_clip is None else _encode(finish_clip())
        clips = self.world.gather(encoded_clip)

        with self.world.together(), self.background.writing():
            if self.target is not None:
                for index, clip in zip(batch, clips):
                    plan = self.planned[index]
                    _commit(self.target, plan.name, plan.id, clip, plan.facts)
                self.show_progress(num_done)

    def show_progress(self, num_done: int) -> None:
        """Updates the bar on the first rank, if several clips were requested and some are still missing."""
        total = self.num_missing
        if len(self.planned) <= 1 or num_done == total:
            return

        text = f"Generating: {num_done} of {number(total, 'clip')} done"
        if num_done:
            seconds_per_clip = (time.monotonic() - self.started) / num_done
            text += f", about {messages.duration(seconds_per_clip * (total - num_done))} left"
        self.bar.update(text, num_done, total)


def _raise_on_all_ranks(world: parallel.World, error: Exception) -> None:
    with world.together():
        raise error


def read(output_folder: str, ids: Sequence[str]) -> Iterator[AnnotatedClip]:
    """Reads generated clips by their IDs."""
    return (
        clip
        for clip_id in ids
        for clip in shards.read_clips(files.join(output_folder, f"shards/generated-{clip_id}.tar"))
    )


def _plan_clips(clip_generator: ClipGenerator, items: Sequence[GenerationInput]) -> list[resuming.PlannedClip]:
    """Reads and validates all inputs before generation starts, and returns each with the ID that its clip will have.

    It warns about heavy cropping, camera paths beyond the training range, and prompts that the model cannot read.
    Raises InputError for an unusable input, and for a `--camera-scale` without a camera path.
    """
    planned = []
    crops = []
    camera_paths = []
    for item in items:
        image = item.read_image()
        planned.append(resuming.plan_clip(clip_generator, item, image))
        crops.append((item.name, clip_generator.measure_crop(image)))
        if path := steering.measure_request(clip_generator, item, image):
            camera_paths.append(path)

    if clip_generator.camera_scale != 1 and not camera_paths:
        raise InputError("--camera-scale needs a camera path. Add --camera FILE, or a column `camera` to the list.")
    if clip_generator.camera_range is not None:
        steering.warn_beyond_range(camera_paths, clip_generator.camera_range)

    for note in input_warnings.describe_crops(crops):
        messages.warning(note)
    clip_generator.warn([(item.name, item.prompt) for item in items])
    if clip_generator.is_shipped:
        messages.note(
            "The included model is a demonstration that only knows synthetic rooms. Photographs will dissolve into fog."
        )
    return planned


def _start_clip(clip_generator: ClipGenerator, item: GenerationInput) -> PendingClip:
    """Runs the networks for one clip. Finishing it also logs how well it follows conditions such as a camera path."""
    image = item.read_image()
    conditions = clip_generator.request(image, item.conditions, item.camera_scale)
    finish_clip = clip_generator.start(image, item.prompt, conditions, **item.provenance)

    def finish_and_describe() -> AnnotatedClip:
        clip = finish_clip()
        for sentence in clip_generator.describe(clip, conditions):
            log.info(terminal.plain(f"{item.name}: {sentence}" if item.name else sentence))
        return clip

    return finish_and_describe


def _encode(clip: AnnotatedClip) -> _Encoded:
    return clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip)


def _commit(target: Output, name: str, fingerprint: str, clip: _Encoded, facts: dict[str, Any]) -> None:
    """Writes a generated clip's shard to the output folder, with copies of its video and its input image."""
    staging = target.staging()
    shards.write_shard(f"{staging}/shards", f"generated-{fingerprint}", [clip])
    copies = {f"videos/{name}.mp4": "rgb.mp4", f"images/{name}.png": "input_image.png"}
    _, encoded_files, _ = clip
    contents = {path: encoded_files[file_name] for path, file_name in copies.items() if file_name in encoded_files}
    target.put(f"videos/{name}", fingerprint, {**output.staged_files(staging), **contents}, facts)


def generator(run: str | None, *, render: bool = True, match_objects: bool = False) -> ClipGenerator:
    """Loads a model, and returns a callable that generates a clip from an image and a prompt with default options."""
    return ClipGenerator(run, Sampler(render=render, match_objects=match_objects))


def size_of(run: str | None) -> Size:
    """Returns the first of the clip sizes that a model was trained on."""
    return read_recipe(*locate(run)).clip_sizes[0]


def save_clip(clip: AnnotatedClip, out: str) -> None:
    """Adds a clip to a folder of generated clips. It replaces an earlier one with its ID."""
    encoded = _encode(clip)
    fingerprint = digest(encoded[1]["json"].decode(), 12)  # the JSON file has the checksums of all others
    with output.write(out, kinds.GENERATION) as target:
        if not target.is_up_to_date(f"videos/{clip.id}", fingerprint):
            _commit(target, clip.id, fingerprint, encoded, {})
