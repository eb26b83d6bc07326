"""`worldreel generate`: clips with all labels from images and prompts, by a trained model or the shipped one.

Each clip is one result of OUT: a shard, `videos/NAME.mp4`, and the image that it starts with as `images/NAME.png`.
"""

import logging
import os
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from typing import Any

from ...shared import files, output, shards
from ...shared.clip import AnnotatedClip
from ...shared.config import digest
from ...shared.output import Output, kinds
from ...shared.process import terminal
from ...train.config import Size
from ...train.config.model import SHIPPED as SHIPPED
from ...train.generate.sampling import Sampler
from ...train.step import parallel
from ..engine.progress import left
from . import resuming
from .generator import ClipGenerator, locate, read_recipe
from .test_sets import Item

log = logging.getLogger(__name__)


_NOTABLE_CROP = 0.2
"""The share of an image from which its loss is named. Between 16:9, 3:2 and 4:3, one step loses less."""
_MAX_NAMED = 5
_Encoded = tuple[str, dict[str, bytes], dict[str, Any]]
"""The ID, the members and the index row of a clip. A rank sends them to the first one, which alone writes OUT."""


def generate(
    run: str | None, out: str, items: Sequence[Item], sampler: Sampler, *, step: int | None = None, **options: Any
) -> list[str]:
    """Generates the clips that OUT lacks, and returns the IDs of all. Under torchrun, the ranks share the work.

    `step` names a checkpoint of the run, and `options` are those of `ClipGenerator`. Raises InputError before
    any clip is generated if an image cannot be read, or if one of the names belongs to a clip of another model or other options.
    """
    with parallel.join() as world, ExitStack() as stack:
        target = None
        ids = []
        missing = []
        planned = []
        with world.together():
            if world.is_first:
                output.check(out, kinds.GENERATION)
                locate(run, step)  # one rank exports the checkpoint
        with world.together():
            make = ClipGenerator(run, sampler, step=step, **options)
            if world.is_first:
                planned = _inspect(make, items)
                ids = [clip.id for clip in planned]
                make.warn([(item.name, item.prompt) for item in items])
                target = stack.enter_context(output.write(out, kinds.GENERATION))
                missing = resuming.find_missing(target, planned, make)
        ids, missing = world.gather((ids, missing))[0]
        started = time.monotonic()
        for first in range(0, len(missing), world.size):
            batch = missing[first : first + world.size]
            made = None
            with world.together():
                for index in batch[world.rank : world.rank + 1]:
                    made = _encode(_make(make, items[index]))
            clips = world.gather(made)
            with world.together():
                for index, clip in zip(batch, clips):
                    if target is not None:
                        _commit(target, planned[index].name, clip[0], clip, planned[index].facts)
            if world.is_first and len(items) > 1:
                done = first + len(batch)
                rest = len(missing) - first - len(batch)
                wait = f", {left((time.monotonic() - started) * rest / done)}" if rest else ""
                log.info(f"{len(items) - rest} of {len(items)} clips{wait}")
    return ids


def read(out: str, ids: Sequence[str]) -> Iterator[AnnotatedClip]:
    """Reads generated clips by their IDs."""
    return (clip for clip_id in ids for clip in shards.read_clips(files.join(out, f"shards/generated-{clip_id}.tar")))


def is_first_rank() -> bool:
    """Whether this is the process that writes pages and reports: the only one, or the first under torchrun."""
    return os.environ.get("RANK", "0") == "0"


def _inspect(make: ClipGenerator, items: Sequence[Item]) -> list[resuming.PlannedClip]:
    """Reads every image, names those that lose much to the crop, and identifies the clips."""
    planned = []
    cropped = []
    for item in items:
        image = item.read_image()
        planned.append(resuming.plan_clip(make, item, image))
        if (lost := make.measure_crop(image)) > _NOTABLE_CROP:
            cropped.append(f"{100 * lost:.0f} % of {item.name or 'the image'}")
    if cropped:
        more = f", and much of {len(cropped) - _MAX_NAMED} more" if len(cropped) > _MAX_NAMED else ""
        log.warning(f"the crop to the shape of the model's frames cuts off {', '.join(cropped[:_MAX_NAMED])}{more}")
    return planned


def _make(make: ClipGenerator, item: Item) -> AnnotatedClip:
    """Generates a clip, and says how well it follows its conditions."""
    image = item.read_image()
    conditions = make.request(image, item.conditions)
    clip = make(image, item.prompt, conditions, **item.provenance)
    for sentence in make.describe(clip, conditions):
        print(terminal.plain(f"{item.name}: {sentence}" if item.name else sentence))
    return clip


def _encode(clip: AnnotatedClip) -> _Encoded:
    return clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip)


def _commit(target: Output, name: str, fingerprint: str, clip: _Encoded, settings: dict[str, Any]) -> None:
    staging = target.staging()
    shards.write_shard(f"{staging}/shards", f"generated-{fingerprint}", [clip])
    copies = {f"videos/{name}.mp4": "rgb.mp4", f"images/{name}.png": "input_image.png"}
    contents = {path: clip[1][member] for path, member in copies.items() if member in clip[1]}
    target.put(f"videos/{name}", fingerprint, {**output.staged_files(staging), **contents}, settings)


def generator(run: str | None, *, render: bool = True, match_objects: bool = False) -> ClipGenerator:
    """A function that generates a clip from an image and a prompt, as `generate` does by default. The model is loaded once."""
    return ClipGenerator(run, Sampler(render=render, match_objects=match_objects))


def size_of(run: str | None) -> Size:
    """The first size of the clips that the model generates."""
    return read_recipe(locate(run)[0]).clip_sizes[0]


def save_clip(clip: AnnotatedClip, out: str) -> None:
    """Adds a clip to a folder of generated clips. It replaces an earlier one with its ID."""
    encoded = _encode(clip)
    fingerprint = digest(encoded[1]["json"].decode(), 12)  # that member has all checksums
    with output.write(out, kinds.GENERATION) as target:
        if not target.is_up_to_date(f"videos/{clip.id}", fingerprint):
            _commit(target, clip.id, fingerprint, encoded, {})
