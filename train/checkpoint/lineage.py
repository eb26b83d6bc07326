"""Finds what a model is made of: the licences of its clips, and the earlier runs that made the weights it started from.

The answers are kept in the run's record, because data and earlier runs may be changed or deleted before the model is published.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import Any

from ...shared import config, files, shards
from ...shared.errors import InputError
from ...shared.files.paths import AnyPath
from ...shared.shards.kept import WEIGHTING, sampling_weights
from ...shared.shards.selection import has_selection, iter_row_groups
from .. import bases
from ..bases import snapshot
from ..config import ModelConfig
from ..models import origin
from ..monitoring.log import read
from . import pins, record
from .record import Ancestry, EarlierRun, LicensedClips, Record

Terms = tuple[str, tuple[str, ...]]
"""The licence of a clip's pixels, and those of its annotators."""


def remember(done: Record, outs: Sequence[str]) -> None:
    """Adds to the record what it lacks of its base and of its present data, which is in `outs`. One process calls it."""
    done.ancestry = ancestry_of(done)
    if done.selection is None or done.selection in done.licences:
        return
    if (clips := _count(outs, done.recipe.partial_clips)) is not None:
        done.licences[done.selection] = clips


def ancestry_of(done: Record) -> Ancestry:
    """What the run started from. If the record does not say it, its base is asked."""
    return done.ancestry or _trace(done.recipe.model, frozenset())


def clips_of(done: Record, run: AnyPath) -> list[LicensedClips | None]:
    """The licences of all data of a run. None stands for data that was not recorded and cannot be read."""
    selections = dict.fromkeys(span.selection for span in done.spans)
    found = [done.licences.get(name or "") or _count_from_events(done, run, name) for name in selections]
    most: dict[tuple[str, Terms], LicensedClips] = {}  # selections of one OUT have most of their clips in common
    for clips in sorted((clips for counted in found for clips in counted or ()), key=lambda clips: clips.count):
        most[clips.out, (clips.licence, clips.annotators)] = clips
    return [*most.values()] if found and all(found) else [*most.values(), None]


def _trace(model: ModelConfig, seen: frozenset[str]) -> Ancestry:
    """The ancestry of a model with these options. `seen` ends a circle, as when a model has replaced its own base."""
    name = next(iter(pins.sources(model).values()), model.base)
    trained = None if name in seen else origin.find(name)
    if trained is None:
        return Ancestry(first_base=name, licence=_stated_licence(name))
    folder, options = trained
    if folder.resolve().is_relative_to(origin.SHIPPED.resolve()):
        rooms = EarlierRun(model="the model that ships with worldreel", steps=["rendered rooms (CC0-1.0)"], clips=[])
        return Ancestry(first_base=options.base, licence=None, runs=[rooms])
    if done := _read_record(name):
        run = EarlierRun(model=name, steps=done.describe(), clips=clips_of(done, folder.parent))
    else:
        run = EarlierRun(model=name, steps=[], clips=[None])
    before = (done and done.ancestry) or _trace(options, seen | {name})
    return before.model_copy(update={"runs": [*before.runs, run]})


def _read_record(model: str) -> Record | None:
    path = snapshot.find_file(model, record.TRAINING)
    try:
        return path and record.of_model(path.parent)
    except InputError:  # the record of an early release needs its RUN
        return None


def _stated_licence(base: str) -> str | None:
    if not bases.is_published(base):
        return None
    card = snapshot.find_file(base, "README.md")
    stated = card and re.search(r"^license: *['\"]?([\w.-]+)", card.read_text(errors="replace"), re.MULTILINE)
    return stated[1] if stated else "other"


def _count_from_events(done: Record, run: AnyPath, selection: str | None) -> list[LicensedClips] | None:
    """Counts the data of a release up to 30c196c where it was last. The first ones named one OUT, and no selection in spans."""
    starts = [event for event in read(run / "events.jsonl") if event["event"] == "start"]
    places: dict[Any, Any] = {event["selection"]: event.get("outs") or [event.get("data")] for event in starts}
    outs = {out or "" for name, outs in places.items() if selection in (name, None) for out in outs}
    return _count(sorted(outs), done.recipe.partial_clips)


def _count(outs: Sequence[str], partial_clips: bool) -> list[LicensedClips] | None:
    """The licences of the clips that training can draw; None if an OUT or one of its indexes cannot be read."""
    if not all(out and has_selection(out) for out in outs):
        return None
    try:
        return [
            LicensedClips(out=config.digest(files.absolute(out)), licence=licence, annotators=annotators, count=count)
            for out in outs
            for (licence, annotators), count in sorted(_count_terms(out, partial_clips).items())
        ]
    except InputError:
        return None


def _count_terms(out: str, partial_clips: bool) -> Counter[Terms]:
    drawn = defaultdict[str, set[str]](set)
    for batch in iter_row_groups(out, ["clip_id", "shard", *WEIGHTING]):
        used = batch.filter(sampling_weights(batch, partial_clips) > 0)
        for shard, clip_id in zip(used["shard"].to_pylist(), used["clip_id"].to_pylist()):
            drawn[shard].add(clip_id)
    by_uri = {files.join(out, shard): clip_ids for shard, clip_ids in drawn.items()}

    def count(shard: str) -> Counter[Terms]:
        (index,) = shards.iter_index(shard, ["clip_id", "licence", "annotator_licences"])
        rows = (row for row in index.to_pylist() if row["clip_id"] in by_uri[shard])
        return Counter((row["licence"] or "", tuple(row["annotator_licences"] or ())) for row in rows)

    return sum(files.for_each(count, by_uri), Counter[Terms]())
