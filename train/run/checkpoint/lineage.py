"""Finds what a model is made of: the licences of its clips, and the earlier runs that made the weights it started from.

Licences are recorded at every start with changed data, because data and earlier runs may be deleted before the model is
published. They are counted again for the card, because they may have been corrected since.
A licence that was counted once is never dropped.
"""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress

import pyarrow as pa
import pyarrow.compute as pc

from ....shared import config, files, shards
from ....shared.errors import InputError
from ....shared.files import paths, stamps
from ....shared.files.paths import AnyPath
from ....shared.shards import current
from ... import bases
from ...bases import snapshot
from ...config import ModelConfig
from ...config.model import SHIPPED
from ...models import origin
from . import pins, record, trained_on
from .record import Ancestry, EarlierRun, LicensedClips, TrainingHistory

Terms = tuple[str, tuple[str, ...]]
"""The licence of a clip's pixels, and those of its annotators."""
Licensed = list[LicensedClips | None]
"""The licences of some data. None stands for a part whose licences are not known."""
_COLUMNS = ("clip_id", "status", "licence", "annotator_licences")
_INDEXES_AT_ONCE = 256


def ancestry_of(done: TrainingHistory) -> Ancestry:
    """Returns the origin of a run's first weights, from its record or else from its base model."""
    return done.ancestry or _trace(done.recipe.model, frozenset())


def remember(done: TrainingHistory, run: AnyPath, outs: Sequence[str]) -> None:
    """Lists the clips of the present data, which is in `outs`, and adds today's licences to the record. One process calls it."""
    assert done.selection is not None
    ancestry = ancestry_of(done)
    number = len(ancestry.runs)
    others = _list_clips(done, run, ancestry).filter(~trained_on.where(number, done.selection))
    present = trained_on.list_sampled(number, done.selection, outs, done.recipe.partial_clips, done.recipe.splits)
    listed = pa.concat_tables([others, present])
    trained_on.write(run, listed)
    counted_from = config.digest([done.selection, _stamp_folders(listed)])
    if counted_from == done.licences_of:
        return
    done.licences_of = counted_from
    done.ancestry = _update_ancestry(ancestry, listed)
    for selection in {done.selection, *done.licences}:
        clips = _count_selection(done, listed.filter(trained_on.where(number, selection)), selection)
        if None not in clips:
            done.licences[selection] = list(filter(None, clips))


def find_licences(done: TrainingHistory, run: AnyPath) -> tuple[Ancestry, Licensed]:
    """The earlier runs and the run's own data, each with the licences that were recorded and those of today."""
    ancestry = ancestry_of(done)
    listed = _list_clips(done, run, ancestry)
    places = trained_on.find_places(run)
    found: Licensed = []
    for selection in _selections(done, places):
        clips = listed.filter(trained_on.where(len(ancestry.runs), selection or ""))
        found += _count_selection(done, clips, selection)
        if not len(clips) and _has_other_terms(places.get(selection, ()), found):
            found.append(None)  # any clip there may have been in the selection
    most: dict[
        tuple[str, Terms], LicensedClips
    ] = {}  # selections of one dataset folder have most of their clips in common
    for each in sorted(filter(None, found), key=lambda each: each.count):
        most[each.out, _terms(each)] = each
    unknown = [None] if None in found or not found else []
    return _update_ancestry(ancestry, listed), [*most.values(), *unknown]


def _stamp_folders(listed: pa.Table) -> dict[str, str]:
    """Returns a stamp that shows changes for each folder of these clips. That costs one listing, instead of a request
    for each index."""
    return {folder: stamps.read(folder) for folder in sorted(listed["shards"].unique().to_pylist())}


def _update_ancestry(ancestry: Ancestry, listed: pa.Table) -> Ancestry:
    runs = []
    for number, earlier in enumerate(ancestry.runs):
        present = _count(listed.filter(trained_on.where(number)))
        runs.append(earlier.model_copy(update={"clips": _unite(earlier.clips, present)}))
    return ancestry.model_copy(update={"runs": runs})


def _selections(done: TrainingHistory, places: Collection[str | None]) -> list[str | None]:
    """The hashes of a run's data. The spans of the first releases have none, so there every start counts."""
    names = [span.selection for span in done.spans]
    if None in names and places:
        names = [*filter(None, names), *places]
    return list(dict.fromkeys(names))


def _list_clips(done: TrainingHistory, run: AnyPath, ancestry: Ancestry) -> pa.Table:
    """Returns the run's list of clips. Missing entries are restored from unchanged selections, and from the run of
    its base model."""
    number = len(ancestry.runs)
    stored = trained_on.read(run) if done.step else trained_on.SCHEMA.empty_table()  # at step 0 the base may be new
    tables = [stored]
    places = trained_on.find_places(run)
    for selection in filter(None, _selections(done, places)):
        is_listed = len(stored.filter(trained_on.where(number, selection))) > 0
        if not is_listed and selection in places and trained_on.is_unchanged(selection, places[selection], done):
            tables.append(
                trained_on.list_sampled(
                    number, selection, places[selection], done.recipe.partial_clips, done.recipe.splits
                )
            )
    if not len(stored) and ancestry.runs:
        *runs, base = ancestry.runs
        of_base = _read_record(base.model)
        if of_base and of_base.describe() == base.steps:
            listed = _list_clips(of_base, find_run(base.model), ancestry.model_copy(update={"runs": runs}))
            tables.append(listed.filter(pc.field("run") < number))
    return pa.concat_tables(tables)


def find_run(model: str) -> AnyPath:
    """Returns the run folder of a model, assuming that the model has not been moved."""
    return paths.of(paths.canonical(model)).parent


def _trace(model: ModelConfig, seen: frozenset[str]) -> Ancestry:
    """The ancestry of a model with these options. `seen` ends a circle, as when a model has replaced its own base."""
    name = next(iter(pins.sources(model).values()), model.base)
    trained = None if name in seen else origin.find(name)
    if trained is None:
        return Ancestry(first_base=name, licence=_stated_licence(name))
    folder, options = trained
    if folder.resolve().is_relative_to(SHIPPED.resolve()):
        rooms = EarlierRun(model="the model that ships with worldreel", steps=["rendered rooms (CC0-1.0)"], clips=[])
        return Ancestry(first_base=options.base, licence=None, runs=[rooms])
    done = _read_record(name)
    before = (done and done.ancestry) or _trace(options, seen | {name})
    if done is None:
        run = EarlierRun(model=name, steps=[], clips=[None])
    else:
        before, clips = find_licences(done.model_copy(update={"ancestry": before}), find_run(name))
        run = EarlierRun(model=name, steps=done.describe(), clips=clips)
    return before.model_copy(update={"runs": [*before.runs, run]})


def _read_record(model: str) -> TrainingHistory | None:
    path = snapshot.find_file(model, record.TRAINING)
    try:
        return path and record.of_model(path.parent)
    except InputError:  # the record of an early release needs its run folder
        return None


def _stated_licence(base: str) -> str | None:
    if not bases.is_published(base):
        return None
    card = snapshot.find_file(base, "README.md")
    stated = card and re.search(r"^license: *['\"]?([\w.-]+)", card.read_text(errors="replace"), re.MULTILINE)
    return stated[1] if stated else "other"


def _count_selection(done: TrainingHistory, clips: pa.Table, selection: str | None) -> Licensed:
    present = _count(clips)
    recorded = done.licences.get(selection or "")
    return _unite(recorded, present) if recorded else present or [None]


def _unite(recorded: Sequence[LicensedClips | None], present: Licensed) -> Licensed:
    """For each licence, the larger of two counts of the same clips."""
    before = _total(recorded)
    grown = {terms for terms, count in _total(present).items() if count > before[terms]}
    kept = [each for each in recorded if each is None or _terms(each) not in grown]
    return kept + [each for each in present if each and _terms(each) in grown]


def _total(clips: Iterable[LicensedClips | None]) -> Counter[Terms]:
    total = Counter[Terms]()
    for each in filter(None, clips):
        total[_terms(each)] += each.count
    return total


def _terms(clips: LicensedClips) -> Terms:
    return clips.licence, clips.annotators


def _count(clips: pa.Table) -> Licensed:
    """The licences that these clips of the list have today."""
    found: Licensed = []
    for place in clips.group_by(["out", "shards"]).aggregate([("clip_id", "distinct")]).to_pylist():
        clip_ids = set(place["clip_id_distinct"])
        counts = Counter(terms for clip_id, terms in _read_terms(place["shards"]) if clip_id in clip_ids)
        found += [
            LicensedClips(out=config.digest(place["out"]), licence=licence, annotators=annotators, count=count)
            for (licence, annotators), count in sorted(counts.items())
        ]
        if counts.total() < len(clip_ids):
            found.append(None)
    return found


def _has_other_terms(outs: Iterable[str], known: Licensed) -> bool:
    return bool({terms for out in filter(None, outs) for _, terms in _read_terms(out)} - _total(known).keys())


def _read_terms(folder: str) -> Iterator[tuple[str, Terms]]:
    """The ID and the licences of each annotated clip, as far as the indexes are there and can be read."""
    with suppress(InputError):
        folder = current.folder_of(folder)
        tars = [files.join(folder, f"{name}.tar") for name in current.list_current(folder)]
        for first in range(0, len(tars), _INDEXES_AT_ONCE):
            for terms in files.for_each(_read_terms_of_tar, tars[first : first + _INDEXES_AT_ONCE]):
                yield from terms


def _read_terms_of_tar(tar: str) -> list[tuple[str, Terms]]:
    (index,) = shards.iter_index(tar, _COLUMNS)
    rows = (row for row in index.to_pylist() if row["status"] == "annotated")
    return [(row["clip_id"], (row["licence"] or "", tuple(row["annotator_licences"] or ()))) for row in rows]
